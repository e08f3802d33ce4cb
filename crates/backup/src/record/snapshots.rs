//! Takes snapshots of the source: on schedule, and whenever damage in the archive would prevent
//! restoring the latest writes.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use balsa_proto::balsa::standby::v1::SnapshotManifest;
use balsa_proto::etcdserverpb::SnapshotRequest;
use tokio::time::{Instant, sleep, timeout};

use super::Recorder;
use super::decision::{SnapshotKind, due_snapshot};
use crate::archive::{Head, MAX_OBJECT_BYTES, SnapshotHash, Snapshots};
use crate::cluster::{Connection, SCAN_TIMEOUT, call_within, random_id};
use crate::error::{Error, RETRY_BACKOFF, Retries};
use crate::history;
use crate::time::Timestamp;

/// The smallest and the largest size of a snapshot's parts, except for the last one.
const MIN_PART_BYTES: usize = 256 << 10;
const MAX_PART_BYTES: usize = 8 << 20;
const _: () = assert!(MAX_PART_BYTES < MAX_OBJECT_BYTES, "a part can be read");

/// How long the upload of a part should take. The source is not read meanwhile, and it aborts a
/// snapshot that is not read for a minute.
const PART_TIME: Duration = Duration::from_secs(5);

/// The backoff after a failed snapshot. It is long, because each attempt is expensive for the
/// source.
const SNAPSHOT_BACKOFF: Duration = Duration::from_secs(10);

/// How long to wait for the stored segments to reach the revision of a new snapshot. The source
/// must keep the snapshot open meanwhile.
const SEGMENTS_TIMEOUT: Duration = Duration::from_secs(30);

/// How many times per snapshot interval the newest snapshot and its segments are read back to
/// detect damage.
const AUDITS_PER_INTERVAL: u32 = 6;

impl Recorder<'_> {
    pub(super) async fn record_snapshots(&self) -> Result<Infallible, Error> {
        let mut retries = Retries::new(self.log, "take a snapshot", SNAPSHOT_BACKOFF);
        let mut has_taken_one = false;
        loop {
            let outcome = self.next_snapshot(has_taken_one).await;
            has_taken_one = outcome.is_ok();
            match outcome {
                Ok(()) => retries.succeeded(),
                Err(error) => self.retry(&mut retries, error).await?,
            }
        }
    }

    /// Waits until a snapshot is due, and takes it. Returns without a snapshot if the current
    /// generation ends first.
    async fn next_snapshot(&self, has_taken_one: bool) -> Result<(), Error> {
        // Wait for the first stored segment. The watch is then open before the snapshot begins, and
        // will have no backlog to catch up with.
        let generation = self.stored_head(|_| true).await.generation;
        let has_ended = |head: &Head| head.generation != generation;

        let Snapshots { complete: mut snapshots, damaged, keys, .. } =
            self.archive.snapshots().await?;
        snapshots.retain(|snapshot| snapshot.generation.as_ref() == Some(&generation));
        if let Some(newest) = snapshots.last() {
            self.status_mut().snapshot_at = Timestamp(newest.time_ms);
        }
        // A new key gets a snapshot at once, so that the old key is no longer needed for a restore.
        let key = self.archive.current_key()?.map(|key| key.id.clone());
        if snapshots.last().is_some_and(|newest| keys.get(&newest.segment) != key.as_ref()) {
            snapshots.clear();
        }

        let interval = self.settings.snapshot_interval;
        // A damaged manifest still occupies its name, so the next snapshot needs a higher segment
        // number.
        let mut after = damaged.last().map_or(0, |(number, _)| *number);
        let (head, kind) = loop {
            let due = |head: &Head| {
                due_snapshot(head, &snapshots, interval).filter(|_| head.number > after)
            };
            let damage = tokio::select! {
                biased;
                head = self.stored_head(|head| has_ended(head) || due(head).is_some()) => {
                    let kind = due(&head);
                    break (head, kind);
                }
                damage = self.find_damage(snapshots.last(), has_taken_one) => damage,
            };

            (self.log)(&format!("a new snapshot is needed, because {damage}"));
            self.status_mut().errors += 1;
            self.status_mut().snapshot_at = Timestamp::default();
            snapshots.clear();
            after = self.stored_head(|_| true).await.number;
        };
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
            is_interim: kind == Some(SnapshotKind::Interim),
            ..SnapshotManifest::default()
        };
        let uploaded = tokio::select! {
            biased;
            _ = self.stored_head(|head| has_ended(head) || head.halt.is_some()) => Ok(false),
            uploaded = self.upload(&mut snapshot, &head) => uploaded.map(|()| true),
        };
        if !matches!(uploaded, Ok(true)) {
            // If this fails too, pruning deletes the parts after the next snapshot.
            let _ = self.archive.delete_parts(&snapshot).await;
            return uploaded.map(drop);
        }

        let mut retries = Retries::new(self.log, "complete a snapshot", RETRY_BACKOFF);
        while let Err(error) = self.archive.write_manifest(&snapshot).await {
            self.retry(&mut retries, error).await?;
        }
        let SnapshotManifest { segment, bytes, revision, .. } = snapshot;
        (self.log)(&format!("snapshot {segment} is complete: {bytes} bytes, revision {revision}"));
        if !has_taken_one && self.archive.keeps_deleted_objects() {
            (self.log)(
                "the bucket has versioning enabled, so expired data stays in it. Add a lifecycle \
                 rule that deletes noncurrent versions",
            );
        }
        self.prune_due.notify_one();
        Ok(())
    }

    /// Periodically verifies a snapshot and the segments after it. Returns only when it finds
    /// damage, and describes that damage. `is_new` means that the snapshot was just taken, which
    /// delays the first check by one period.
    async fn find_damage(&self, snapshot: Option<&SnapshotManifest>, is_new: bool) -> String {
        let Some(snapshot) = snapshot else { return pending().await };
        // Delay the check of a new snapshot. Otherwise a storage that loses every object would make
        // the source send one snapshot after another.
        let pause = self.settings.snapshot_interval / AUDITS_PER_INTERVAL;
        if is_new {
            sleep(pause).await;
        }
        loop {
            match self.archive.audit(snapshot).await {
                Ok(()) => {}
                Err(Error::Broken { problem, .. }) => return problem,
                Err(error) => (self.log)(&format!("cannot check the archive: {error}")),
            }
            sleep(pause).await;
        }
    }

    /// Stores the parts of a snapshot, and fills in its manifest. `head` is the last stored segment.
    async fn upload(&self, snapshot: &mut SnapshotManifest, head: &Head) -> Result<(), Error> {
        let connection = self.source.connect().await?;
        // This makes a linearizable read, so afterwards the member has every revision of the stored
        // segments.
        check_history(&connection, head).await?;

        let mut maintenance = connection.0.maintenance();
        let mut chunks =
            call_within(SCAN_TIMEOUT, maintenance.snapshot(SnapshotRequest {})).await?;
        let mut hash = SnapshotHash::default();
        let mut part = Vec::new();
        let mut part_bytes = MIN_PART_BYTES;

        loop {
            let stalled = |_| Error::Unavailable("the snapshot has stalled".to_owned());
            let chunk = timeout(SCAN_TIMEOUT, chunks.message()).await.map_err(stalled)??;

            // Once the first chunk has arrived, the snapshot's contents are fixed, so the current
            // revision is an upper bound for it.
            if snapshot.revision == 0 {
                snapshot.revision = connection.header().await?.revision;
                snapshot.time_ms = (self.clock)().0;
                self.wait_for_segments(&connection, head, snapshot.revision).await?;
            }
            if let Some(chunk) = &chunk {
                hash.update(&chunk.blob);
                part.extend_from_slice(&chunk.blob);
            }

            if part.len() >= part_bytes || (chunk.is_none() && !part.is_empty()) {
                snapshot.parts += 1;
                snapshot.bytes += part.len() as u64;
                let began = Instant::now();
                let stored = self.archive.write_part(snapshot, snapshot.parts - 1, &part).await?;
                part_bytes = next_part_bytes(part_bytes, began.elapsed());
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

    /// Waits until the stored segments have reached `revision`, because the snapshot can be used
    /// only then. `start` is the head at the time the snapshot began.
    ///
    /// Fails unless the snapshot and the segments belong to the same history. They might not,
    /// because somebody may restore the source from a backup at any time. A snapshot of another
    /// history must not be kept, since it would make the valid snapshots expire.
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

/// Fits the size of the parts to the speed of the archive. The next part of a snapshot may compress
/// much worse than the last, so the size at most doubles.
fn next_part_bytes(bytes: usize, took: Duration) -> usize {
    let factor = PART_TIME.div_duration_f64(took).min(2.0);
    ((bytes as f64 * factor) as usize).clamp(MIN_PART_BYTES, MAX_PART_BYTES)
}

async fn check_history(connection: &Connection, head: &Head) -> Result<(), Error> {
    match history::difference(connection, head).await? {
        Some(why) => Err(Error::Unavailable(format!("the member has another history: {why}"))),
        None => Ok(()),
    }
}
