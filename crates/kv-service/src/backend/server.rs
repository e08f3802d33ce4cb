//! The methods through which a server inspects its node, and exchanges status with the servers of
//! other members.

use std::collections::BTreeMap;
use std::time::Duration;

use balsa_kv_statemachine::FinishedCompaction;
use balsa_raft_core::NodeId;
use balsa_raft_net::{Page, PeerError};
use bytes::Bytes;

use super::{Backend, ClientLimits};
use crate::memory::MemoryLimit;

/// A server's handler for status, timeline and HTTP requests on the peer port. The server chooses
/// how the messages are encoded. The methods must not block.
pub trait PeerHandler: Send + Sync {
    /// The status of this node, for another member's [`Backend::fetch_status`].
    fn status(&self, backend: &Backend) -> Bytes;

    /// Replies to another member's [`Backend::report_timeline`].
    ///
    /// # Errors
    ///
    /// If the report cannot be decoded.
    fn receive_timeline(&self, report: Bytes) -> Result<Bytes, PeerError>;

    /// The HTTP page at a path, if there is one.
    fn page(&self, backend: &Backend, path: &str) -> Option<Page>;
}

/// The node, its peers and its limits.
impl Backend {
    /// The node's memory limit, which determines the sizes of its [pools](Backend::pools).
    pub fn memory_limit(&self) -> MemoryLimit {
        self.inner.memory_limit
    }

    /// The timeout and the size limits of requests.
    pub fn limits(&self) -> &ClientLimits {
        &self.inner.limits
    }

    /// Waits until the node has ended, for any reason.
    pub async fn wait_until_ended(&self) {
        self.inner.replica.wait_until_ended().await;
    }

    /// See [`KvReader::observe_compactions`](balsa_kv_statemachine::KvReader::observe_compactions).
    pub fn observe_compactions(&self, observer: impl Fn(FinishedCompaction) + Send + 'static) {
        self.inner.reader.observe_compactions(observer);
    }

    /// The other members, and whether this node has a connection to each.
    pub fn peer_connections(&self) -> BTreeMap<NodeId, bool> {
        let members = self.inner.replica.status().membership.members.into_keys();
        let others = members.filter(|id| *id != self.inner.replica.member);
        others.map(|id| (id, self.inner.replica.handshake(id).is_some())).collect()
    }

    /// Registers the server's handler for requests that arrive on the peer port. Only the first
    /// registration takes effect.
    pub fn serve_peers(&self, handler: impl PeerHandler + 'static) {
        self.inner.peer_handler.get_or_init(|| Box::new(handler));
    }

    /// Fetches another member's status, as encoded by its [`PeerHandler`].
    ///
    /// # Errors
    ///
    /// If there is no connection to the member, or no response within the timeout.
    pub async fn fetch_status(
        &self,
        member: NodeId,
        timeout: Duration,
    ) -> Result<Bytes, PeerError> {
        self.inner.peers().fetch_status(member, timeout).await
    }

    /// Sends another member a report of this member's recent load and events, and returns the
    /// reply. The server chooses the encoding of both.
    ///
    /// # Errors
    ///
    /// Fails if there is no connection to the member, if the member has not registered a
    /// [handler](Backend::serve_peers), or if the call times out.
    pub async fn report_timeline(
        &self,
        member: NodeId,
        report: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, PeerError> {
        self.inner.peers().report_timeline(member, report, timeout).await
    }
}
