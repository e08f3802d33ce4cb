//! The gRPC services, and what they share.

mod auth;
mod cluster;
mod kv;
mod lease;
mod locks;
mod maintenance;
mod monitor;
mod range_stream;
mod watch;

use std::borrow::Cow;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use kv_service::server::{Identity, ReadSize};
use kv_service::{Client, Error, Header};
use prost::Message;
use proto::etcdserverpb::ResponseHeader;
use raft_core::RoleName;
use raft_replica::Leadership;
use tokio::sync::watch::Receiver;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::limits::{Overloaded, RequestLimits, UnreadBytes, UnreadResponse};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::{convert, status};

pub use auth::AuthService;
pub use cluster::ClusterService;
pub use kv::KvService;
pub use lease::LeaseService;
pub use locks::LockService;
pub use maintenance::MaintenanceService;
pub use monitor::MonitorService;
pub use watch::WatchService;

/// The metadata key with which a client asks to fail fast while there is no leader.
const HAS_LEADER: &str = "hasleader";

/// How many large reads run concurrently. More would only wait for the reader threads.
///
/// A linearizable read acquires its permit only after the leader has responded. Otherwise, without
/// a leader, waiting reads would hold all permits and block serializable reads too.
const LARGE_READS: usize = 8;

/// How many writes with large reads run concurrently.
const LARGE_TXNS: usize = 8;

/// What all services share.
#[derive(Clone)]
pub struct Context {
    /// The node's client. It is anonymous unless this context comes from [`Context::admit`].
    pub client: Client,
    /// The maximum number of operations in each branch of a transaction.
    pub txn_ops: u64,
    /// The target size of one streamed message, in bytes.
    pub chunk_bytes: usize,
    /// The maximum size of a message, in bytes.
    pub message_bytes: usize,
    /// See [`Options::watch_progress_interval`].
    pub watch_progress_interval: Duration,
    /// The metrics of the node.
    pub metrics: Arc<Metrics>,
    read_permits: Arc<Semaphore>,
    txn_permits: Arc<Semaphore>,
    limits: RequestLimits,
    leadership: Receiver<Leadership>,
    identity: Header,
    /// Cancelled when the server stops.
    stop: CancellationToken,
}

/// Resolves, with the reason, when a long-lived stream must end.
pub type StreamEnd = Pin<Box<dyn Future<Output = Status> + Send>>;

/// What a learner does with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnLearner {
    /// Serve the request.
    Serve,
    /// Reject the request.
    Reject,
}

impl Context {
    /// The context for the node of this client.
    pub fn new(
        client: Client,
        options: &Options,
        metrics: Arc<Metrics>,
        stop: CancellationToken,
    ) -> Context {
        Context {
            leadership: client.replica().leadership(),
            identity: client.header(),
            client: client.with_identity(Identity::default()),
            txn_ops: options.txn_ops,
            chunk_bytes: options.request_bytes,
            message_bytes: options.message_bytes(),
            watch_progress_interval: options.watch_progress_interval,
            metrics,
            read_permits: Arc::new(Semaphore::new(LARGE_READS)),
            txn_permits: Arc::new(Semaphore::new(LARGE_TXNS)),
            limits: options.limits(),
            stop,
        }
    }

    /// Rejects a request that a learner does not serve, or that requires a leader while there is
    /// none. Returns the context whose client acts as the caller.
    pub fn admit<T>(
        &self,
        request: &Request<T>,
        on_learner: OnLearner,
    ) -> Result<Cow<'_, Context>, Status> {
        let leadership = *self.leadership.borrow();
        if leadership.role == RoleName::Learner && on_learner == OnLearner::Reject {
            return Err(status::learner());
        }
        if leadership.leader.is_none() && requires_leader(request.metadata()) {
            return Err(status::no_leader());
        }
        Ok(match request.extensions().get::<Client>() {
            Some(client) => Cow::Owned(Context { client: client.clone(), ..self.clone() }),
            None => Cow::Borrowed(self),
        })
    }

    /// Waits until a long-lived stream must end, and returns the status for its client. That
    /// happens when the server stops, or when the client requires a leader and there has been none
    /// for three election timeouts. The status is always an error: some clients do not reconnect
    /// after a clean end.
    pub fn end_of_stream(&self, metadata: &MetadataMap) -> StreamEnd {
        let (stop, leadership) = (self.stop.clone(), self.leadership.clone());
        let timeout = requires_leader(metadata).then_some(3 * self.client.election_timeout());
        Box::pin(async move {
            tokio::select! {
                () = stop.cancelled() => status::stopped(),
                () = leader_missing(leadership, timeout) => status::no_leader(),
            }
        })
    }

    /// Waits for a permit for a large read. The read must hold it until its response is counted in
    /// [`UnreadBytes`]. This bounds the data read for clients that do not read their responses,
    /// however many requests they send concurrently.
    pub async fn read_permit(&self, unread: &UnreadBytes) -> Result<OwnedSemaphorePermit, Status> {
        self.acquire(&self.read_permits, unread).await
    }

    /// Like [`Context::read_permit`], for a delete or a transaction. Small reads need no permit.
    pub async fn txn_permit(
        &self,
        unread: &UnreadBytes,
        read_size: ReadSize,
    ) -> Result<Option<OwnedSemaphorePermit>, Status> {
        match read_size {
            ReadSize::Small => Ok(None),
            ReadSize::LargeWithWrites => self.acquire(&self.txn_permits, unread).await.map(Some),
            ReadSize::LargeReadOnly => self.acquire(&self.read_permits, unread).await.map(Some),
        }
    }

    async fn acquire(
        &self,
        permits: &Arc<Semaphore>,
        unread: &UnreadBytes,
    ) -> Result<OwnedSemaphorePermit, Status> {
        let permit = Arc::clone(permits).acquire_owned().await;
        let permit = permit.map_err(|_closed| status::of_error(Error::Stopped))?;
        let open = self.metrics.open_requests();
        let checked = open.admit_large_response(unread.get(), &self.limits);
        checked.map_err(|Overloaded| status::too_many_requests())?;
        Ok(permit)
    }

    /// A response that counts as unread until the client has read it.
    pub fn respond<T: Message>(&self, message: T, unread: &Arc<UnreadBytes>) -> Response<T> {
        let counted = self.count_unread(&message, unread);
        let mut response = Response::new(message);
        response.extensions_mut().insert(Arc::new(counted));
        response
    }

    /// Counts a message as unread until the returned value is dropped.
    pub fn count_unread(
        &self,
        message: &impl Message,
        unread: &Arc<UnreadBytes>,
    ) -> UnreadResponse {
        UnreadResponse::new(&self.metrics.open_requests(), unread, message.encoded_len() as u64)
    }

    /// The header of a response at a revision.
    pub fn header(&self, revision: i64) -> ResponseHeader {
        let term = self.leadership.borrow().term;
        convert::header(Header { term, ..self.identity }, revision)
    }

    /// The gRPC status for a failed write. Also counts a failed proposal, unless the write was
    /// executed or was certainly never proposed.
    pub fn write_error(&self, error: Error) -> Status {
        match error {
            Error::Request(_)
            | Error::TooLarge
            | Error::TooManyRequests
            | Error::ResponseTooLarge { .. } => {}
            _ => self.metrics.count_failed_proposal(),
        }
        status::of_error(error)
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
