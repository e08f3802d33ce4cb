//! Checks every few seconds that the files which a restart needs are still there. Unlike the
//! [scrub](super::scrub), this reads only metadata, and cannot be turned off.
//!
//! The log worker checks the file that it writes to after each sync. This check covers the other
//! files, and a member that writes nothing.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use balsa_panics::lock;
use balsa_raft_core::Index;
use balsa_raft_driver::queues::Notice;
use balsa_raft_storage::files::{ChecksummedFile, Files};
use balsa_raft_storage::{DirectoryId, LogFactory, LogReader, SnapshotStore, StorageError};

use super::machine::Event;
use super::{DamageMonitor, Part, Scrub};
use crate::directory::{DataDir, LOG};
use crate::environment::Executor;
use crate::identity::ClusterRecord;
use crate::offline::missing_snapshot;
use crate::replica::NodeObserver;
use crate::settings::Settings;
use crate::workers::{Observer, WorkerHandle};

/// How often the log's files are checked, and a suspended log worker tries to restore them.
pub(super) const LOG_INTERVAL: Duration = Duration::from_secs(2);
/// How often the other files are checked.
const OTHERS_INTERVAL: Duration = Duration::from_secs(4);
/// A check of the other files is followed by a pause of at least this many times its duration,
/// since the metadata of a large state takes a while to read.
const PAUSE_PER_CHECK: u32 = 500;

/// A callback that verifies a store's metadata, and lists the store's files.
pub(crate) type FileLister = Box<dyn Fn() -> Result<Vec<ChecksummedFile>, StorageError> + Send>;

/// Access to all data of a running member.
pub(super) struct MemberFiles {
    pub log: Arc<dyn LogReader>,
    listers: [(Part, FileLister); 3],
}

impl MemberFiles {
    /// `log_base` is the index just before the log's first entry.
    pub(super) fn new(
        settings: &Settings,
        log: Arc<dyn LogReader>,
        snapshots: Arc<dyn SnapshotStore>,
        state: FileLister,
        log_base: Index,
    ) -> MemberFiles {
        let identity = IdentityFiles {
            data_dir: settings.data_dir.clone(),
            chosen_store: settings.storage.log_store.clone(),
            log: OnceLock::new(),
        };
        let list_snapshot = move || {
            let files = snapshots.checksummed_files()?;
            if snapshots.newest().unwrap_or_default().position.index < log_base {
                return Err(missing_snapshot(log_base));
            }
            Ok(files)
        };

        // The state is listed before the snapshot, so damage to a file that both share is
        // attributed to the state.
        let listers: [(Part, FileLister); 3] = [
            (Part::Identity, Box::new(move || identity.verify().map(|()| Vec::new()))),
            (Part::State, state),
            (Part::Snapshot, Box::new(list_snapshot)),
        ];
        MemberFiles { log, listers }
    }

    /// Verifies the metadata of each part other than the log, and lists its files. This blocks.
    pub(super) fn list(&self) -> [(Part, Result<Vec<ChecksummedFile>, StorageError>); 3] {
        // Retry a failed listing once: the store may have replaced its metadata during the read.
        self.listers.each_ref().map(|(part, list)| (*part, list().or_else(|_| list())))
    }

    /// Returns whether the log worker must restore its files. This blocks.
    fn check_log(&self, monitor: &DamageMonitor, observer: &dyn Observer) -> bool {
        if monitor.is_log_suspended() {
            return true;
        }
        match self.log.verify_files() {
            Ok(()) => false,
            // The log worker repeats the check between two writes, so that none interferes.
            Err(error) if error.is_damage() => true,
            Err(error) => {
                observer.notice(&Notice::Failed { what: "check the log's files", error });
                false
            }
        }
    }

    /// Reports what is wrong with the other parts. This blocks.
    fn check_others(&self, monitor: &DamageMonitor, observer: &dyn Observer) {
        for (part, listed) in self.list() {
            match listed {
                Ok(_) if part == Part::Identity => monitor.handle(Event::IdentityIntact),
                Ok(_) => {}
                Err(error) if error.is_damage() => monitor.report(part, &error.without_advice()),
                Err(error) => observer.notice(&Notice::Failed { what: "check the files", error }),
            }
        }
    }
}

/// Checks the files until the node has ended, and `scrub` has released them.
pub(super) async fn run<R: Send + 'static>(
    scrub: &Arc<Mutex<Option<Scrub>>>,
    workers: &WorkerHandle<R>,
    runtime: &Executor,
    observer: &Arc<NodeObserver>,
) {
    let environment = runtime.environment();
    let mut others_due = environment.now() + OTHERS_INTERVAL;
    loop {
        let next = environment.now() + LOG_INTERVAL;
        runtime.sleep(LOG_INTERVAL).await;

        let scrub = Arc::clone(scrub);
        let observer = Arc::clone(observer);
        let workers = workers.clone();
        let environment = environment.clone();
        let check = move || {
            let scrub = lock(&scrub);
            let files = &scrub.as_ref()?.files;
            if files.check_log(&observer.damage, &*observer) {
                workers.restore_log_files();
            }
            if next < others_due {
                return Some(others_due);
            }
            let start = environment.now();
            files.check_others(&observer.damage, &*observer);
            Some(next + OTHERS_INTERVAL.max((environment.now() - start) * PAUSE_PER_CHECK))
        };
        match runtime.spawn_blocking(check).await {
            Ok(Some(due)) => others_due = due,
            Ok(None) | Err(_) => return,
        }
    }
}

/// The files that say whose data this is, and which store has written the log.
struct IdentityFiles {
    data_dir: DataDir,
    chosen_store: Option<Arc<dyn LogFactory>>,
    /// The log's directory and the name of its store, as the first check has found them.
    log: OnceLock<(Arc<dyn Files>, String)>,
}

impl IdentityFiles {
    fn verify(&self) -> Result<(), StorageError> {
        ClusterRecord::verify(&self.data_dir)?;
        let log = match self.log.get() {
            Some((log, _)) => Arc::clone(log),
            None if self.data_dir.has(LOG)? => self.data_dir.part(LOG)?,
            None => return Ok(()),
        };
        DirectoryId::verify(&*log)?;

        let store = match self.data_dir.log_factory(&*log, self.chosen_store.clone()) {
            Err(StorageError::Rejected { .. }) => None,
            store => Some(store?.name().to_owned()),
        };
        match store {
            Some(name) if self.log.get_or_init(|| (Arc::clone(&log), name.clone())).1 == name => {
                Ok(())
            }
            _ => Err(StorageError::corrupt(log.describe(""), "it no longer names its log store")),
        }
    }
}
