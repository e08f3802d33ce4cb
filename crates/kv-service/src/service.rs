//! The settings of the key-value store, and a running store.

use std::fmt;

use balsa_kv_statemachine::Reply;
use balsa_kv_statemachine::background::AutoCompaction;
use balsa_raft_runtime::{NodeError, Replica};

use crate::backend::{AuthConfig, Backend, Client, ClientLimits, RootPassword};
use crate::background::corruption::CorruptionChecks;
use crate::memory::MemoryLimit;
use crate::space::quota::Quota;

/// The settings of the key-value store.
#[derive(Clone, Debug, Default)]
pub struct KvConfig {
    /// The URLs at which clients reach this node, for the list of members.
    pub client_urls: Vec<String>,
    /// The limits of requests.
    pub limits: ClientLimits,
    /// The maximum size of the state.
    pub quota: Quota,
    /// How much history is kept; `None` for all of it.
    pub auto_compaction: Option<AutoCompaction>,
    /// Passwords and tokens.
    pub auth: AuthConfig,
    /// The initial password of the user `root`. If that user does not exist, the node creates it
    /// and enables authentication.
    pub root_password: Option<RootPassword>,
    /// When the members compare their data.
    pub corruption_checks: CorruptionChecks,
    /// How much memory the process may use.
    pub memory_limit: MemoryLimit,
    /// How much to add to the revision if this start forces a new cluster; 0 for no bump.
    pub revision_bump: u64,
}

/// A running key-value store with its background jobs. Dropping it ends it immediately, as in a
/// crash.
pub struct KvService {
    pub(crate) backend: Backend,
    pub(crate) node: Replica<Reply>,
}

impl fmt::Debug for KvService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KvService").field("backend", &self.backend).finish_non_exhaustive()
    }
}

impl KvService {
    /// A client that may do everything, even while authentication is enabled.
    pub fn client(&self) -> Client {
        self.backend.client()
    }

    /// Waits until the node has ended, for any reason.
    ///
    /// # Errors
    ///
    /// A [`NodeError`] if the node has ended without being stopped, or cannot make its state
    /// durable.
    pub async fn wait(&self) -> Result<(), NodeError> {
        self.node.wait().await
    }

    /// Ends all watches and guards, and completes the releases of the guards that were dropped.
    /// Then stops as [`Replica::stop`] does, and waits for the threads.
    ///
    /// # Errors
    ///
    /// Those of [`Self::wait`].
    pub async fn stop(self) -> Result<(), NodeError> {
        self.backend.inner.stopping.cancel();
        self.backend.finish_releases().await;
        let outcome = self.node.stop().await;
        self.close().await;
        outcome
    }

    /// Like [`KvService::stop`], but without a leader transfer.
    ///
    /// # Errors
    ///
    /// Those of [`Self::wait`].
    pub async fn stop_without_transfer(self) -> Result<(), NodeError> {
        self.backend.inner.stopping.cancel();
        self.backend.finish_releases().await;
        let outcome = self.node.stop_without_transfer().await;
        self.close().await;
        outcome
    }

    async fn close(self) {
        let KvService { backend, node } = self;
        drop(backend);
        node.close().await;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::start::{StartUntil, StateInMemory};

    /// Starts a cluster of one node, with its state in memory.
    pub(crate) async fn single_node() -> (KvService, TempDir) {
        let directory = tempfile::tempdir().expect("create a temp dir");
        // A busy machine must neither make the leader step down nor make a request time out.
        let timeout = std::time::Duration::from_secs(50);
        let mut settings = balsa_raft_runtime::Settings::new(directory.path());
        settings.raft.election_timeout = timeout;
        settings.request_timeout = timeout;

        let limits = ClientLimits { timeout, ..ClientLimits::default() };
        let config = KvConfig { limits, ..KvConfig::default() };
        let service =
            KvService::start(settings, StateInMemory, config, StartUntil::Listening).await;
        (service.expect("start the service"), directory)
    }
}
