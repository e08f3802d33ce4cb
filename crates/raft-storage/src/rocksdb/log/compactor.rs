//! Frees the space of purged entries.

use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender};
use std::thread::{self, JoinHandle};

use rocksdb::CompactOptions;

use super::reader::SharedLog;
use super::rows;
use crate::error::StorageError;
use crate::rocksdb::directory;

/// A background thread that compacts the rows of purged entries. Compacting them on the thread that
/// writes the log would delay writes. Dropping this value waits for a running compaction.
pub(super) struct Compactor {
    /// The thread and the channel that wakes it. It is `None` only during `drop`.
    running: Option<(SyncSender<()>, JoinHandle<()>)>,
}

impl Compactor {
    pub(super) fn start(shared: Arc<SharedLog>) -> Result<Compactor, StorageError> {
        let path = shared.directory.clone();
        let (sender, requests) = mpsc::sync_channel(1);
        let run = move || {
            let mut options = CompactOptions::default();
            options.set_exclusive_manual_compaction(false);
            for () in requests {
                let end = rows::entry_key(shared.first_index().prev());
                // RocksDB reports a failure at the next write.
                shared.rocks.compact_range_opt(None::<&[u8]>, Some(end), &options);
            }
        };

        let thread = thread::Builder::new().name("balsa-purge".to_owned()).spawn(run);
        let thread =
            thread.map_err(|error| directory::failed("start a thread for", &path, error))?;
        Ok(Compactor { running: Some((sender, thread)) })
    }

    /// Asks for a compaction.
    pub(super) fn wake(&self) {
        if let Some((sender, _)) = &self.running {
            // If a request is waiting already, its compaction covers this purge too.
            let _ = sender.try_send(());
        }
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.running.take() {
            drop(sender);
            // Wait for the thread, because it keeps the database open until it exits.
            let _ = thread.join();
        }
    }
}
