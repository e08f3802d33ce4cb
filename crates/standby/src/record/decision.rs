//! The recorder's decisions: how a session begins, and when a snapshot is due.

use std::time::Duration;

use balsa_proto::balsa::standby::v1::SnapshotManifest;

use crate::archive::Head;
use crate::history::SourceHistory;

/// How a session continues the archive.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// The archive is new.
    First,
    /// With the next revision.
    Resume,
    /// With a new generation, since revisions of the same history are missing.
    AfterGap(String),
    /// With a new generation, since the operator has accepted another history.
    NewHistory(String),
    /// Not at all: the source has another history, and the archive may be the last copy of the old
    /// one.
    Halt(String),
    /// Not yet: the archive already says that, about this very history.
    StayHalted,
}

/// `is_known_halt` says that the source still has the history at which the recorder has halted.
/// `known_gap` is why the archive cannot be continued whatever the source shows, and `max_backlog` is
/// how many revisions the source may be asked to send again.
pub(super) fn start(
    head: Option<&Head>,
    source: &SourceHistory,
    is_known_halt: bool,
    known_gap: Option<String>,
    max_backlog: u64,
) -> Start {
    let Some(head) = head else { return Start::First };
    let last = head.revision;

    // A restored source may overwrite the sampled keys, and then looks like one that has merely gone
    // on. So only the recorded revision itself ends a halt.
    let is_unproven = head.halt.is_some() && source.compact_revision > last;
    let unproven = || format!("it had one before, and has now compacted revision {last}");
    if let Some(difference) = source.difference(head).or_else(|| is_unproven.then(unproven)) {
        let reason = format!("the source has another history: {difference}");
        return match head.halt.as_ref().filter(|_| is_known_halt) {
            Some(halt) if halt.is_accepted => Start::NewHistory(reason),
            Some(_) => Start::StayHalted,
            None => Start::Halt(reason),
        };
    }

    let backlog = source.revision.abs_diff(last);
    if let Some(reason) = known_gap {
        Start::AfterGap(reason)
    } else if source.compact_revision > last {
        Start::AfterGap(format!("the source has compacted the revisions after {last}"))
    } else if backlog > max_backlog {
        Start::AfterGap(format!("the backlog of {backlog} revisions after {last} is too large"))
    } else {
        Start::Resume
    }
}

/// `newest` is the newest snapshot of the head's generation.
pub(super) fn is_snapshot_due(
    head: &Head,
    newest: Option<&SnapshotManifest>,
    interval: Duration,
) -> bool {
    let is_outdated = |newest: &SnapshotManifest| {
        let age = head.recorded.saturating_sub(Duration::from_millis(newest.recorded_ms));
        // A snapshot is named after a segment, so it needs a later one than the previous snapshot.
        // The API hides password hashes, so only a snapshot can carry a change of the users.
        head.number > newest.segment && (age >= interval || head.users != newest.users)
    };
    head.halt.is_none() && newest.is_none_or(is_outdated)
}
