//! Keeps the rest of the data directory within seconds of the log
//! (docs/adr/0003-state-without-a-write-ahead-log.md).
//!
//! The log cannot show that it was rolled back as a whole, for example with the volume of
//! `--wal-dir`. So every [`INTERVAL`], a member whose log has grown does two things:
//!
//! - It begins to flush its state, which is then a second copy of the new writes.
//! - It records in the file `watermark` how far its log is committed. That works for a state in
//!   memory too.
//!
//! The file also has what a later start needs to recognize a copy of a running member.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use balsa_panics::lock;
use balsa_raft_core::{Index, Status};
use balsa_raft_storage::StorageError;
use serde::{Deserialize, Serialize};

use crate::directory::{DataDir, unless_damaged};
use crate::opened_directory::OpenedDirectory;
use crate::replica::ReplicaHandle;

/// How long a write may be in the log alone.
const INTERVAL: Duration = Duration::from_secs(10);

pub(crate) const FILE: &str = "watermark";

/// The files whose times show a copy. A running member does not write them. There is one inside the
/// log's directory and one outside, because a log that was put back alone is a copy too.
const WITNESSES: [&str; 2] = ["member/log/identity", "member/record"];

/// The contents of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Watermark {
    /// The log that this describes. The file may be left from an earlier member.
    storage_id: u64,
    /// The entries up to this index were committed, and synced to the log.
    committed: u64,
    /// False after a graceful stop, and after a start that was refused for a lost end of the log.
    pub is_running: bool,
    /// The times of [`WITNESSES`] when the member started.
    witnesses: [Times; 2],
}

/// The birth time and the modification time of a file, as time since the Unix epoch.
type Times = [Option<Duration>; 2];

impl Watermark {
    /// Reads the watermark of the log with this storage id. A damaged file counts as missing. This
    /// blocks.
    pub(crate) fn read(
        data_dir: &DataDir,
        storage_id: u64,
    ) -> Result<Option<Watermark>, StorageError> {
        let found: Option<Watermark> = unless_damaged(data_dir.read_metadata(FILE))?;
        Ok(found.filter(|found| found.storage_id == storage_id))
    }

    pub(crate) fn committed(&self) -> Index {
        Index(self.committed)
    }

    /// Records that the member is not running, so that no later copy passes for a live one. This
    /// blocks.
    pub(crate) fn mark_stopped(&self, data_dir: &DataDir) -> Result<(), StorageError> {
        data_dir.write_metadata(FILE, &Watermark { is_running: false, ..self.clone() })
    }

    /// Whether the whole directory is certainly a copy of the one in which this was written. This
    /// blocks.
    ///
    /// Inode numbers would prove nothing, because kubeadm copies a backup over the original files.
    pub(crate) fn proves_copy(&self, data_dir: &DataDir) -> Result<bool, StorageError> {
        let has_changed = |(before, now): (&Times, Times)| {
            let mut known = before.iter().zip(now).filter_map(|(before, now)| before.zip(now));
            known.any(|(before, now)| before != now)
        };
        Ok(self.witnesses.iter().zip(read_witnesses(data_dir)?).all(has_changed))
    }
}

fn read_witnesses(data_dir: &DataDir) -> Result<[Times; 2], StorageError> {
    let since_epoch = |time: Option<SystemTime>| time?.duration_since(UNIX_EPOCH).ok();
    let [identity, record] = WITNESSES.map(|name| {
        let times = data_dir.files().times(name).map_err(data_dir.failed("look at", name))?;
        Ok([since_epoch(times.created), since_epoch(times.modified)])
    });
    Ok([identity?, record?])
}

/// Writes the watermark of a running member.
pub(crate) struct WatermarkWriter {
    directory: OpenedDirectory,
    storage_id: u64,
    /// The entries up to here were committed before this run. After a power loss, Raft may not know
    /// that yet.
    floor: Index,
    /// The contents of the file, once this run has written it. The lock orders the writes.
    written: Mutex<Option<Watermark>>,
}

/// The moment at which a watermark is written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Moment {
    Running,
    Stopped,
}

impl WatermarkWriter {
    pub(crate) fn new(
        directory: OpenedDirectory,
        storage_id: u64,
        floor: Index,
    ) -> WatermarkWriter {
        WatermarkWriter { directory, storage_id, floor, written: Mutex::new(None) }
    }

    /// Writes the file, unless it has these contents already or the member has stopped.
    fn write(&self, committed: Index, moment: Moment) -> Result<(), StorageError> {
        let mut written = lock(&self.written);
        let witnesses = match &*written {
            Some(written) if !written.is_running => return Ok(()),
            Some(written) => written.witnesses,
            None => read_witnesses(&self.directory.data_dir)?,
        };
        let watermark = Watermark {
            storage_id: self.storage_id,
            committed: committed.0,
            is_running: moment == Moment::Running,
            witnesses,
        };
        if written.as_ref() != Some(&watermark)
            && self.directory.write_metadata(FILE, &watermark)?
        {
            *written = Some(watermark);
        }
        Ok(())
    }
}

impl<R: Send + 'static> ReplicaHandle<R> {
    /// Flushes the state and raises the watermark at each [`INTERVAL`].
    pub(crate) async fn follow_log(self: Arc<Self>) {
        loop {
            self.runtime.sleep(INTERVAL).await;
            let directory = self.observer.damage.directory.clone();
            let is_in_place = self.runtime.spawn_blocking(move || directory.is_in_place()).await;
            // A flush that finds no space would stop the node.
            let has_room = self.observer.space.published.borrow().has_room_for_flush();
            // RocksDB blocks all use of the state while a flush syncs its directory. On a slow disk,
            // that would hold up the heartbeats, and cause an election.
            let is_slow = self.diagnosis().sync_delay > Some(self.election_timeout / 4);
            if has_room && !is_slow && matches!(is_in_place, Ok(Ok(true))) {
                self.workers.begin_flush();
            }
            self.write_watermark(Moment::Running).await;
        }
    }

    /// Records how far the log is committed now. A failure, as on a full disk, does not justify
    /// stopping a voter, and the next interval tries again.
    pub(crate) async fn write_watermark(&self, moment: Moment) {
        let Some(writer) = self.watermark.clone() else { return };
        let Status { commit, durable, .. } = self.workers.status();
        let committed = commit.min(durable).max(writer.floor);
        let write = move || writer.write(committed, moment);
        if let Ok(Err(error)) = self.runtime.spawn_blocking(write).await {
            tracing::warn!(%error, "cannot record how far the log is committed");
        }
    }
}
