//! What a server needs beyond the calls of a [`Client`].
//!
//! Calls that only a server makes, such as those for tokens and lists, are in their features' files.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use balsa_budget::{Accounts, Pools};
use balsa_kv_statemachine::auth::{Caller, RequiredPermission};
use balsa_kv_statemachine::{
    DeleteRangeRequest, DeleteRangeResponse, FinishedCompaction, KeyRange, KeyValue, KvView,
    LeaseId, PutRequest, PutResponse, RangeRequest, RangeResponse, Revision, TxnRequest,
    TxnResponse,
};
use balsa_raft_core::NodeId;
use balsa_raft_net::{Page, PeerError};
use bytes::Bytes;

use super::{
    Client, ClientLimits, Consistency, Identity, LockKey, MeteredResponse, NodeWatchStream,
    RenewalBatch,
};
use crate::error::Error;
use crate::memory::MemoryLimit;

/// A [`Client`] in the hands of a server, which acts for remote callers. It dereferences to that
/// client.
///
/// A server gives each call its caller's [identity](Backend::with_identity) and its connection's
/// [accounts](Backend::with_accounts) for memory and threads. The methods named `serve_…` also
/// return the permit for their response, which the server keeps until the response is sent.
#[derive(Clone, Debug)]
pub struct Backend {
    pub(super) client: Client,
}

impl From<Client> for Backend {
    fn from(client: Client) -> Backend {
        Backend { client }
    }
}

impl Deref for Backend {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

/// The node, its peers and its limits.
impl Backend {
    /// The limit from which the [pools](Backend::pools) are sized.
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
        others.map(|id| (id, self.inner.replica.welcome(id).is_some())).collect()
    }

    /// Sets how this node encodes its status for other members. Only the first call has an effect.
    pub fn report_status(&self, encode: impl Fn(&Backend) -> Bytes + Send + Sync + 'static) {
        // An error means that it is set already.
        let _ = self.inner.encode_status.set(Box::new(encode));
    }

    /// Sets the function that returns the page at a path of the peer port. It must not block. Only
    /// the first call has an effect.
    pub fn serve_peer_pages(&self, pages: fn(&Backend, &str) -> Option<Page>) {
        // An error means that it is set already.
        let _ = self.inner.peer_pages.set(pages);
    }

    /// Fetches another member's status, as encoded by its [`Backend::report_status`].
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

    /// Sets the function that replies to other members' [reports](Backend::report_timeline). It must
    /// not block. Only the first call has an effect.
    pub fn serve_timeline(
        &self,
        receive: impl Fn(Bytes) -> Result<Bytes, PeerError> + Send + Sync + 'static,
    ) {
        // An error means that it is set already.
        let _ = self.inner.receive_timeline.set(Box::new(receive));
    }

    /// Tells another member what this one has done recently, and returns the reply. The server
    /// chooses the encoding of both.
    ///
    /// # Errors
    ///
    /// If there is no connection to the member, it has no [server](Backend::serve_timeline), or
    /// there is no reply within the timeout.
    pub async fn report_timeline(
        &self,
        member: NodeId,
        report: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, PeerError> {
        self.inner.peers().report_timeline(member, report, timeout).await
    }
}

/// The calls that a [`Client`] is built on.
impl Backend {
    /// A client of the same node with another identity.
    pub fn with_identity(&self, identity: Identity) -> Backend {
        Backend::from(self.client.with_identity(identity))
    }

    /// Authorizes a request that is not served from a view.
    ///
    /// # Errors
    ///
    /// Those of [`Backend::check`].
    pub async fn authorize(&self, needs: &[RequiredPermission], detail: &str) -> Result<(), Error> {
        self.client.authorize(needs, detail).await
    }

    /// Checks a request against the latest state. Before rejecting it, this node catches up: the
    /// permission may just have been granted through another member.
    ///
    /// # Errors
    ///
    /// An `AuthError` if the request is denied, or the errors of [`Backend::catch_up`].
    pub async fn check(&self, needs: &[RequiredPermission]) -> Result<(), Error> {
        self.client.check(needs).await
    }

    /// Waits until this node has applied everything committed, for a request that would otherwise
    /// be rejected. Returns immediately if there is no leader, so that operators can still inspect
    /// a broken cluster, or if too many requests are already waiting.
    ///
    /// # Errors
    ///
    /// Those of [`Client::ready`].
    pub async fn catch_up(&self) -> Result<(), Error> {
        self.client.catch_up().await
    }

    /// Like [`Client::leases`], for a server.
    ///
    /// # Errors
    ///
    /// Those of [`Client::leases`].
    pub async fn serve_leases(&self) -> Result<MeteredResponse<Vec<LeaseId>>, Error> {
        self.client.serve_leases().await
    }

    /// Like [`Client::lease_keys`], for a server. This reads the local state, which may be stale.
    ///
    /// # Errors
    ///
    /// Those of [`Client::lease_keys`].
    pub async fn serve_lease_keys(
        &self,
        lease: LeaseId,
    ) -> Result<MeteredResponse<Option<Vec<Bytes>>>, Error> {
        self.client.serve_lease_keys(lease).await
    }

    /// The election timeout of the node.
    pub fn election_timeout(&self) -> Duration {
        self.client.election_timeout()
    }

    /// Writes a new value, if the key was not deleted since it was created. Returns the revision.
    ///
    /// # Errors
    ///
    /// [`Error::NotElected`] if it was deleted, and the errors of [`Client::put_with`].
    pub async fn set_value(
        &self,
        lock_key: &LockKey,
        lease: LeaseId,
        value: Bytes,
    ) -> Result<Revision, Error> {
        self.client.set_value(lock_key, lease, value).await
    }

    /// The store's revision, and the elected key among `keys` if there is one.
    ///
    /// # Errors
    ///
    /// Those of [`Client::range`].
    pub async fn elected(
        &self,
        keys: &KeyRange,
    ) -> Result<MeteredResponse<(Revision, Option<KeyValue>)>, Error> {
        self.client.elected(keys).await
    }

    /// The same client with other accounts. `copies` is the number of copies of a response that
    /// exist while the caller sends it.
    pub fn with_accounts(&self, accounts: Arc<Accounts>, copies: u64) -> Backend {
        Backend::from(self.client.with_accounts(accounts, copies))
    }

    /// The resources that the clients of this node share.
    pub fn pools(&self) -> &Pools {
        self.client.pools()
    }

    /// Like [`Client::put_with`], for a server.
    ///
    /// # Errors
    ///
    /// Those of [`Client::put_with`].
    pub fn serve_put(
        &self,
        request: PutRequest,
    ) -> impl Future<Output = Result<MeteredResponse<PutResponse>, Error>> {
        self.client.serve_put(request)
    }

    /// Like [`Client::delete_range`], for a server.
    ///
    /// # Errors
    ///
    /// Those of [`Client::delete_range`].
    pub fn serve_delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> impl Future<Output = Result<MeteredResponse<DeleteRangeResponse>, Error>> {
        self.client.serve_delete_range(request)
    }

    /// Like [`Client::txn`], for a server.
    ///
    /// # Errors
    ///
    /// Those of [`Client::txn`].
    pub fn serve_txn(
        &self,
        request: TxnRequest,
        consistency: Consistency,
    ) -> impl Future<Output = Result<MeteredResponse<TxnResponse>, Error>> {
        self.client.serve_txn(request, consistency)
    }

    /// Hashes a new password.
    ///
    /// # Errors
    ///
    /// `AuthError::PasswordTooLong` above 72 bytes, or [`Error::Stopped`].
    pub async fn hash_password(&self, password: &str) -> Result<Bytes, Error> {
        self.client.hash_password(password).await
    }

    /// Verifies the password of a login from an address, and returns the caller. Each check that
    /// fails is logged.
    ///
    /// # Errors
    ///
    /// An `AuthError` if the login fails, [`Error::TooManyRequests`] if it is throttled, and the
    /// errors of [`Client::ready`].
    pub async fn check_password(
        &self,
        name: &str,
        password: &str,
        from: Option<SocketAddr>,
    ) -> Result<Caller, Error> {
        self.client.check_password(name, password, from).await
    }

    /// Like [`Client::range`], for a server.
    ///
    /// # Errors
    ///
    /// Those of [`Client::range`].
    pub fn serve_range(
        &self,
        request: RangeRequest,
        consistency: Consistency,
    ) -> impl Future<Output = Result<MeteredResponse<RangeResponse>, Error>> {
        self.client.serve_range(request, consistency)
    }

    /// Reads the latest state on a thread for long reads.
    ///
    /// # Errors
    ///
    /// The error of `read`, or [`Error::Stopped`].
    pub async fn read_latest<T: Send + 'static>(
        &self,
        read: impl FnOnce(&KvView) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.client.read_latest(read).await
    }

    /// Starts a series of renewals.
    pub fn renewals(&self) -> RenewalBatch {
        self.client.renewals()
    }

    /// A stream without watchers.
    pub fn watch_stream(&self) -> NodeWatchStream {
        self.client.watch_stream()
    }
}
