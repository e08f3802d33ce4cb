//! The calls that differ between a node in this process and a cluster over the network.
//!
//! Everything else in this crate, such as leases, locks and pagination, is written once on top of
//! [`Store`]. This module is not part of the API: only Balsa's own crates implement its traits.

use std::fmt::Debug;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use balsa_kv_types::{
    Alarm, AuthChange, CompactResponse, Consistency, DeleteRangeRequest, DeleteRangeResponse,
    Error, Event, GrantLeaseRequest, GrantLeaseResponse, HashKv, LeaseId, LeaseTime, Permission,
    PutRequest, PutResponse, RangeRequest, RangeResponse, Revision, TxnRequest, TxnResponse,
    WatchRequest,
};
use balsa_raft_core::{MemberStatus, NodeId};
use bytes::Bytes;
pub use futures_util::future::BoxFuture;
pub use futures_util::stream::BoxStream;
use tokio::time::Instant;

use crate::grpc::{CallError, RetryPolicy};
pub use crate::locks::queue;
use crate::maintenance::Status;

/// How long a watch with [`WatchRequest::progress_notify`] is idle before it reports its progress.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The store behind a [`Client`](crate::Client). Each method without a description of its own is
/// that of the client with the same name.
#[async_trait]
#[expect(missing_docs, reason = "the client's methods have the descriptions")]
pub trait Store: Admin {
    async fn range(
        &self,
        request: RangeRequest,
        consistency: Consistency,
    ) -> Result<RangeResponse, Error>;
    async fn put(&self, request: PutRequest) -> Result<PutResponse, Error>;
    async fn delete_range(&self, request: DeleteRangeRequest)
    -> Result<DeleteRangeResponse, Error>;
    async fn txn(
        &self,
        request: TxnRequest,
        consistency: Consistency,
    ) -> Result<TxnResponse, Error>;
    async fn compact(
        &self,
        revision: Revision,
        is_physical: bool,
    ) -> Result<CompactResponse, Error>;
    async fn read_barrier(&self) -> Result<(), Error>;
    async fn wait_until_ready(&self) -> Result<(), Error>;
    fn watch(&self, request: WatchRequest) -> Result<Box<dyn Changes>, Error>;

    async fn grant_lease(&self, request: GrantLeaseRequest) -> Result<GrantLeaseResponse, Error>;
    async fn revoke_lease(&self, lease: LeaseId) -> Result<Revision, Error>;
    /// Renews a lease. If a member does not respond within `patience`, another one is tried too.
    async fn renew_lease(
        &self,
        lease: LeaseId,
        patience: Duration,
    ) -> Result<Option<Duration>, Error>;
    async fn lease_time(&self, lease: LeaseId) -> Result<Option<LeaseTime>, Error>;
    async fn lease_keys(&self, lease: LeaseId) -> Result<Option<Vec<Bytes>>, Error>;
    async fn leases(&self) -> Result<Vec<LeaseId>, Error>;
    /// Waits until a lease seems to have ended. Only a renewal can tell for certain. This never
    /// returns at once, so it can be called in a loop.
    async fn wait_until_lease_is_missing(&self, lease: LeaseId);

    /// The name of the node, if it is in this process.
    fn member(&self) -> Option<&str>;
    /// The time on the clock of the tasks that [`Store::spawn`] runs.
    fn now(&self) -> Instant;
    /// Runs a task in the background. The task is dropped when the store stops.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Runs a task that releases a lease. A graceful stop waits for it.
    fn spawn_release(&self, task: BoxFuture<'static, ()>);
    /// Whether the store has stopped for good. This is never true of a remote cluster.
    fn has_stopped(&self) -> bool;
}

/// The administration of a [`Store`].
#[async_trait]
#[expect(missing_docs, reason = "the client's methods have the descriptions")]
pub trait Admin: Debug + Send + Sync {
    async fn login(&self, user: &str, password: &str) -> Result<Arc<dyn Store>, Error>;
    async fn add_user(&self, user: &str, password: Option<&str>) -> Result<(), Error>;
    async fn change_password(&self, user: &str, password: &str) -> Result<(), Error>;
    async fn change_auth(&self, change: AuthChange) -> Result<(), Error>;
    async fn is_auth_enabled(&self) -> Result<bool, Error>;
    async fn users(&self) -> Result<Vec<String>, Error>;
    async fn roles(&self) -> Result<Vec<String>, Error>;
    async fn roles_of(&self, user: &str) -> Result<Vec<String>, Error>;
    async fn permissions_of(&self, role: &str) -> Result<Vec<Permission>, Error>;

    async fn members(&self, consistency: Consistency) -> Result<Vec<MemberStatus>, Error>;
    async fn member_add(
        &self,
        peer_urls: Vec<String>,
        is_learner: bool,
    ) -> Result<(MemberStatus, Vec<MemberStatus>), Error>;
    async fn member_remove(&self, id: NodeId) -> Result<Vec<MemberStatus>, Error>;
    async fn member_promote(&self, id: NodeId) -> Result<Vec<MemberStatus>, Error>;
    async fn member_update(
        &self,
        id: NodeId,
        peer_urls: Vec<String>,
    ) -> Result<Vec<MemberStatus>, Error>;
    async fn transfer_leadership(&self, to: NodeId) -> Result<(), Error>;

    async fn member_status(&self) -> Result<Status, Error>;
    async fn alarms(&self, consistency: Consistency) -> Result<Vec<Alarm>, Error>;
    async fn raise_alarm(&self, alarm: Alarm) -> Result<(), Error>;
    async fn clear_alarm(&self, alarm: Alarm) -> Result<bool, Error>;
    async fn defragment(&self) -> Result<(), Error>;
    async fn hash_kv(&self, revision: Revision) -> Result<HashKv, Error>;
    async fn backup(&self) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error>;
}

/// The source of a [`Watch`](crate::kv::Watch).
pub trait Changes: Debug + Send + Sync {
    /// The next change. This is not called again after an error.
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<Change, Error>>;

    /// Says that all events so far have been handed to the program.
    fn release_memory(&mut self) {}

    /// See [`Watch::request_progress`](crate::kv::Watch::request_progress).
    fn request_progress(&mut self);

    /// See [`Watch::require_leader`](crate::kv::Watch::require_leader).
    fn require_leader(&mut self);
}

/// What [`Changes`] yields.
#[derive(Debug)]
pub enum Change {
    /// The events of one or more whole revisions, in order.
    Events(Vec<Event>),
    /// All changes up to this revision have been yielded.
    Progress(Revision),
}

/// Whether a call that failed with this error may succeed if it is simply repeated, provided that
/// the store [has not stopped](Store::has_stopped).
pub(crate) fn is_transient(error: &Error) -> bool {
    match error {
        Error::NoLeader
        | Error::LeaderChanged
        | Error::TimedOut
        | Error::TooManyRequests
        | Error::Stopped
        | Error::Unreachable(_)
        | Error::ConnectionLost(_) => true,
        Error::Remote(cause) => cause
            .downcast_ref::<CallError>()
            .is_some_and(|cause| cause.retry_policy() != RetryPolicy::Never),
        _ => false,
    }
}

/// How many times [`repeat_if_interrupted`] makes a call.
const ATTEMPTS: usize = 3;

/// Makes a write that is safe to repeat, and repeats it if a failing member has interrupted it.
pub(crate) async fn repeat_if_interrupted<'a, T>(
    store: &dyn Store,
    write: impl Fn() -> BoxFuture<'a, Result<T, Error>>,
) -> Result<T, Error> {
    for _ in 1..ATTEMPTS {
        match write().await {
            Err(Error::ConnectionLost(_) | Error::LeaderChanged | Error::Stopped)
                if !store.has_stopped() => {}
            outcome => return outcome,
        }
    }
    write().await
}
