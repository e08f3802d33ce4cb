//! Finds the revision that was current at a given time, even if the recorder's clock was wrong for
//! a while.
//!
//! The recorder *labels* every revision and every segment with its wall-clock time. A *crossing* is
//! a pair of consecutive labels, one before and one after the requested time. With a correct clock
//! there is exactly one crossing, but a clock that jumps can add false ones. For example, in a
//! search for 10:05:30, the jump from 10:01 to tomorrow is a false crossing:
//!
//! ```text
//!   labels    10:00  10:01 │ tomorrow  tomorrow │ 10:04  10:05 │ 10:06
//!   10:05:30               a jump                              the crossing
//! ```
//!
//! So a crossing is trusted only if its two labels are at most a minute apart. An outage of the
//! recorder looks like a jump of the clock, so a time within a longer outage is rejected.

use std::ops::Range;

use balsa_proto::balsa::standby::v1::{Generation, Segment, SnapshotManifest};

use super::{Archive, Next, SegmentReader};
use crate::error::Error;
use crate::time::Timestamp;

/// The maximum distance between the labels of a trusted crossing, in milliseconds.
const CLOSE_MS: u64 = 60_000;

/// A timestamp in the archive: by `time`, the recorder had received all revisions up to `revision`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Label {
    pub time: Timestamp,
    /// The id of the generation.
    pub generation: u64,
    pub revision: i64,
}

impl Archive {
    /// Finds the last revision that the recorder had received by `time`. `snapshots` must not be
    /// empty.
    pub(crate) async fn find_time(
        &self,
        snapshots: &[SnapshotManifest],
        time: Timestamp,
    ) -> Result<Label, Error> {
        let mut times: Vec<_> = snapshots.iter().map(|snapshot| snapshot.time_ms).collect();
        times.push(self.head_or_label().await?.map_or(u64::MAX, |head| head.closed_at.0));
        let window = window(&times, time.0);
        if window.is_empty() {
            return Err(too_early(&snapshots[0]));
        }

        let first = &snapshots[window.start];
        let last_segment = snapshots.get(window.end).map_or(u64::MAX, |last| last.segment + 1);
        let generation = first.generation.clone().unwrap_or_default();
        let mut reader =
            SegmentReader::open(self, generation.id, first.segment, first.revision).await?;

        let mut search = Search::new(time);
        let mut later_generations = Vec::new();
        while reader.position() <= last_segment && !search.is_certain() {
            match reader.next().await? {
                Next::Segment(segment) => labels(&segment).for_each(|label| search.add(label)),
                Next::End => break,
                Next::NewGeneration(next) => {
                    let start = self.read_segment(next.first_segment).await?.unwrap_or_default();
                    reader = SegmentReader::open(self, next.id, start.number, start.last_revision)
                        .await?;
                    later_generations.push(next);
                }
            }
        }

        let ends_at = |last: Label| {
            let is_next = |next: &&Generation| next.previous_id == last.generation;
            let reason = later_generations.iter().find(is_next).map(|next| &next.reason);
            history_ends(first.segment, last.revision, last.time, reason.map(String::as_str))
        };
        match search.finish() {
            // The watch may deliver the snapshot's revision after the snapshot was labelled. A time
            // after the snapshot must still yield at least that revision.
            Outcome::Found(label) if first.time_ms <= time.0 && later_generations.is_empty() => {
                Ok(Label { revision: label.revision.max(first.revision), ..label })
            }
            Outcome::Found(label) => Ok(label),
            Outcome::TooEarly => Err(too_early(first)),
            Outcome::EndsAt(last) => Err(ends_at(last)),
            Outcome::Jump(before, after) => Err(Error::Rejected(format!(
                "the recorder was down at that time, or its clock was wrong: it recorded revision \
                 {} at {}, and its next record is from {}",
                before.revision, before.time, after.time
            ))),
        }
    }
}

/// The error for a requested time or revision that precedes the snapshot `first`.
pub(crate) fn too_early(first: &SnapshotManifest) -> Error {
    Error::Rejected(format!(
        "that is too early: snapshot {} begins at revision {}, {}",
        first.segment,
        first.revision,
        Timestamp(first.time_ms)
    ))
}

/// Builds the error for a requested time or revision that lies after the end of a generation.
/// `reason` says why the generation has ended, and is `None` if it is still being recorded.
pub(crate) fn history_ends(
    snapshot: u64,
    revision: i64,
    time: Timestamp,
    reason: Option<&str>,
) -> Error {
    let end = format!("the history after snapshot {snapshot} ends at revision {revision}, {time}");
    Error::Rejected(match reason {
        Some(reason) => format!("{end}, because {reason}"),
        None => format!("that has not been recorded yet: so far, {end}"),
    })
}

/// Narrows the search for `time` to the segments that follow a range of snapshots, and returns that
/// range.
///
/// `times` has the time of each snapshot, followed by the time of the last segment. A time that is
/// out of order may come from a wrong clock, so it is not used to narrow the range.
fn window(times: &[u64], time: u64) -> Range<usize> {
    let is_in_order = |at: &usize| {
        times[..*at].iter().all(|earlier| *earlier <= times[*at])
            && times[at + 1..].iter().all(|later| *later >= times[*at])
    };
    let snapshots = times.len() - 1;
    let mut in_order = (0..snapshots).filter(is_in_order);
    let start = in_order.clone().rfind(|at| times[*at] <= time).unwrap_or(0);
    start..in_order.find(|at| times[*at] > time).unwrap_or(snapshots)
}

fn labels(segment: &Segment) -> impl Iterator<Item = Label> {
    let generation = segment.generation.as_ref().map_or(0, |generation| generation.id);
    let received = segment.revisions.iter().map(|changes| (changes.time_ms, changes.revision));
    let all = received.chain([(segment.closed_ms, segment.last_revision)]);
    all.map(move |(time, revision)| Label { time: Timestamp(time), generation, revision })
}

/// Scans a sequence of labels for a crossing: two consecutive labels with the requested time
/// between them.
struct Search {
    time: Timestamp,
    last: Option<Label>,
    /// The best crossing so far. This is the first crossing whose labels are close enough to be
    /// trusted or, if there is none yet, the first crossing of all.
    crossing: Option<(Label, Label)>,
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Found(Label),
    TooEarly,
    /// The time is after the last label of a generation.
    EndsAt(Label),
    /// The time is between these two labels, but they are too far apart to be trusted.
    Jump(Label, Label),
}

impl Search {
    fn new(time: Timestamp) -> Search {
        Search { time, last: None, crossing: None }
    }

    fn add(&mut self, label: Label) {
        let Some(last) = self.last.replace(label) else { return };
        let is_better = self.crossing.is_none() || (is_close(last, label) && !self.is_certain());
        if is_better && (last.time..label.time).contains(&self.time) {
            self.crossing = Some((last, label));
        }
    }

    /// Whether the outcome is final, so that the remaining labels need not be read.
    fn is_certain(&self) -> bool {
        self.crossing.is_some_and(|(before, after)| is_close(before, after))
    }

    fn finish(self) -> Outcome {
        match (self.crossing, self.last) {
            (Some((before, after)), _) if before.generation != after.generation => {
                Outcome::EndsAt(before)
            }
            (Some((before, after)), _) if is_close(before, after) => Outcome::Found(before),
            (Some((before, after)), _) => Outcome::Jump(before, after),
            (None, Some(last)) if last.time <= self.time => Outcome::EndsAt(last),
            (None, _) => Outcome::TooEarly,
        }
    }
}

fn is_close(one: Label, other: Label) -> bool {
    one.time.0.abs_diff(other.time.0) <= CLOSE_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    /// Revision 0 has the first of these labels. All times are in seconds.
    fn find(times: &[u64], time: u64) -> Result<i64, Outcome> {
        let mut search = Search::new(Timestamp(1000 * time));
        for (revision, time) in (0..).zip(times) {
            search.add(Label { time: Timestamp(1000 * time), generation: 1, revision });
        }
        match search.finish() {
            Outcome::Found(label) => Ok(label.revision),
            other => Err(other),
        }
    }

    #[test]
    fn a_time_that_was_not_recorded_is_rejected() {
        assert!(matches!(find(&[10, 11, DAY], 500), Err(Outcome::Jump(..))));
        assert_eq!(find(&[10, 11, DAY], 9), Err(Outcome::TooEarly));
        assert!(matches!(find(&[10, 11], 11), Err(Outcome::EndsAt(_))));
    }

    #[test]
    fn a_clock_that_was_wrong_for_a_while_decides_nothing() {
        for wrong in [0, 2 * DAY] {
            let times = [DAY, DAY + 2, wrong, wrong + 1, DAY + 10, DAY + 12];
            assert_eq!(find(&times, DAY + 1), Ok(0));
            assert!(matches!(find(&times, DAY + 5), Err(Outcome::Jump(..))));
            assert_eq!(find(&times, DAY + 11), Ok(4));
        }
    }

    #[test]
    fn only_snapshots_in_order_narrow_the_search() {
        assert_eq!(window(&[10, 20, 30, 35], 25), 1..2);
        assert_eq!(window(&[10, 20, 30, 35], 40), 2..3);
        assert!(window(&[10, 20, 30, 35], 5).is_empty());
        assert_eq!(window(&[10, 99, 30, 35], 32), 0..3);
        assert_eq!(window(&[99, 35], 32), 0..1);
    }
}
