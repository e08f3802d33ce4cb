//! A connection to one node or several, with the calls that tests and loads need.
//!
//! A connection is cheap to clone. All clones share one HTTP/2 connection, on which their calls run
//! in parallel. It is opened at the first call, and again after it broke. No call is retried, since
//! a writer must know what was acknowledged.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, DefragmentRequest, DeleteRangeRequest, DeleteRangeResponse,
    HashKvRequest, HashKvResponse, Member, MemberAddRequest, MemberListRequest,
    MemberPromoteRequest, MemberRemoveRequest, MoveLeaderRequest, PutRequest, PutResponse,
    RangeRequest, RangeResponse, StatusRequest, StatusResponse, TxnRequest, TxnResponse,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Response, Status};
use tower_service::Service;

/// The time limit for opening a connection.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);

/// The largest accepted response, in bytes: a page of a read of all keys.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// A connection to one node, or one to each of several.
#[derive(Clone, Debug)]
pub struct Connection {
    kv: KvClient<Channel>,
    maintenance: MaintenanceClient<Channel>,
    cluster: ClusterClient<Channel>,
}

impl Connection {
    /// Creates a connection to `host:port`, which is opened at the first call.
    ///
    /// # Panics
    ///
    /// If this is not an address, or outside a tokio runtime.
    pub fn new(endpoint: &str) -> Self {
        Self::with_channel(parse_endpoint(endpoint).connect_with_connector_lazy(Connector))
    }

    /// Creates one connection to each `host:port`, and distributes the calls among them at random.
    ///
    /// The crate `etcd-client` connects in the same way. Unlike [`new`](Self::new), this sends each
    /// call in several packets (see `Connector`).
    ///
    /// # Panics
    ///
    /// See [`new`](Self::new).
    pub fn balanced(endpoints: &[String]) -> Self {
        Self::with_channel(Channel::balance_list(
            endpoints.iter().map(|endpoint| parse_endpoint(endpoint)),
        ))
    }

    fn with_channel(channel: Channel) -> Self {
        Self {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES),
            maintenance: MaintenanceClient::new(channel.clone()),
            cluster: ClusterClient::new(channel),
        }
    }

    /// Writes a key.
    ///
    /// # Errors
    ///
    /// The node's error, or `DeadlineExceeded` after the limit. The write may have been applied, or
    /// may still be applied later, unless the node rejected it before proposing it.
    pub async fn put(
        &mut self,
        request: PutRequest,
        limit: Duration,
    ) -> Result<PutResponse, Status> {
        with_limit(limit, self.kv.put(request)).await
    }

    /// Runs a transaction.
    ///
    /// # Errors
    ///
    /// See [`put`](Self::put).
    pub async fn txn(
        &mut self,
        request: TxnRequest,
        limit: Duration,
    ) -> Result<TxnResponse, Status> {
        with_limit(limit, self.kv.txn(request)).await
    }

    /// Deletes keys.
    ///
    /// # Errors
    ///
    /// See [`put`](Self::put).
    pub async fn delete_range(
        &mut self,
        request: DeleteRangeRequest,
        limit: Duration,
    ) -> Result<DeleteRangeResponse, Status> {
        with_limit(limit, self.kv.delete_range(request)).await
    }

    /// Reads keys.
    ///
    /// # Errors
    ///
    /// The node's error, or `DeadlineExceeded` after the limit.
    pub async fn range(
        &mut self,
        request: RangeRequest,
        limit: Duration,
    ) -> Result<RangeResponse, Status> {
        with_limit(limit, self.kv.range(request)).await
    }

    /// Compacts the history below a revision, and waits until it is removed.
    ///
    /// # Errors
    ///
    /// See [`put`](Self::put).
    pub async fn compact(&mut self, revision: i64, limit: Duration) -> Result<(), Status> {
        let request = CompactionRequest { revision, physical: true };
        with_limit(limit, self.kv.compact(request)).await.map(|_| ())
    }

    /// Defragments the node's store.
    ///
    /// # Errors
    ///
    /// The node's error, or `DeadlineExceeded` after the limit. The node continues anyway.
    pub async fn defragment(&mut self, limit: Duration) -> Result<(), Status> {
        with_limit(limit, self.maintenance.defragment(DefragmentRequest {})).await.map(|_| ())
    }

    /// The status of the node.
    ///
    /// # Errors
    ///
    /// The node's error, or `DeadlineExceeded` after the limit.
    pub async fn status(&mut self, limit: Duration) -> Result<StatusResponse, Status> {
        with_limit(limit, self.maintenance.status(StatusRequest {})).await
    }

    /// The members of the cluster, as this node knows them after a linearizable read.
    ///
    /// # Errors
    ///
    /// The node's error, or `DeadlineExceeded` after the limit.
    pub async fn members(&mut self, limit: Duration) -> Result<Vec<Member>, Status> {
        let request = MemberListRequest { linearizable: true };
        Ok(with_limit(limit, self.cluster.member_list(request)).await?.members)
    }

    /// Adds a member and returns its id.
    ///
    /// # Errors
    ///
    /// See [`put`](Self::put).
    pub async fn add_member(
        &mut self,
        peer_url: &str,
        is_learner: bool,
        limit: Duration,
    ) -> Result<u64, Status> {
        let request = MemberAddRequest { peer_ur_ls: vec![peer_url.to_owned()], is_learner };
        let added = with_limit(limit, self.cluster.member_add(request)).await?.member;
        added.map(|member| member.id).ok_or_else(|| Status::internal("no member was added"))
    }

    /// Removes a member.
    ///
    /// # Errors
    ///
    /// See [`put`](Self::put).
    pub async fn remove_member(&mut self, id: u64, limit: Duration) -> Result<(), Status> {
        with_limit(limit, self.cluster.member_remove(MemberRemoveRequest { id })).await.map(drop)
    }

    /// Gives a learner a vote.
    ///
    /// # Errors
    ///
    /// See [`put`](Self::put).
    pub async fn promote_member(&mut self, id: u64, limit: Duration) -> Result<(), Status> {
        with_limit(limit, self.cluster.member_promote(MemberPromoteRequest { id })).await.map(drop)
    }

    /// Transfers the leadership. Only the leader can do this.
    ///
    /// # Errors
    ///
    /// See [`put`](Self::put).
    pub async fn move_leader(&mut self, target_id: u64, limit: Duration) -> Result<(), Status> {
        let request = MoveLeaderRequest { target_id };
        with_limit(limit, self.maintenance.move_leader(request)).await.map(drop)
    }

    /// The alarms of all members, each with its member and its number in the API.
    ///
    /// # Errors
    ///
    /// The node's error, or `DeadlineExceeded` after the limit.
    pub async fn alarms(&mut self, limit: Duration) -> Result<Vec<(u64, i32)>, Status> {
        let answer = with_limit(limit, self.maintenance.alarm(AlarmRequest::default())).await?;
        Ok(answer.alarms.into_iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect())
    }

    /// Clears an alarm.
    ///
    /// # Errors
    ///
    /// See [`put`](Self::put).
    pub async fn disarm(
        &mut self,
        (member_id, alarm): (u64, i32),
        limit: Duration,
    ) -> Result<(), Status> {
        let action = AlarmAction::Deactivate.into();
        let request = AlarmRequest { action, member_id, alarm };
        with_limit(limit, self.maintenance.alarm(request)).await.map(drop)
    }

    /// The hash of the node's store at a revision.
    ///
    /// # Errors
    ///
    /// The node's error, or `DeadlineExceeded` after the limit.
    pub async fn hash_kv(
        &mut self,
        revision: i64,
        limit: Duration,
    ) -> Result<HashKvResponse, Status> {
        with_limit(limit, self.maintenance.hash_kv(HashKvRequest { revision })).await
    }
}

/// Fetches a page from a node by HTTP/1.0 and returns its body.
///
/// # Errors
///
/// If the node cannot be reached, does not respond in time, or returns another status than 200,
/// which is in the message.
pub async fn http_get(endpoint: &str, path: &str, limit: Duration) -> io::Result<String> {
    let fetch = async {
        let mut stream = TcpStream::connect(endpoint).await?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: {endpoint}\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok(answer)
    };
    let late = || io::Error::new(ErrorKind::TimedOut, format!("no answer within {limit:?}"));
    let answer: io::Result<String> =
        tokio::time::timeout(limit, fetch).await.map_err(|_| late())?;
    let answer = answer?;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    let status = head.lines().next().unwrap_or_default();
    match status.split(' ').nth(1) {
        Some("200") => Ok(body.to_owned()),
        _ => Err(io::Error::other(format!("http://{endpoint}{path} answers {status:?}"))),
    }
}

fn parse_endpoint(endpoint: &str) -> Endpoint {
    Endpoint::from_shared(format!("http://{endpoint}"))
        .unwrap_or_else(|error| panic!("{endpoint} is not host:port: {error}"))
        .connect_timeout(CONNECT_LIMIT)
}

async fn with_limit<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(limit, call).await {
        Ok(answer) => answer.map(Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded(format!("no answer within {limit:?}"))),
    }
}

/// Opens connections that send each call in one packet.
///
/// Without this, the header, the message and the end of a call are written by separate tasks, and
/// sent as three packets. The node would wake up three times for one call, and on a shared machine
/// the load would use CPU time that the nodes need. Go's gRPC, which most etcd clients use, sends
/// such a call in one packet too.
#[derive(Clone, Copy, Debug)]
struct Connector;

impl Service<Uri> for Connector {
    type Response = TokioIo<CoalescingStream<TcpStream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(async move {
            let address = uri.authority().map_or("", |authority| authority.as_str());
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(TokioIo::new(CoalescingStream::new(stream)))
        })
    }
}

/// A stream that delays the first write after a flush once, until all other ready tasks have run.
/// Their writes then go into the same packet.
#[derive(Debug)]
struct CoalescingStream<S> {
    inner: S,
    /// Whether a write was already delayed since the last flush.
    was_delayed: bool,
}

impl<S> CoalescingStream<S> {
    fn new(inner: S) -> CoalescingStream<S> {
        CoalescingStream { inner, was_delayed: false }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

// Vectored writes are disabled on purpose. With them, `h2` ends a write after each message of 256
// bytes or more. Without them, this limit is 1024 bytes.
impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if !self.was_delayed {
            self.was_delayed = true;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.inner).poll_flush(context))?;
        self.was_delayed = false;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn the_first_write_after_a_flush_is_delayed_once() {
        let (mut reader, writer) = duplex(64);
        let mut writer = CoalescingStream::new(writer);
        let mut waits = 0;
        for (byte, flush) in [(b"a", false), (b"b", true), (b"c", true)] {
            poll_fn(|context| {
                let polled = Pin::new(&mut writer).poll_write(context, byte);
                waits += usize::from(polled.is_pending());
                polled
            })
            .await
            .expect("the stream is open");
            if flush {
                poll_fn(|context| Pin::new(&mut writer).poll_flush(context))
                    .await
                    .expect("flushes");
            }
        }
        assert_eq!(waits, 2, "before a and before c");
        drop(writer);
        let mut received = Vec::new();
        reader.read_to_end(&mut received).await.expect("it ends");
        assert_eq!(received, b"abc");
    }
}
