//! Takes snapshots.

use std::convert::Infallible;
use std::time::Duration;

use balsa_proto::balsa::standby::v1::SnapshotManifest;
use balsa_proto::etcdserverpb::SnapshotRequest;
use tokio::time::timeout;

use super::Recorder;
use super::decision::is_snapshot_due;
use crate::archive::{Head, SnapshotHash};
use crate::cluster::{Connection, SCAN_TIMEOUT, call_within, random_id};
use crate::error::{Error, RETRY_BACKOFF, Retries};
use crate::history;
use crate::time::Timestamp;

/// The size of a part of a snapshot.
const PART_BYTES: usize = 8 << 20;

/// The pause after a failed snapshot, which may have cost the source much.
const SNAPSHOT_BACKOFF: Duration = Duration::from_secs(10);

/// How long the source keeps a snapshot open while the segments catch up with it.
const SEGMENTS_TIMEOUT: Duration = Duration::from_secs(30);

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
        let newest =
            snapshots.last().filter(|snapshot| snapshot.generation.as_ref() == Some(&generation));
        if let Some(newest) = newest {
            self.status_mut().snapshot_at = Timestamp(newest.time_ms);
        }

        let interval = self.settings.snapshot_interval;
        let head = self
            .stored_head(|head| has_ended(head) || is_snapshot_due(head, newest, interval))
            .await;
        if has_ended(&head) {
            return Ok(());
        }

        let segment = head.to_segment();
        let mut snapshot = SnapshotManifest {
            segment: head.number,
            generation: Some(generation.clone()),
            id: random_id(),
            recorded_ms: segment.recorded_ms,
            users: segment.users,
            ..SnapshotManifest::default()
        };
        let uploaded = tokio::select! {
            biased;
            _ = self.stored_head(|head| has_ended(head) || head.halt.is_some()) => Ok(false),
            uploaded = self.upload(&mut snapshot, &head) => uploaded.map(|()| true),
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
        self.prune_due.notify_one();
        Ok(())
    }

    /// Stores the parts of a snapshot, and fills in its manifest. `head` is the last stored segment.
    async fn upload(&self, snapshot: &mut SnapshotManifest, head: &Head) -> Result<(), Error> {
        let connection = self.source.connect().await?;
        // After this, the member has all revisions of the stored segments.
        check_history(&connection, head).await?;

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
                snapshot.time_ms = (self.clock)().0;
                self.wait_for_segments(&connection, head, snapshot.revision).await?;
            }
            if let Some(chunk) = &chunk {
                hash.update(&chunk.blob);
                part.extend_from_slice(&chunk.blob);
            }

            if part.len() >= PART_BYTES || (chunk.is_none() && !part.is_empty()) {
                snapshot.parts += 1;
                snapshot.bytes += part.len() as u64;
                let stored = self.archive.write_part(snapshot, snapshot.parts - 1, &part).await?;
                self.status_mut().written_bytes += stored;
                part.clear();
            }
            if chunk.is_none() {
                break;
            }
        }

        let damaged = || Error::Unavailable("the snapshot does not match its SHA-256".to_owned());
        snapshot.sha256 = hash.finish().ok_or_else(damaged)?;
        Ok(())
    }

    /// Waits until the segments have reached the revision of a snapshot that has begun after `start`.
    /// Only then can it be restored to that revision.
    ///
    /// Fails unless both are of one history: the source may be restored at any time, and a snapshot of
    /// another history would make the real ones expire.
    async fn wait_for_segments(
        &self,
        connection: &Connection,
        start: &Head,
        revision: i64,
    ) -> Result<(), Error> {
        let has_passed = |head: &Head| head.session != start.session || head.revision >= revision;
        match timeout(SEGMENTS_TIMEOUT, self.stored_head(has_passed)).await {
            Ok(head) if head.session == start.session => check_history(connection, &head).await,
            _ => Err(Error::Unavailable(format!("the watch has not reached revision {revision}"))),
        }
    }

    /// Waits until the last stored segment meets a condition.
    async fn stored_head(&self, condition: impl Fn(&Head) -> bool) -> Head {
        let mut stored = self.stored.subscribe();
        let found = stored.wait_for(|head| head.as_ref().is_some_and(&condition)).await;
        found.ok().and_then(|head| head.clone()).expect("the recorder owns the sender")
    }
}

async fn check_history(connection: &Connection, head: &Head) -> Result<(), Error> {
    match history::difference(connection, head).await? {
        Some(why) => Err(Error::Unavailable(format!("the member has another history: {why}"))),
        None => Ok(()),
    }
}
