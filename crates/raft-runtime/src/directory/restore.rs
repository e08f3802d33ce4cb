//! Fills an empty data directory with an initial state.

use std::fmt;
use std::sync::Arc;

use balsa_raft_core::{HardState, SnapshotMeta};
use balsa_raft_storage::files::Lock;
use balsa_raft_storage::{LogFactory, LogWrite, SnapshotStore, StorageError};

use crate::identity::{self, ClusterRecord, Record, Stage};
use crate::settings::Settings;
use crate::space::DiskReserve;

use super::{DataDir, LOG, MEMBER, Owner, PARTS, PendingOperation, TEMPORARY, member};

/// The source of a new cluster's initial state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The state machine's existing data. Its files may be the only copy, so they are never
    /// deleted.
    StateMachine,
    /// A backup, which replaces the state machine's files.
    Backup,
}

/// Creates a member whose log begins with a snapshot. Restores, imports and conversions all take
/// these steps:
///
/// ```text
///   begin, convert   lock the directory, and check that it has no data
///   write_snapshot   record the work as unfinished, then write the snapshot
///   finish           create the log, then record the member
/// ```
///
/// A node refuses to start on an unfinished restore or conversion, because it would begin with an
/// empty state. The methods block.
pub struct Restore {
    data_dir: DataDir,
    operation: PendingOperation,
    /// The [`Stage`] that is written to the directory's record when the restore finishes.
    final_stage: Stage,
    log_store: Option<Arc<dyn LogFactory>>,
    snapshot_store: Option<Arc<dyn SnapshotStore>>,
    disk_reserve: DiskReserve,
    record: ClusterRecord,
    /// The directory `member`, locked against other restores and starts.
    _lock: Box<dyn Lock>,
}

impl fmt::Debug for Restore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Restore").field("data_dir", &self.data_dir).finish_non_exhaustive()
    }
}

impl Restore {
    /// Begins to restore a backup, before the node is started.
    ///
    /// The directory `member` must have no files, or only those of an unfinished restore. The first
    /// start afterwards checks that its settings match the restored members.
    ///
    /// # Errors
    ///
    /// If the directory has other files, is locked by another restore, or cannot be written.
    pub fn begin(settings: &Settings) -> Result<Restore, StorageError> {
        let restore =
            Restore::before_start(settings, PendingOperation::Restore, &[MEMBER.to_owned()])?;
        Ok(Restore { final_stage: Stage::Restored, ..restore })
    }

    /// Like [`Restore::begin`], but for an application that converts another program's data at
    /// startup.
    ///
    /// The directory may hold that program's files, which are left alone. The first start does not
    /// compare the members with the settings.
    ///
    /// # Errors
    ///
    /// Those of [`Restore::begin`]. Existing files are an error only if they are in `member/log`,
    /// `member/snapshots` or `member/state`.
    pub fn convert(settings: &Settings) -> Result<Restore, StorageError> {
        Restore::before_start(settings, PendingOperation::Conversion, &PARTS.map(member))
    }

    /// Begins to write a new member's initial state. The node calls this at startup, after it has
    /// found its directory empty.
    pub(crate) fn during_start(
        settings: &Settings,
        origin: Origin,
        record: ClusterRecord,
    ) -> Result<Restore, StorageError> {
        let lock = settings.data_dir.lock_empty()?;
        let operation = match origin {
            Origin::StateMachine => PendingOperation::Import,
            Origin::Backup => PendingOperation::Restore,
        };

        // The log directory need not be empty. A crash may have left a half-created log there,
        // which holds no data.
        let parts = operation.parts().iter().filter(|part| **part != LOG);
        let paths: Vec<String> = parts.map(|part| member(part)).collect();
        let why = "it is not empty, but the member has no log: put the log back, or start with a \
                   new directory";
        settings.data_dir.check_unused(&paths, why)?;
        Ok(Restore { record, ..Restore::new(settings, operation, lock) })
    }

    /// Locks the directory for `operation`, and deletes what an interrupted attempt has left.
    ///
    /// On a first attempt, this fails if any directory in `unused` has files. Otherwise a retry
    /// would mistake those files for leftovers and delete them.
    fn before_start(
        settings: &Settings,
        operation: PendingOperation,
        unused: &[String],
    ) -> Result<Restore, StorageError> {
        let data_dir = &settings.data_dir;
        let lock = data_dir.lock_member()?;
        if data_dir.pending_operation()? == Some(operation) {
            data_dir.delete_parts(operation)?;
        } else {
            // This fails if a conversion is unfinished and this is a restore, or the reverse.
            data_dir.identify()?;
            data_dir.check_unused(unused, "it is not empty; restore into a new directory")?;
        }
        Ok(Restore::new(settings, operation, lock))
    }

    fn new(settings: &Settings, operation: PendingOperation, lock: Box<dyn Lock>) -> Restore {
        Restore {
            data_dir: settings.data_dir.clone(),
            operation,
            final_stage: Stage::Settled,
            log_store: settings.storage.log_store.clone(),
            snapshot_store: settings.storage.snapshot_store.clone(),
            disk_reserve: settings.storage.disk_reserve,
            record: ClusterRecord { is_restored: true, ..ClusterRecord::new(settings) },
            _lock: lock,
        }
    }

    /// Calls `write` to create the first snapshot. `write` gets the snapshot store and a temporary
    /// directory, which is deleted when it returns.
    ///
    /// # Errors
    ///
    /// Those of `write`, or if the directory cannot be written.
    pub fn write_snapshot<T, E: From<StorageError>>(
        &self,
        write: impl FnOnce(&dyn SnapshotStore, &DataDir) -> Result<T, E>,
    ) -> Result<T, E> {
        let data_dir = &self.data_dir;
        let announced = Record::read(data_dir)?.announced;
        Record { stage: Stage::Unfinished(self.operation), announced, cluster: None }
            .write(data_dir)?;

        let snapshots = match &self.snapshot_store {
            Some(snapshots) => Arc::clone(snapshots),
            None => data_dir.open_snapshots(self.disk_reserve)?,
        };
        let written =
            write(&*snapshots, &DataDir { files: data_dir.part(TEMPORARY)?, ..*data_dir });
        let deleted = data_dir.remove_metadata(TEMPORARY);
        let written = written?;
        deleted?;
        Ok(written)
    }

    /// Completes the restore by creating an empty log for `owner`, after which a node can start.
    ///
    /// `covered` is the metadata of the snapshot that the log follows. The log derives its storage
    /// id from the random `seed`.
    ///
    /// # Errors
    ///
    /// Those of [`DataDir::open_log`], or if the directory cannot be written.
    pub fn finish(
        self,
        covered: SnapshotMeta,
        owner: &Owner,
        seed: u64,
    ) -> Result<(), StorageError> {
        let (mut log, _) = self.data_dir.open_log(self.log_store, owner, seed)?;
        let hard_state = HardState { term: covered.position.term, vote: None };
        log.write(&[LogWrite::HardState(hard_state), LogWrite::Reset(covered)])?;
        drop(log);

        identity::forget_previous_member(&self.data_dir)?;
        Record { stage: self.final_stage, announced: None, cluster: Some(self.record) }
            .write(&self.data_dir)
    }
}

#[cfg(test)]
mod tests {
    use balsa_raft_core::{LogId, NodeId};

    use super::*;
    use crate::directory::SNAPSHOTS;

    fn settings(data_dir: &DataDir) -> Settings {
        Settings::new(data_dir.clone())
    }

    #[test]
    fn an_interrupted_conversion_starts_over_and_keeps_other_files() {
        let home = tempfile::tempdir().unwrap();
        let data_dir = DataDir::from(home.path());
        data_dir.write_metadata("other", &"").unwrap();
        let settings = settings(&data_dir);
        let conversion = Restore::convert(&settings).expect("begin a conversion");
        conversion.write_snapshot(|_, _| Ok::<_, StorageError>(())).expect("write the snapshot");
        let owner = Owner { node: NodeId(2), cluster: 2, bootstrap: SnapshotMeta::default() };
        data_dir.open_log(None, &owner, 1).expect("open the log");
        assert!(Restore::convert(&settings).is_err(), "the directory is locked");
        drop(conversion);
        assert!(data_dir.identify().is_err(), "no node starts on half of the data");
        assert!(Restore::begin(&settings).is_err());

        let owner = Owner { node: NodeId(3), ..owner };
        let covered = SnapshotMeta { position: LogId::new(1, 1), ..SnapshotMeta::default() };
        let conversion = Restore::convert(&settings).expect("convert again");
        conversion.finish(covered, &owner, 1).expect("finish the conversion");
        assert_eq!(data_dir.identify().unwrap().map(|id| id.node), Some(owner.node));
        assert!(data_dir.metadata_path("other").exists());
    }

    #[test]
    fn a_backup_is_restored_where_a_node_has_only_waited_for_its_cluster() {
        let settings = settings(&DataDir::in_memory());
        identity::announce_id(&settings).expect("announce an id");
        Restore::begin(&settings).expect("begin a restore");
    }

    #[test]
    fn a_conversion_does_not_take_over_files_that_it_would_delete() {
        let data_dir = DataDir::in_memory();
        data_dir.part(SNAPSHOTS).unwrap().create("backup.db").unwrap();
        assert!(Restore::convert(&settings(&data_dir)).is_err());
        assert_eq!(data_dir.pending_operation().expect("read the directory"), None);
    }
}
