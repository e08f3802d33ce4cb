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
use crate::{convert, slow, status};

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

/// How many copies of a response are in memory while it is encoded as protobuf. A call reserves
/// memory for all of them. [`JSON_COPIES`] is the corresponding number for JSON.
const GRPC_COPIES: u64 = 2;
const JSON_COPIES: u64 = 5;

/// What all services share.
pub(crate) struct Context {
    /// A backend with the identity of an anonymous caller. Each call has its own backend with the
    /// caller's identity, in [`CallContext::backend`].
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
    /// The member's health, which says whether it is a lagging read replica. A lagging replica
    /// handles requests as if the cluster had no leader.
    health: Receiver<ClusterHealth>,
    identity: Header,
    /// Cancelled when the server stops.
    stop: CancellationToken,
}

/// The context of one call.
pub(crate) struct CallContext {
    /// A backend that has the caller's identity, and charges memory to the caller's connection.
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

impl Drop for CallContext {
    fn drop(&mut self) {
        slow::record_waits(&self.call, self.backend.waits());
    }
}

impl CallContext {
    /// Records the keys of the request, so that they can be logged if the request is slow.
    pub(crate) fn describe(&self, keys: &KeyRange) {
        self.call.describe(|summary| summary.set_subject([&keys.key, &keys.range_end]));
    }

    /// Unwraps a response, and keeps its memory permit until the response has been sent.
    pub(crate) fn hold<T>(&self, metered: MeteredResponse<T>) -> T {
        self.call.hold(metered.memory);
        self.call.describe(|summary| summary.work = metered.took);
        metered.response
    }

    /// Like [`CallContext::hold`], but also records the request's execution time in the metrics.
    pub(crate) fn executed<T>(&self, execution: KvMethod, metered: MeteredResponse<T>) -> T {
        self.metrics.operations().record(execution, metered.took);
        self.hold(metered)
    }
}

/// A future that resolves when a long-lived stream must end. Its output is the status to send to
/// the client.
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
    /// Creates the context for the backend's node.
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

    /// Returns the context for a call, or rejects the call.
    ///
    /// A call is rejected in two cases: this member is a learner and learners do not serve the
    /// call, or the client requires a leader and the cluster has no leader.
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
        let backend = caller.with_accounts(Arc::clone(call.accounts()), copies);
        Ok(CallContext { backend, call, shared: Arc::clone(self) })
    }

    /// Returns a future that resolves when a long-lived stream must end, with the status to send to
    /// the client.
    ///
    /// All streams end when the server stops, or when the member is damaged and waits to be
    /// repaired. If the client requires a leader, its stream also ends after three election
    /// timeouts without a leader, or when this member becomes a lagging read replica.
    ///
    /// The status is always an error, because some clients do not reconnect after a stream ends
    /// cleanly.
    pub(crate) fn end_of_stream(&self, metadata: &MetadataMap) -> StreamEnd {
        let stop = self.stop.clone();
        let leaderless = self.backend.wait_until_leaderless();
        let mut health = self.health.clone();
        let requires_leader = requires_leader(metadata);
        let verdict = move |health: &ClusterHealth| match health.diagnosis.condition {
            Condition::OutOfService => Some(status::stopped()),
            Condition::Lagging if requires_leader => Some(status::no_leader()),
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
                () = leaderless, if requires_leader => status::no_leader(),
            }
        })
    }

    /// Builds a response header with the given revision.
    pub(crate) fn header(&self, revision: Revision) -> ResponseHeader {
        let term = self.leadership.borrow().term;
        convert::header(Header { term, ..self.identity }, revision)
    }

    /// Converts the error of a write to a gRPC status, and counts a failed proposal.
    ///
    /// The failure is not counted if the error comes from executing the write in the state machine.
    /// It is also not counted if the write was too large, or the server was overloaded.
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
