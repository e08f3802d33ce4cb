//! Asks the archive whether another cluster has replaced this member's cluster.
//!
//! A cluster must be able to start while its archive is down, so a start waits only briefly for the
//! response. Without one, the check stays open: the member runs, keeps asking, and stops if it
//! learns that its cluster was replaced.
//!
//! The member records that response in the file `superseded`. Otherwise a supervisor's restarts
//! would bring the old cluster back during each outage of the archive.

use std::time::Duration;

use balsa_backup::{Archive, Error};
use balsa_raft_runtime::{DataDir, StartError};
use balsa_raft_storage::StorageError;
use tokio::time::{Instant, sleep, timeout_at};

/// A metadata file with the id of the member's cluster, which the archive has reported as replaced.
const SUPERSEDED: &str = "superseded";

/// How long a start waits for the archive.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two attempts of a running member.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a running member logs that the check is still open.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The check of a member that starts with data.
pub(crate) struct SupersessionCheck {
    pub archive: Archive,
    pub data_dir: DataDir,
    pub cluster: u64,
    /// Whether the cluster may not have run since its rebuild.
    pub is_new: bool,
}

impl SupersessionCheck {
    /// Makes the check as far as the archive allows. Returns the check if it is still open. The call
    /// blocks on the data directory.
    pub(crate) async fn before_start(self) -> Result<Option<SupersessionCheck>, StartError> {
        let deadline = Instant::now() + START_TIMEOUT;
        match until(deadline, self.archive.may_be_superseded(self.cluster)).await {
            Ok(false) => {}
            // The cluster was replaced once. It does not run unless the archive says that it is back.
            Ok(true) => match self.archive.current_cluster().await {
                Ok(current) if current == self.cluster => {}
                Ok(_) => return Err(self.give_up()),
                Err(error) => {
                    let path = self.archive.location().into();
                    return Err(StartError::Backup { path, source: error.into() });
                }
            },
            Err(_) if self.has_given_up()? => return Err(self.error()),
            Err(error) => {
                tracing::warn!(
                    error,
                    "starting without checking the archive for a rebuild; this member keeps asking"
                );
                return Ok(Some(self));
            }
        }
        forget(&self.data_dir)?;

        if let Err(error) = until(deadline, self.spend_approvals()).await {
            tracing::warn!(error, "cannot withdraw the approvals of rebuilds from the archive yet");
            return Ok(Some(self));
        }
        Ok(None)
    }

    /// Repeats the check until the archive responds.
    ///
    /// An attempt is never timed out. A slow archive must get through, and each abandoned
    /// attempt on a hanging file system would keep a thread.
    pub(crate) async fn while_running(self) -> Result<(), StartError> {
        let mut logged_at = Instant::now();
        loop {
            sleep(RETRY_INTERVAL).await;
            match self.confirm_is_current().await {
                Ok(true) => {
                    tracing::info!("the archive has responded: this cluster was not replaced");
                    return Ok(());
                }
                Ok(false) => {
                    let error = self.error();
                    return Err(tokio::task::spawn_blocking(move || self.give_up())
                        .await
                        .unwrap_or(error));
                }
                Err(error) if logged_at.elapsed() >= LOG_INTERVAL => {
                    tracing::warn!(%error, "still cannot check the archive for a rebuild");
                    logged_at = Instant::now();
                }
                Err(_) => {}
            }
        }
    }

    /// Returns whether the cluster may go on, and spends the approvals if so.
    async fn confirm_is_current(&self) -> Result<bool, Error> {
        if self.archive.may_be_superseded(self.cluster).await?
            && self.archive.current_cluster().await? != self.cluster
        {
            return Ok(false);
        }
        self.spend_approvals().await.map(|()| true)
    }

    async fn spend_approvals(&self) -> Result<(), Error> {
        // The node may have crashed after a rebuild, before it marked the rebuild as finished.
        if self.is_new {
            self.archive.finish_rebuild(self.cluster).await?;
        }
        self.archive.withdraw_approvals().await
    }

    /// Records that the cluster was replaced, and returns the error with which the member stops.
    pub(crate) fn give_up(&self) -> StartError {
        if let Err(error) = self.data_dir.write_metadata(SUPERSEDED, &self.cluster) {
            tracing::warn!(%error, "cannot record that this member's cluster was replaced");
        }
        self.error()
    }

    fn has_given_up(&self) -> Result<bool, StorageError> {
        match self.data_dir.read_metadata(SUPERSEDED) {
            // The member writes the file for no other reason.
            Err(error) if error.is_damage() => Ok(true),
            recorded => Ok(recorded? == Some(self.cluster)),
        }
    }

    fn error(&self) -> StartError {
        StartError::Superseded(self.archive.explain_superseded(self.cluster))
    }
}

/// Forgets that the member's cluster was replaced. An operator goes back to that cluster by starting
/// its members without the archive.
pub(crate) fn forget(data_dir: &DataDir) -> Result<(), StorageError> {
    data_dir.remove_metadata(SUPERSEDED)
}

async fn until<T>(
    deadline: Instant,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, String> {
    match timeout_at(deadline, call).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no response within {START_TIMEOUT:?}")),
    }
}
