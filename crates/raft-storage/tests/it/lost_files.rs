//! Another program changes the files of an open log, on a real file system.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use balsa_raft_core::{Entry, EntryKind, Index, Membership, NodeId, SnapshotMeta, Term};
use balsa_raft_storage::files::OsFiles;
use balsa_raft_storage::segments::SegmentLogFactory;
use balsa_raft_storage::{LogDirectory, LogFactory, LogStore, LogWrite, StorageError};

use crate::support::{TempDir, temp_dir};

/// A log that moves on to a new file after a few entries.
struct Log {
    store: Box<dyn LogStore>,
    factory: Arc<dyn LogFactory>,
    last: Index,
    root: TempDir,
}

#[test]
fn an_untouched_log_raises_no_alarm_while_it_changes_its_files() {
    for mut log in logs() {
        for round in 1..=400 {
            assert!(log.append(), "entry {round} of {}", log.factory.name());
            if round % 50 == 0 {
                let position = balsa_raft_core::LogId::new(1, round - 10);
                let purge = LogWrite::Purge(SnapshotMeta { position, ..bootstrap() });
                log.store.write(&[purge]).unwrap();
            }
            log.store.reader().verify_files().unwrap();
            assert_eq!(log.store.restore_files().unwrap(), None);
        }
    }
}

#[test]
fn a_file_that_has_lost_its_name_is_noticed_by_a_write_or_a_check_and_is_restored() {
    let harms: [fn(&Path, &Path); 3] = [
        |file, _| fs::remove_file(file).unwrap(),
        |file, _| fs::rename(file, file.with_extension("bak")).unwrap(),
        |file, older| fs::rename(older, file).unwrap(),
    ];
    for (harm, is_idle) in harms.into_iter().flat_map(|harm| [(harm, false), (harm, true)]) {
        for mut log in logs() {
            let (file, older) = log.copy_active_file();
            harm(&file, &older);
            assert!(is_idle || !log.append());
            assert!(log.store.reader().verify_files().unwrap_err().is_damage());

            assert!(log.store.restore_files().unwrap().is_some());
            assert!(log.append());
            log.store.reader().verify_files().unwrap();
            log.assert_restarts();
        }
    }
}

#[test]
fn a_file_that_is_overwritten_or_truncated_is_noticed_by_the_next_write() {
    for is_truncated in [false, true] {
        for mut log in logs() {
            let (file, older) = log.copy_active_file();
            let contents = if is_truncated { Vec::new() } else { fs::read(older).unwrap() };
            fs::write(file, contents).unwrap();
            assert!(!log.append());

            // Only RocksDB still has the entries in memory.
            let restored = log.store.restore_files();
            if log.factory.name() == SegmentLogFactory::NAME {
                assert!(restored.unwrap_err().is_damage());
            } else {
                assert!(restored.unwrap().is_some());
                log.assert_restarts();
            }
        }
    }
}

#[test]
fn nothing_is_restored_without_the_identity_and_the_lock() {
    for name in ["identity", "lock"] {
        for mut log in logs() {
            let (file, _) = log.copy_active_file();
            fs::remove_file(&file).unwrap();
            fs::remove_file(log.path().join(name)).unwrap();
            assert!(!log.append());
            assert!(log.store.restore_files().unwrap_err().is_damage());
            assert!(!file.exists());
        }
    }
}

#[test]
fn a_deleted_lock_is_taken_again_unless_another_process_has_it() {
    for mut log in logs() {
        fs::remove_file(log.path().join("lock")).unwrap();
        let other = lock(&log.path(), &*log.factory).unwrap();
        assert!(log.store.reader().verify_files().is_err());
        assert!(log.store.restore_files().is_err());

        drop(other);
        assert!(log.store.restore_files().unwrap().is_some());
        assert!(lock(&log.path(), &*log.factory).is_err());
    }
}

#[test]
fn any_deleted_file_is_noticed_or_not_needed() {
    for position in 0..20 {
        for mut log in logs() {
            (0..20).for_each(|_| assert!(log.append()));
            let Some(file) = log.files().into_iter().nth(position) else { continue };
            // RocksDB may have deleted it meanwhile.
            let _ = fs::remove_file(&file);
            if log.store.reader().verify_files().is_ok() || log.store.restore_files().is_ok() {
                println!("{}", file.display());
                log.assert_restarts();
            }
        }
    }
}

fn logs() -> impl Iterator<Item = Log> {
    let factories: Vec<Arc<dyn LogFactory>> = vec![
        Arc::new(SegmentLogFactory { segment_bytes: 64 << 10 }),
        #[cfg(feature = "rocksdb")]
        Arc::new(balsa_raft_storage::rocksdb::RocksLogFactory { write_buffer_bytes: 64 << 10 }),
    ];
    factories.into_iter().map(|factory| {
        let root = temp_dir();
        let directory = lock(&root.path().join("log"), &*factory).unwrap();
        Log { store: factory.open(directory).unwrap(), factory, last: Index::ZERO, root }
    })
}

fn lock(path: &Path, factory: &dyn LogFactory) -> Result<LogDirectory, StorageError> {
    let files = Arc::new(OsFiles::new(path).unwrap());
    LogDirectory::open(files, NodeId(1), 1, 1, |directory| factory.create(directory, &bootstrap()))
}

fn bootstrap() -> SnapshotMeta {
    SnapshotMeta::bootstrap(Membership::from_voters([NodeId(1)]))
}

impl Log {
    fn path(&self) -> PathBuf {
        self.root.path().join("log")
    }

    /// Appends an entry, and returns whether it may be acknowledged.
    fn append(&mut self) -> bool {
        self.last = self.last.next();
        let entry = Entry {
            term: Term(1),
            index: self.last,
            kind: EntryKind::COMMAND,
            format: 1,
            payload: vec![1; 5000].into(),
            request: None,
        };
        self.store.write(&[LogWrite::Append(vec![entry])]).unwrap();
        !self.store.may_have_lost_files()
    }

    fn files(&self) -> Vec<PathBuf> {
        let entries = [self.path(), self.path().join("db")].map(fs::read_dir);
        let paths = entries.into_iter().flatten().flatten().map(|entry| entry.unwrap().path());
        let mut files: Vec<_> = paths.filter(|path| path.is_file()).collect();
        files.sort();
        files
    }

    /// Returns the file that is written to, and a copy of it that lacks the last entry.
    fn copy_active_file(&mut self) -> (PathBuf, PathBuf) {
        assert!(self.append());
        let is_log =
            |path: &PathBuf| path.extension().is_some_and(|end| end == "seg" || end == "log");
        let file = self.files().into_iter().rfind(is_log).unwrap();
        let copy = self.root.path().join("copy");
        fs::copy(&file, &copy).unwrap();
        assert!(self.append());
        (file, copy)
    }

    fn assert_restarts(self) {
        let path = self.path();
        drop(self.store);
        let store = self.factory.open(lock(&path, &*self.factory).unwrap()).unwrap();
        assert_eq!(store.recovered().log.last().index, self.last);
    }
}
