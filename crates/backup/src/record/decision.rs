//! The recorder's decisions: how a session begins, and when a snapshot is due.

use std::time::Duration;

use balsa_proto::balsa::standby::v1::SnapshotManifest;

use crate::archive::{Head, has_auth};
use crate::history::SourceHistory;

/// Limits how often a change to the users may trigger a snapshot, in snapshot bytes per second. For
/// example, after such a snapshot of 200 MiB, the next one is delayed by 100 seconds.
const INTERIM_BYTES_PER_SECOND: u64 = 2 << 20;

/// How a session continues the archive.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// The archive is new.
    First,
    /// The current generation continues with the next revision.
    Resume,
    /// A new generation begins, because the recorder has missed some revisions. The source still
    /// has the same history.
    AfterGap(String),
    /// A new generation begins at this revision, because the source was rebuilt from the archive.
    AfterRebuild(i64),
    /// A new generation begins, because the operator has accepted another history.
    NewHistory(String),
    /// The recorder halts, because the source's history differs from the recorded one. Recording
    /// the new history would eventually expire the old one, of which the archive may be the last
    /// copy.
    Halt(String),
    /// The recorder stays halted. The archive already records a halt for this history of the
    /// source.
    StayHalted,
}

/// Decides how a session continues the archive.
///
/// - `is_known_halt`: the recorder has halted, and the source still has the history that caused the
///   halt.
/// - `known_gap`: a reason, found earlier, why the current generation cannot be continued.
/// - `max_backlog`: how many missed revisions the source may be asked to send.
pub(super) fn start(
    head: Option<&Head>,
    source: &SourceHistory,
    is_known_halt: bool,
    known_gap: Option<String>,
    max_backlog: u64,
) -> Start {
    let Some(head) = head else { return Start::First };
    let last = head.revision;

    // A rebuilt cluster has a random id, so in this case a matching id does identify the history.
    if let Some(claim) = head.claim
        && !claim.is_promotion
        && claim.cluster == source.cluster
        && claim.revision <= source.revision
        && !source.is_bumped_after(claim.revision)
    {
        let compacted = || "the source was rebuilt, and has compacted its history since".to_owned();
        let gap = known_gap.or_else(|| (source.compact_revision > claim.revision).then(compacted));
        return gap.map_or(Start::AfterRebuild(claim.revision), Start::AfterGap);
    }

    // The clients of a restored source may overwrite the sampled keys. After a compaction, it then
    // looks like the recorded source with more writes. So a halt ends only if the source can be
    // compared at the recorded revision itself.
    let is_unproven = head.halt.is_some() && source.compact_revision > last;
    let unproven = || {
        format!(
            "it differed earlier, and cannot be compared again because it has compacted revision \
             {last}"
        )
    };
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

/// Why a snapshot is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SnapshotKind {
    /// The generation has no intact snapshot, or the snapshot interval has passed.
    Regular,
    /// Users or roles have changed. Only a snapshot can record that, because the API does not
    /// expose password hashes.
    Interim,
}

/// The snapshot that is due, if any. `snapshots` are those of the head's generation, oldest first.
pub(super) fn due_snapshot(
    head: &Head,
    snapshots: &[SnapshotManifest],
    interval: Duration,
) -> Option<SnapshotKind> {
    // A snapshot is named after a segment, so it needs a later one than the previous snapshot.
    if head.halt.is_some() || snapshots.last().is_some_and(|newest| head.number <= newest.segment) {
        return None;
    }

    let age = |snapshot: &SnapshotManifest| {
        head.recorded.saturating_sub(Duration::from_millis(snapshot.recorded_ms))
    };
    let regular = snapshots.iter().rfind(|snapshot| !snapshot.is_interim);
    if regular.is_none_or(|regular| age(regular) >= interval) {
        return Some(SnapshotKind::Regular);
    }

    let newest = snapshots.last()?;
    let must_wait = newest.is_interim
        && age(newest).as_secs() < newest.bytes / INTERIM_BYTES_PER_SECOND
        && has_auth(head.users) == has_auth(newest.users);
    (head.users != newest.users && !must_wait).then_some(SnapshotKind::Interim)
}

#[cfg(test)]
mod tests {
    use balsa_proto::balsa::standby::v1::UsersVersion;

    use super::*;

    #[test]
    fn repeated_changes_of_users_wait_for_a_time_that_grows_with_the_store() {
        let regular = SnapshotManifest { bytes: 1 << 30, ..SnapshotManifest::default() };
        let snapshots = [regular.clone(), SnapshotManifest { is_interim: true, ..regular }];
        let due = |snapshots: &[_], seconds, is_auth_enabled| {
            let users = Some(UsersVersion { is_auth_enabled, auth_revision: 2 });
            let recorded = Duration::from_secs(seconds);
            let head = Head { number: 9, users, recorded, ..Head::default() };
            due_snapshot(&head, snapshots, Duration::from_secs(3600))
        };
        assert_eq!(due(&snapshots[..1], 1, false), Some(SnapshotKind::Interim));
        assert_eq!(due(&snapshots, 511, false), None);
        assert_eq!(due(&snapshots, 512, false), Some(SnapshotKind::Interim));
        assert_eq!(due(&snapshots, 1, true), Some(SnapshotKind::Interim));
        assert_eq!(due(&snapshots, 3600, false), Some(SnapshotKind::Regular));
    }
}
