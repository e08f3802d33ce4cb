//! Deletes the snapshots and segments that are older than the retention period.
//!
//! Ages are measured in *recorded time*: a counter that the recorder advances with its monotonic
//! clock, and only while it stores segments. So nothing expires because of a wrong date, during an
//! outage, or while the recorder is halted.

use std::time::Duration;

use balsa_proto::balsa::standby::v1::SnapshotManifest;

use super::{Archive, SEGMENTS, SNAPSHOTS, numbered};
use crate::error::Error;

/// What [`Archive::prune`] has deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PruneReport {
    /// The number of snapshots.
    pub snapshots: u64,
    /// The number of segments.
    pub segments: u64,
}

impl Archive {
    /// Deletes everything that is not needed to restore the last `retention` of recorded time.
    ///
    /// The oldest snapshot to be kept is verified first. If it is damaged, an earlier snapshot is
    /// kept too.
    ///
    /// Pruning writes nothing, so it works on a full disk and while a recorder is running.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`], or [`Error::Rejected`] if there is no archive.
    pub async fn prune(&self, retention: Duration) -> Result<PruneReport, Error> {
        self.check_format().await?;
        let Some(head) = self.end().await?.head else { return Ok(PruneReport::default()) };
        let snapshots = self.snapshots().await?.complete;

        let mut report = PruneReport::default();
        for oldest in older_than(&snapshots, head.recorded, retention).iter().rev() {
            let manifests = self.numbers_before(SNAPSHOTS, oldest.segment).await?;
            let segments = self.numbers_before(SEGMENTS, oldest.segment).await?;
            if manifests.is_empty() && segments.is_empty() {
                break;
            }
            match self.read_snapshot(oldest, |_| Ok(())).await {
                Ok(()) => {}
                Err(Error::Broken { .. }) => continue,
                Err(error) => return Err(error),
            }

            // Delete the manifests first, so that a crash leaves no manifest without its segments.
            self.delete(manifests.iter().map(|number| numbered(SNAPSHOTS, *number))).await?;
            self.delete(segments.iter().map(|number| numbered(SEGMENTS, *number))).await?;
            report =
                PruneReport { snapshots: manifests.len() as u64, segments: segments.len() as u64 };
            break;
        }

        report.snapshots += self.delete_replaced_snapshots().await?;
        self.delete_unused_parts().await?;
        self.delete_old_reservations().await?;
        Ok(report)
    }

    /// Thins out the interim snapshots, which are taken when users or roles change. Of several
    /// consecutive ones, only the last is kept. Returns how many were deleted.
    async fn delete_replaced_snapshots(&self) -> Result<u64, Error> {
        let snapshots = self.snapshots().await?.complete;
        let mut deleted = 0;
        // A run is a snapshot and the interim snapshots after it. The run's first snapshot is kept,
        // so the revisions of the deleted ones can still be restored from it.
        for run in
            snapshots.chunk_by(|one, next| next.is_interim && next.generation == one.generation)
        {
            let [first, replaced @ .., last] = run else { continue };
            if replaced.is_empty() {
                continue;
            }
            let verify = async {
                self.read_snapshot(first, |_| Ok(())).await?;
                self.read_snapshot(last, |_| Ok(())).await
            };
            match verify.await {
                Ok(()) => {}
                Err(Error::Broken { .. }) => continue,
                Err(error) => return Err(error),
            }
            self.delete(replaced.iter().map(|old| numbered(SNAPSHOTS, old.segment))).await?;
            deleted += replaced.len() as u64;
        }
        Ok(deleted)
    }

    async fn numbers_before(&self, directory: &str, end: u64) -> Result<Vec<u64>, Error> {
        let mut numbers = self.numbers(directory, 0).await?;
        numbers.retain(|number| *number < end);
        Ok(numbers)
    }
}

/// Returns the snapshots that are at least `retention` old at the recorded time `now`. The caller
/// must keep the newest of them, which is needed to restore the beginning of the retention period.
fn older_than(
    snapshots: &[SnapshotManifest],
    now: Duration,
    retention: Duration,
) -> &[SnapshotManifest] {
    let is_old = |snapshot: &&SnapshotManifest| {
        now.saturating_sub(Duration::from_millis(snapshot.recorded_ms)) >= retention
    };
    &snapshots[..snapshots.iter().take_while(is_old).count()]
}
