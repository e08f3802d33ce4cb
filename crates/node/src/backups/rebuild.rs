//! Bootstraps a cluster from the latest state in a continuous backup.
//!
//! [`Rebuild`] makes the decisions and restores the data. This module adapts it to the
//! [`InitialState`] trait, which the node's startup calls.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use balsa_backup::{Archive, Rebuild, RebuildConfig, RebuildState, Survivor};
use balsa_kv_statemachine::backup::BackupError;
use balsa_raft_core::{Membership, NodeId, SnapshotMeta};
use balsa_raft_net::Caller;
use balsa_raft_runtime::directory::{DataDir, Origin, member_dir};
use balsa_raft_runtime::environment::BoxFuture;
use balsa_raft_runtime::{Availability, InitialState, StartError};
use balsa_raft_storage::SnapshotStore;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::restore::{ClusterRole, Importer};
use super::supersession::SupersessionCheck;
use crate::builder::{BackupSource, NodeBuilder};

/// The pause between two attempts to use the archive.
const BACKOFF: Duration = Duration::from_millis(500);

/// How many times the node tries to record its rebuild in the archive. If all attempts fail,
/// startup begins again with the check that no other node has data.
const CLAIM_ATTEMPTS: u32 = 5;

const NEEDS_JOIN: &str =
    "a rebuild from an archive requires that the members are configured with addresses to join";

impl NodeBuilder {
    /// Rebuilds the cluster from this archive if all members have lost their data. **Writes that
    /// the archive has not received are lost.**
    ///
    /// The members wait until an operator calls [`Archive::approve_rebuild`]. This setting replaces
    /// [`NodeBuilder::restore_from`], and should stay in place permanently.
    ///
    /// The [bootstrap member](crate::config::ClusterConfig::bootstrap_member) logs the id to
    /// approve once all nodes listed in [`join`](crate::config::ClusterConfig::join) have reported
    /// empty data directories. That member needs write access to the archive, and the
    /// [keys](NodeBuilder::backup_keys) of an encrypted one.
    ///
    /// A member that starts with data uses the archive too. It checks that its cluster has not been
    /// replaced by a rebuild, and withdraws any unused approvals. If the archive is unreachable, the
    /// member starts, keeps asking, and stops if it learns that its cluster was replaced.
    pub fn rebuild_from(mut self, archive: Archive, config: RebuildConfig) -> NodeBuilder {
        self.backup = Some(BackupSource::Archive(archive, config));
        self
    }

    pub(crate) fn initial_archive(
        &self,
        archive: Archive,
        config: RebuildConfig,
    ) -> Result<Arc<dyn InitialState>, StartError> {
        let archive = match self.backup_keys.0.clone() {
            Some(keys) => archive.with_keys(Some(keys)),
            None => archive,
        };
        let data_dir = self.settings.data_dir.path();
        let state = InitialArchive {
            location: archive.location(),
            rebuild: Mutex::new(Rebuild::new(archive.clone(), config)),
            archive,
            data_dir: self.settings.data_dir.clone(),
            open_check: Mutex::new(None),
            has_claimed: AtomicBool::new(false),
            is_empty: AtomicBool::new(false),
            scratch: data_dir.map_or_else(std::env::temp_dir, |root| member_dir(&root)),
            // `Rebuild` has already bumped the revision of the database.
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
    archive: Archive,
    data_dir: DataDir,
    /// The check that the start could not complete, if there is one.
    open_check: Mutex<Option<SupersessionCheck>>,
    /// Whether this node has recorded a rebuild of its own in the archive since it started.
    has_claimed: AtomicBool,
    /// Whether the last poll found that this is a first installation: the archive is empty, and the
    /// configuration allows starting an empty cluster.
    is_empty: AtomicBool,
    /// The directory for the download.
    scratch: PathBuf,
    importer: Importer,
    cancel: CancellationToken,
}

impl InitialArchive {
    /// Runs `work` in its own runtime on the calling thread. A restore blocks, so it must not run
    /// on the node's threads, which respond to peers.
    fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, StartError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime
            .map_err(|error| StartError::System { what: "cannot start a runtime", error })?;
        let outcome = runtime.block_on(self.cancel.run_until_cancelled(work));
        // Do not wait for a DNS lookup, which cannot be cancelled.
        runtime.shutdown_background();
        outcome.ok_or(StartError::Cancelled)
    }

    /// Marks the rebuild that this node has just performed as finished in the archive, and retries
    /// until that succeeds. Returns `false` if another cluster has taken over the archive in the
    /// meantime.
    async fn finish(&self, cluster: u64) -> bool {
        let attempt = async || {
            let is_current = self.archive.finish_rebuild(cluster).await?;
            if !is_current {
                self.archive.supersede(cluster).await?;
            }
            Ok::<_, balsa_backup::Error>(is_current)
        };
        loop {
            match attempt().await {
                Ok(is_current) => return is_current,
                Err(error) => tracing::warn!(%error, "cannot record the rebuild in the archive"),
            }
            sleep(BACKOFF).await;
        }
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

    fn fetch(&self, id: NodeId, callers: &[Caller]) -> Result<Availability, StartError> {
        let log = |line: &str| tracing::warn!(archive = self.location, "{line}");
        let survivors: Vec<_> = callers.iter().filter_map(survivor).collect();
        let state = self.run(self.rebuild().poll(id.0, &survivors, &self.scratch, &log))?;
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
            RebuildState::Restored => {
                let rebuild = self.rebuild();
                let database = rebuild.database().ok_or_else(|| self.unusable(NEEDS_JOIN))?;
                self.importer.check(database).map_err(|why| self.unusable(why))?;
                Ok(Availability::Ready)
            }
        }
    }

    fn is_absent(&self) -> bool {
        self.is_empty.load(Ordering::Relaxed)
    }

    /// Always succeeds, which allows the files of an interrupted rebuild to be discarded. That is
    /// safe because `fetch` checks the archive again.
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
                Ok(true) => {
                    self.has_claimed.store(true, Ordering::Relaxed);
                    return Ok(true);
                }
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

    fn confirm(&self, cluster: u64, is_new: bool) -> Result<(), StartError> {
        let archive = self.archive.clone();
        let data_dir = self.data_dir.clone();
        let check = SupersessionCheck { archive, data_dir, cluster, is_new };
        if self.has_claimed.load(Ordering::Relaxed) {
            return if self.run(self.finish(cluster))? { Ok(()) } else { Err(check.give_up()) };
        }
        *balsa_panics::lock(&self.open_check) = self.run(check.before_start())??;
        Ok(())
    }

    fn finish_confirmation(&self) -> BoxFuture<Result<(), StartError>> {
        match balsa_panics::lock(&self.open_check).take() {
            Some(check) => Box::pin(check.while_running()),
            None => Box::pin(async { Ok(()) }),
        }
    }
}

/// Describes a node that has survived from an old cluster and has contacted this node. Returns
/// `None` if the caller is a read replica that has not opened its state yet.
fn survivor(caller: &Caller) -> Option<Survivor> {
    let cluster = caller.cluster;
    Some(match caller.read_replica.clone() {
        Some((name, progress)) => {
            Survivor::ReadReplica { cluster, name, revision: progress.state_version? }
        }
        None => Survivor::Voter { cluster, member: caller.member.0 },
    })
}
