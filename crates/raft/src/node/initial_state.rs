//! Opens a node's state machine, and creates the first snapshot of a new cluster from that state
//! machine or from a backup.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use crate::machine::{
    AnyProgram, AnyState, Applier, BoxError, Codec, KnownFields, Postcard, SnapshotCheck,
};
use balsa_panics::lock;
use balsa_raft_core::{Index, LogId, Membership, SnapshotMeta};
use balsa_raft_net::Application;
use balsa_raft_storage::{RawStateMachine, SnapshotSink, SnapshotStore};

use super::backup::format;
use super::builder::MachineConfig;
use super::compare::digest;
use balsa_raft_runtime::InitialState;
use balsa_raft_runtime::Settings;
use balsa_raft_runtime::directory::{self, DataDir, Origin};
use balsa_raft_runtime::{ConfigError, StartError};

pub(crate) type Open = Box<dyn FnOnce(&Path) -> Result<Box<dyn AnyState>, BoxError> + Send>;

/// A state machine that is opened when it is first needed. In a new cluster it is needed before the
/// log is created, to provide the initial state. All methods may block.
pub(crate) struct LazyState {
    open: Mutex<Option<Open>>,
    applier: Mutex<Option<Applier>>,
    application: Application,
    program: Arc<dyn AnyProgram>,
    /// The data version to record if the state machine's contents become the cluster's initial
    /// state.
    version: u32,
    data_dir: DataDir,
    state_dir: Option<PathBuf>,
    backup: Option<PathBuf>,
    /// The checksum of the backup, once it is verified.
    checksum: Mutex<Option<u128>>,
}

impl LazyState {
    pub(crate) fn new(
        settings: &Settings,
        config: &MachineConfig,
        program: Arc<dyn AnyProgram>,
        open: Open,
    ) -> LazyState {
        LazyState {
            open: Mutex::new(Some(open)),
            applier: Mutex::new(None),
            application: settings.application,
            program,
            version: settings.allowed_format_version(),
            data_dir: settings.data_dir.clone(),
            state_dir: config.state_dir.clone(),
            backup: config.backup.clone(),
            checksum: Mutex::new(None),
        }
    }

    /// Opens the state machine if it is not open yet, and transfers it to the caller. The arguments
    /// are passed to [`Applier::open`].
    pub(crate) fn take(
        &self,
        bootstrap: SnapshotMeta,
        newest_snapshot: Option<LogId>,
    ) -> Result<Applier, StartError> {
        if let Some(applier) = lock(&self.applier).take() {
            return Ok(applier);
        }

        let open = lock(&self.open).take().expect("a start ends once the state is taken");
        let state = open(&self.directory()?).map_err(StartError::StateMachine)?;
        Ok(Applier::open(state, Arc::clone(&self.program), bootstrap, newest_snapshot)?)
    }

    /// Runs `work` on the state machine of a node that has no log yet. Fails if the state machine
    /// has already applied entries.
    fn with_new<T>(
        &self,
        bootstrap: SnapshotMeta,
        work: impl FnOnce(&mut Applier) -> Result<T, StartError>,
    ) -> Result<T, StartError> {
        let mut applier = self.take(bootstrap, None)?;
        let applied = applier.applied_index();
        if applied > Index::ZERO {
            let directory = self.data_dir.display().to_string();
            return Err(ConfigError::StateWithoutLog { directory, applied }.into());
        }

        let output = work(&mut applier)?;
        *lock(&self.applier) = Some(applier);
        Ok(output)
    }

    /// Returns the directory for the state machine's files. The directory is not created if the
    /// state is in memory.
    fn directory(&self) -> Result<PathBuf, StartError> {
        if let Some(directory) = &self.state_dir {
            return Ok(directory.clone());
        }
        if self.program.release().is_in_memory {
            return Ok(directory::state_dir(&self.data_dir.path().unwrap_or_default()));
        }
        Ok(self.data_dir.state_files()?.real_path("").ok_or(ConfigError::StateNeedsDisk)?)
    }

    /// Hashes the initial state, so that the initial members can check that they start out equal.
    ///
    /// The hash also covers the version and the codec, because each initial member writes its own
    /// version and codec into its first snapshot.
    fn digest_of(&self, state: &dyn AnyState) -> Result<u128, BoxError> {
        let release = self.program.release();
        let mut record = Vec::new();
        Postcard.encode(&release.data_version(self.version), &mut record)?;
        let write_state = match state.prepare_digest()? {
            Some(write) => write,
            None => state.prepare_snapshot_in(KnownFields::none(release.version))?,
        };

        digest(Box::new(move |out| {
            out.write_all(&record)?;
            write_state(out)
        }))
    }

    fn import(
        &self,
        snapshots: &dyn SnapshotStore,
        membership: Membership,
    ) -> Result<SnapshotMeta, StartError> {
        let bootstrap = SnapshotMeta::bootstrap(membership.clone());
        let covered = SnapshotMeta { position: LogId::new(1, 1), membership };
        self.with_new(bootstrap, |applier| {
            applier.set_initial_version(self.version);
            let mut sink = snapshots.create()?;
            applier.prepare_snapshot()?.run(sink.as_mut())?;
            Ok(sink.finish(covered.clone())?)
        })?;
        Ok(covered)
    }

    fn restore(
        &self,
        path: &Path,
        snapshots: &dyn SnapshotStore,
        membership: Membership,
    ) -> Result<SnapshotMeta, StartError> {
        let mut sink = snapshots.create()?;
        let backup = format::read(path, sink.as_mut())?;
        if *lock(&self.checksum) != Some(backup.checksum) {
            return Err(format::unusable(path, "it has changed during the restore"));
        }

        // Keep the backup's term, because the state may hold a term as a fencing token.
        //
        // Advance the index by one. The backup may include the state machine's rows, which record
        // the old membership. If the node crashes right after restoring those rows, their lower
        // index tells it that the install is incomplete.
        let position = LogId { index: backup.position.index.next(), ..backup.position };
        let covered = SnapshotMeta { position, membership: membership.clone() };
        sink.finish(covered.clone())?;

        // If the machine cannot read the snapshot, the restore must not count as finished.
        self.with_new(SnapshotMeta::bootstrap(membership), |applier| {
            Ok(applier.install(snapshots.open_newest()?.as_mut())?)
        })?;
        tracing::info!(backup = %path.display(), index = backup.position.index.0, "backup restored");
        Ok(covered)
    }
}

impl InitialState for LazyState {
    fn origin(&self) -> Origin {
        if self.backup.is_some() { Origin::Backup } else { Origin::StateMachine }
    }

    fn file(&self) -> Option<&Path> {
        self.backup.as_deref()
    }

    fn verify(&self) -> Result<(), StartError> {
        let Some(path) = &self.backup else { return Ok(()) };
        let mut check = Box::new(SnapshotCheck::new(self.program.release()));
        let backup = format::read(path, check.as_mut())?;
        if backup.application != self.application {
            let why = format!(
                "it is a backup of the application {:?}, but this is {:?}",
                backup.application, self.application
            );
            return Err(format::unusable(path, why));
        }

        let meta = SnapshotMeta { position: backup.position, ..SnapshotMeta::default() };
        check.finish(meta).map_err(|error| format::unusable(path, error))?;

        *lock(&self.checksum) = Some(backup.checksum);
        Ok(())
    }

    fn digest(&self, bootstrap: &SnapshotMeta) -> Result<u128, StartError> {
        if let Some(checksum) = *lock(&self.checksum) {
            return Ok(checksum);
        }

        self.with_new(bootstrap.clone(), |applier| {
            self.digest_of(applier.state()).map_err(StartError::StateMachine)
        })
    }

    fn write(
        &self,
        snapshots: &dyn SnapshotStore,
        membership: Membership,
        _temporary: &DataDir,
    ) -> Result<SnapshotMeta, StartError> {
        match &self.backup {
            Some(path) => self.restore(path, snapshots, membership),
            None => self.import(snapshots, membership),
        }
    }
}
