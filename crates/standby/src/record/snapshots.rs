//! Takes snapshots, and deletes what has expired.

use std::convert::Infallible;
use std::time::Duration;

use balsa_proto::balsa::standby::v1::SnapshotManifest;
use balsa_proto::etcdserverpb::SnapshotRequest;
use tokio::time::{sleep, timeout};

use super::{Head, Recorder};
use crate::archive::SnapshotHash;
use crate::cluster::{SCAN_TIMEOUT, call_within, random_id};
use crate::error::{Error, RETRY_BACKOFF, Retries};
use crate::time::Timestamp;

/// The size of a part of a snapshot.
const PART_BYTES: usize = 8 << 20;

/// The pause after a failed snapshot, which may have cost the source much.
const SNAPSHOT_BACKOFF: Duration = Duration::from_secs(10);

impl Recorder<'_> {
    pub(super) async fn record_snapshots(&self) -> Result<Infallible, Error> {
        let mut retries = Retries::new(self.log, "take a snapshot", SNAPSHOT_BACKOFF);
        loop {
            match self.next_snapshot().await {
                Ok(()) => retries.succeeded(),
                Err(error) => self.retry(&mut retries, error).await?,
            }
        }
    }

    /// Takes a snapshot once one is due, unless the generation ends first.
    async fn next_snapshot(&self) -> Result<(), Error> {
        // So the watch is open before the snapshot begins, and has no backlog to catch up with.
        let generation = self.stored_head(|_| true).await.generation;
        let has_ended = |head: &Head| head.generation != generation;

        let snapshots = self.archive.snapshots().await?.complete;
        let newest = snapshots.last().filter(|it| it.generation.as_ref() == Some(&generation));
        let mut wait = Duration::ZERO;
        if let Some(newest) = newest {
            self.status_mut().snapshot_at = Timestamp(newest.time_ms);
            self.expire(&snapshots).await;
            let age = Timestamp(newest.time_ms).elapsed();
            wait = self.settings.snapshot_interval.saturating_sub(age);
        }

        // A snapshot is named after a segment, so it needs a later one than the previous snapshot.
        let due = async {
            sleep(wait).await;
            self.stored_head(|head| newest.is_none_or(|it| it.segment < head.number)).await
        };
        let head = tokio::select! {
            biased;
            _ = self.stored_head(has_ended) => return Ok(()),
            head = due => head,
        };

        let mut snapshot = SnapshotManifest {
            segment: head.number,
            generation: Some(generation.clone()),
            id: random_id(),
            ..SnapshotManifest::default()
        };
        let uploaded = tokio::select! {
            biased;
            _ = self.stored_head(has_ended) => Ok(false),
            uploaded = self.upload(&mut snapshot) => uploaded.map(|()| true),
        };
        if !matches!(uploaded, Ok(true)) {
            // If this fails too, the parts are deleted after the next snapshot.
            let _ = self.archive.delete_parts(&snapshot).await;
            return uploaded.map(drop);
        }

        let mut retries = Retries::new(self.log, "complete a snapshot", RETRY_BACKOFF);
        while let Err(error) = self.archive.write_manifest(&snapshot).await {
            self.retry(&mut retries, error).await?;
        }
        let SnapshotManifest { segment, bytes, revision, .. } = snapshot;
        (self.log)(&format!("snapshot {segment} is complete: {bytes} bytes, revision {revision}"));
        Ok(())
    }

    /// Stores the parts of a snapshot, and fills in its manifest. Returns once the segments have
    /// reached its revision.
    async fn upload(&self, snapshot: &mut SnapshotManifest) -> Result<(), Error> {
        let generation = snapshot.generation.clone().unwrap_or_default();
        let connection = self.source.connect().await?;

        // After this read, the member has all revisions of the stored segments.
        if connection.header().await?.cluster_id != generation.source_cluster {
            return Err(Error::Unavailable("the member belongs to another cluster".to_owned()));
        }

        let mut maintenance = connection.maintenance();
        let mut chunks =
            call_within(SCAN_TIMEOUT, maintenance.snapshot(SnapshotRequest {})).await?;
        let mut hash = SnapshotHash::default();
        let mut part = Vec::new();

        loop {
            let stalled = |_| Error::Unavailable("the snapshot has stalled".to_owned());
            let chunk = timeout(SCAN_TIMEOUT, chunks.message()).await.map_err(stalled)??;

            // With the first chunk, the member has decided what the snapshot contains.
            if snapshot.revision == 0 {
                snapshot.revision = connection.header().await?.revision;
                snapshot.time_ms = Timestamp::now().0;
            }
            if let Some(chunk) = &chunk {
                hash.update(&chunk.blob);
                part.extend_from_slice(&chunk.blob);
            }

            if part.len() >= PART_BYTES || (chunk.is_none() && !part.is_empty()) {
                let bytes = part.len() as u64;
                snapshot.parts += 1;
                snapshot.bytes += bytes;
                let contents = std::mem::take(&mut part).into();
                self.archive.write_part(snapshot, snapshot.parts - 1, contents).await?;
                self.status_mut().written_bytes += bytes;
            }
            if chunk.is_none() {
                break;
            }
        }

        let damaged = || Error::Unavailable("the snapshot does not match its SHA-256".to_owned());
        snapshot.sha256 = hash.finish().ok_or_else(damaged)?;

        // Only then can the snapshot be restored to the revision that its manifest names.
        let has_passed =
            |head: &Head| head.generation == generation && head.revision >= snapshot.revision;
        self.stored_head(has_passed).await;
        Ok(())
    }

    /// Deletes what precedes the newest snapshot from before the retention period.
    async fn expire(&self, snapshots: &[SnapshotManifest]) {
        let is_old =
            |it: &&SnapshotManifest| Timestamp(it.time_ms).elapsed() >= self.settings.retention;
        let delete = async {
            if let Some(oldest_needed) = snapshots.iter().rfind(is_old) {
                self.archive.delete_before(oldest_needed.segment).await?;
            }
            self.archive.delete_unused_parts().await
        };

        // A bucket that forbids deletes must still get its snapshots.
        if let Err(error) = delete.await {
            self.status_mut().errors += 1;
            (self.log)(&format!("cannot delete what has expired: {error}"));
        }
    }

    /// Waits until the last stored segment meets a condition.
    async fn stored_head(&self, condition: impl Fn(&Head) -> bool) -> Head {
        let mut stored = self.stored.subscribe();
        let found = stored.wait_for(|head| head.as_ref().is_some_and(&condition)).await;
        found.ok().and_then(|head| head.clone()).expect("the recorder owns the sender")
    }
}
