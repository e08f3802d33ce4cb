//! The gRPC services, and what they share.

mod auth;
mod browse;
mod cluster;
mod kv;
mod lease;
mod list;
mod locks;
mod maintenance;
mod monitor;
mod range_stream;
pub(crate) mod standby;
mod watch;

use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use balsa_http_server::Call;
use balsa_kv_service::server::{Backend, Identity, MeteredResponse};
use balsa_kv_service::{Condition, Consistency, Error, Header};
use balsa_kv_statemachine::{KeyRange, Revision};
use balsa_proto::etcdserverpb::ResponseHeader;
use balsa_raft_core::RoleName;
use balsa_raft_runtime::environment::watch::Receiver;
use balsa_raft_runtime::{ClusterHealth, Leadership};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use crate::config::ServerConfig;
use crate::metrics::{KvMethod, Metrics};
use crate::{convert, status};

pub(crate) use auth::AuthHandler;
pub(crate) use cluster::ClusterHandler;
pub(crate) use kv::KvHandler;
pub(crate) use lease::LeaseHandler;
pub(crate) use locks::LockHandler;
pub(crate) use maintenance::MaintenanceHandler;
pub(crate) use monitor::{MonitorHandler, member_status};
pub(crate) use standby::StandbyHandler;
pub(crate) use watch::WatchHandler;

/// The metadata key with which a client asks to fail fast while there is no leader.
const HAS_LEADER: &str = "hasleader";

/// How many copies of a response exist while it is encoded as protobuf, and as JSON.
const GRPC_COPIES: u64 = 2;
const JSON_COPIES: u64 = 5;

/// What all services share.
pub(crate) struct Context {
    /// Acts for an anonymous caller. A call has its own, [`CallContext::backend`].
    pub backend: Backend,
    /// The maximum number of operations in each branch of a transaction.
    pub txn_ops: u64,
    /// The target size of one streamed message, in bytes.
    pub chunk_bytes: usize,
    /// The maximum size of a message, in bytes.
    pub message_bytes: usize,
    /// See [`ServerConfig::watch_progress_interval`].
    pub watch_progress_interval: Duration,
    /// The metrics of the node.
    pub metrics: Arc<Metrics>,
    leadership: Receiver<Leadership>,
    /// A read replica that is lagging acts as if it had no leader.
    health: Receiver<ClusterHealth>,
    identity: Header,
    /// Cancelled when the server stops.
    stop: CancellationToken,
}

/// The context of one call.
pub(crate) struct CallContext {
    /// Acts as the caller, within the accounts of its connection.
    pub backend: Backend,
    pub call: Arc<Call>,
    shared: Arc<Context>,
}

impl Deref for CallContext {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.shared
    }
}

impl CallContext {
    /// Records the keys of the request, in case it is slow.
    pub(crate) fn describe(&self, keys: &KeyRange) {
        self.call.describe(|summary| summary.set_subject([&keys.key, &keys.range_end]));
    }

    /// Returns a response, whose permit is kept until the response is sent.
    pub(crate) fn hold<T>(&self, metered: MeteredResponse<T>) -> T {
        self.call.hold(metered.memory);
        self.call.describe(|summary| summary.work = metered.took);
        metered.response
    }

    /// Like [`CallContext::hold`], and records how long the request took in the state machine.
    pub(crate) fn executed<T>(&self, execution: KvMethod, metered: MeteredResponse<T>) -> T {
        self.metrics.operations().record(execution, metered.took);
        self.hold(metered)
    }
}

/// Resolves, with the reason, when a long-lived stream must end.
pub(crate) type StreamEnd = Pin<Box<dyn Future<Output = Status> + Send>>;

/// What a learner does with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LearnerPolicy {
    /// Serve the request.
    Serve,
    /// Reject the request.
    Reject,
}

impl LearnerPolicy {
    /// As in etcd, a learner serves only serializable reads.
    fn for_read(is_serializable: bool) -> LearnerPolicy {
        if is_serializable { LearnerPolicy::Serve } else { LearnerPolicy::Reject }
    }
}

fn consistency(is_serializable: bool) -> Consistency {
    if is_serializable { Consistency::Serializable } else { Consistency::Linearizable }
}

impl Context {
    /// The context for the node of this client.
    pub(crate) fn new(
        backend: Backend,
        options: &ServerConfig,
        metrics: Arc<Metrics>,
        stop: CancellationToken,
    ) -> Context {
        Context {
            leadership: backend.cluster().replica().leadership(),
            health: backend.cluster().replica().health(),
            identity: backend.header(),
            backend: backend.with_identity(Identity::default()),
            txn_ops: options.txn_ops,
            chunk_bytes: options.request_bytes,
            message_bytes: options.message_bytes(),
            watch_progress_interval: options.watch_progress_interval,
            metrics,
            stop,
        }
    }

    /// Rejects a request that a learner does not serve, or that requires a leader while there is
    /// none.
    pub(crate) fn admit<T>(
        self: &Arc<Context>,
        request: &Request<T>,
        on_learner: LearnerPolicy,
    ) -> Result<CallContext, Status> {
        let leadership = *self.leadership.borrow();
        if leadership.role == RoleName::Learner && on_learner == LearnerPolicy::Reject {
            return Err(status::learner());
        }
        let is_lagging = || self.health.borrow().diagnosis.condition == Condition::Lagging;
        let lacks_leader = || leadership.leader.is_none() || is_lagging();
        if requires_leader(request.metadata()) && lacks_leader() {
            return Err(status::no_leader());
        }
        let call = Arc::clone(Call::from_extensions(request.extensions()));
        let caller = request.extensions().get().unwrap_or(&self.backend);
        let copies = if call.is_json() { JSON_COPIES } else { GRPC_COPIES };
        let backend = caller.with_accounts(Arc::clone(&call.connection.accounts), copies);
        Ok(CallContext { backend, call, shared: Arc::clone(self) })
    }

    /// Waits until a long-lived stream must end, and returns the status for its client. That
    /// happens when the server stops or waits for a repair, or when the client requires a leader
    /// and there has been none for three election timeouts. The status is always an error: some
    /// clients do not reconnect after a clean end.
    pub(crate) fn end_of_stream(&self, metadata: &MetadataMap) -> StreamEnd {
        let stop = self.stop.clone();
        let leadership = self.leadership.clone();
        let mut health = self.health.clone();
        let timeout = requires_leader(metadata).then_some(3 * self.backend.election_timeout());
        let verdict = move |health: &ClusterHealth| match health.diagnosis.condition {
            Condition::OutOfService => Some(status::stopped()),
            Condition::Lagging if timeout.is_some() => Some(status::no_leader()),
            _ => None,
        };
        Box::pin(async move {
            let must_move = async {
                let health = health.wait_for(|health| verdict(health).is_some()).await;
                verdict(&*health.ok()?)
            };
            tokio::select! {
                () = stop.cancelled() => status::stopped(),
                Some(status) = must_move => status,
                () = leader_missing(leadership, timeout) => status::no_leader(),
            }
        })
    }

    /// The header of a response at a revision.
    pub(crate) fn header(&self, revision: Revision) -> ResponseHeader {
        let term = self.leadership.borrow().term;
        convert::header(Header { term, ..self.identity }, revision)
    }

    /// The gRPC status for a failed write. Also counts a failed proposal, unless the write was
    /// executed or was certainly never proposed.
    pub(crate) fn write_error(&self, error: Error) -> Status {
        match error {
            Error::Request(_)
            | Error::TooLarge
            | Error::TooManyRequests
            | Error::ReadTooLarge { .. }
            | Error::ResponseTooLarge { .. } => {}
            _ => self.metrics.count_failed_proposal(),
        }
        status::from_error(error)
    }
}

/// Waits until there has been no leader for `timeout`, or forever if that is `None`.
async fn leader_missing(mut leadership: Receiver<Leadership>, timeout: Option<Duration>) {
    let Some(timeout) = timeout else { return std::future::pending().await };
    // An error means that the node has stopped. The services detect that themselves.
    while leadership.wait_for(|now| now.leader.is_none()).await.is_ok() {
        let back = leadership.wait_for(|now| now.leader.is_some());
        if tokio::time::timeout(timeout, back).await.is_err() {
            return;
        }
    }
    std::future::pending().await
}

fn requires_leader(metadata: &MetadataMap) -> bool {
    metadata.get(HAS_LEADER).is_some_and(|value| value == "true")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_value_true_requires_a_leader() {
        let mut metadata = MetadataMap::new();
        assert!(!requires_leader(&metadata));
        metadata.insert(HAS_LEADER, "false".parse().expect("a metadata value"));
        assert!(!requires_leader(&metadata));
        metadata.insert(HAS_LEADER, "true".parse().expect("a metadata value"));
        assert!(requires_leader(&metadata));
    }
}
