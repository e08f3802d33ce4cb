//! Begins a new cluster with the latest moment of a continuous backup. [`Rebuild`] decides and restores;
//! this module makes it the [`InitialState`] of a start.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use balsa_kv_statemachine::backup::BackupError;
use balsa_raft_core::{Membership, SnapshotMeta};
use balsa_raft_replica::directory::{DataDir, Origin, member_dir};
use balsa_raft_replica::{Availability, InitialState, StartError};
use balsa_raft_storage::SnapshotStore;
use balsa_standby::{Archive, Rebuild, RebuildConfig, RebuildState};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::builder::{BackupSource, NodeBuilder};
use crate::restore::{ClusterRole, Importer};

/// The pause between two attempts to use the archive.
const BACKOFF: Duration = Duration::from_millis(500);

/// How often a claim is tried. The start then begins again, and asks the other nodes again too.
const CLAIM_ATTEMPTS: u32 = 5;

const NEEDS_JOIN: &str =
    "a cluster is rebuilt from an archive only if its members join by themselves";

impl NodeBuilder {
    /// If all members have lost their data, the cluster comes back with the latest moment of this
    /// archive. **Writes that the archive has not received are lost.** The setting replaces
    /// [`NodeBuilder::restore_from`], and can stay.
    ///
    /// Only the [bootstrap member](crate::config::ClusterConfig::bootstrap_member) uses the archive,
    /// once all nodes of [`join`](crate::config::ClusterConfig::join) have reported empty directories.
    /// It also writes to it.
    pub fn rebuild_from(mut self, archive: Archive, config: RebuildConfig) -> NodeBuilder {
        self.backup = Some(BackupSource::Archive(archive, config));
        self
    }

    pub(crate) fn initial_archive(
        &self,
        archive: Archive,
        config: RebuildConfig,
    ) -> Result<Arc<dyn InitialState>, StartError> {
        let data_dir = self.settings.data_dir.path();
        let state = InitialArchive {
            location: archive.location(),
            rebuild: Mutex::new(Rebuild::new(archive, config)),
            is_empty: AtomicBool::new(false),
            scratch: data_dir.map_or_else(std::env::temp_dir, |root| member_dir(&root)),
            // The database is bumped already.
            importer: self.importer(ClusterRole::Primary { revision_bump: 0 })?,
            cancel: self.settings.runtime.cancel_start.clone(),
        };
        if self.settings.cluster.join.is_empty() {
            return Err(state.unusable(NEEDS_JOIN));
        }
        Ok(Arc::new(state))
    }
}

struct InitialArchive {
    location: String,
    rebuild: Mutex<Rebuild>,
    /// Whether the last poll has allowed a first installation.
    is_empty: AtomicBool,
    /// The directory for the download.
    scratch: PathBuf,
    importer: Importer,
    cancel: CancellationToken,
}

impl InitialArchive {
    /// Runs on the calling thread. A restore blocks, and the node's threads must respond to its peers.
    fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, StartError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime
            .map_err(|error| StartError::System { what: "cannot start a runtime", error })?;
        let outcome = runtime.block_on(self.cancel.run_until_cancelled(work));
        // A DNS lookup cannot be cancelled.
        runtime.shutdown_background();
        outcome.ok_or(StartError::Cancelled)
    }

    fn rebuild(&self) -> MutexGuard<'_, Rebuild> {
        balsa_panics::lock(&self.rebuild)
    }

    fn unusable(&self, why: impl ToString) -> StartError {
        StartError::Backup { path: self.location.clone().into(), source: why.to_string().into() }
    }
}

impl InitialState for InitialArchive {
    fn origin(&self) -> Origin {
        Origin::Backup
    }

    fn fetch(&self) -> Result<Availability, StartError> {
        let log = |line: &str| tracing::warn!(archive = self.location, "{line}");
        let state = self.run(self.rebuild().poll(&self.scratch, &log))?;
        let state = state.map_err(|error| self.unusable(error))?;
        self.is_empty.store(state == RebuildState::FirstInstallation, Ordering::Relaxed);

        match state {
            RebuildState::Waiting(why) => {
                self.run(async { sleep(BACKOFF).await })?;
                Ok(Availability::Pending(why))
            }
            RebuildState::FirstInstallation => {
                log("the archive is empty: this is a first installation");
                Ok(Availability::Ready)
            }
            RebuildState::Restored => Ok(Availability::Ready),
        }
    }

    fn is_absent(&self) -> bool {
        self.is_empty.load(Ordering::Relaxed)
    }

    /// An interrupted rebuild can always be discarded: `fetch` decides what follows.
    fn verify(&self) -> Result<(), StartError> {
        Ok(())
    }

    fn digest(&self, _: &SnapshotMeta) -> Result<u128, StartError> {
        Err(self.unusable(NEEDS_JOIN))
    }

    fn write(
        &self,
        snapshots: &dyn SnapshotStore,
        membership: Membership,
        temporary: &DataDir,
    ) -> Result<SnapshotMeta, StartError> {
        let rebuild = self.rebuild();
        let database = rebuild.database().ok_or_else(|| self.unusable(NEEDS_JOIN))?;
        match self.importer.write(database, snapshots, membership, temporary) {
            Ok((_, covered)) => Ok(covered),
            Err(BackupError::Storage(error)) => Err(error.into()),
            Err(error) => Err(self.unusable(error)),
        }
    }

    fn claim(&self, cluster: u64) -> Result<bool, StartError> {
        for _ in 0..CLAIM_ATTEMPTS {
            match self.run(self.rebuild().claim(cluster))? {
                Ok(true) => return Ok(true),
                Ok(false) => {
                    tracing::warn!("the archive has changed during the rebuild: beginning again");
                    break;
                }
                Err(error) => tracing::warn!(%error, "cannot record the rebuild in the archive"),
            }
            self.run(async { sleep(BACKOFF).await })?;
        }
        Ok(false)
    }
}
