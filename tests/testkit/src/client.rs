//! A minimal etcd client with the calls that tests and benchmarks need.
//!
//! A [`Connection`] is cheap to clone, and all clones multiplex their calls over one HTTP/2
//! connection. It connects lazily and reconnects after a failure. Calls are never retried, because
//! a writer must know exactly what was acknowledged.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use balsa_proto::etcdserverpb::alarm_request::AlarmAction;
use balsa_proto::etcdserverpb::cluster_client::ClusterClient;
use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use balsa_proto::etcdserverpb::request_op::Request;
use balsa_proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, DefragmentRequest, DeleteRangeRequest, DeleteRangeResponse,
    HashKvRequest, HashKvResponse, Member, MemberAddRequest, MemberPromoteRequest,
    MemberRemoveRequest, MoveLeaderRequest, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RequestOp, StatusRequest, StatusResponse, TxnRequest, TxnResponse,
};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Response, Status};
use tower_service::Service;

use crate::wait::STEP_TIMEOUT;

/// The timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum response size in bytes, enough for one page of a read of all keys.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// The most operations that a transaction may have: etcd's limit.
const MAX_TXN_OPS: usize = 128;

/// How many transactions of [`Connection::put_all`] run concurrently.
const CONCURRENT_TXNS: usize = 8;

/// A connection to one node.
#[derive(Clone, Debug)]
pub struct Connection {
    kv: KvClient<Channel>,
    maintenance: MaintenanceClient<Channel>,
    cluster: ClusterClient<Channel>,
}

impl Connection {
    /// Creates a connection to `host:port`. It connects on the first call.
    ///
    /// # Panics
    ///
    /// If `endpoint` is not a valid address, or if called outside a tokio runtime.
    pub fn new(endpoint: &str) -> Self {
        let channel = parse_endpoint(endpoint).connect_with_connector_lazy(Connector);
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
    /// The node's error, or `DeadlineExceeded` after `timeout`. Unless the node rejected the write
    /// before proposing it, the write may have been applied or may be applied later.
    pub async fn put(
        &mut self,
        request: PutRequest,
        timeout: Duration,
    ) -> Result<PutResponse, Status> {
        with_timeout(timeout, self.kv.put(request)).await
    }

    /// Runs a transaction.
    ///
    /// # Errors
    ///
    /// See [`put`](Self::put).
    pub async fn txn(
        &mut self,
        request: TxnRequest,
        timeout: Duration,
    ) -> Result<TxnResponse, Status> {
        with_timeout(timeout, self.kv.txn(request)).await
    }

    /// Deletes keys.
    ///
    /// # Errors
    ///
    /// See [`put`](Self::put).
    pub async fn delete_range(
        &mut self,
        request: DeleteRangeRequest,
        timeout: Duration,
    ) -> Result<DeleteRangeResponse, Status> {
        with_timeout(timeout, self.kv.delete_range(request)).await
    }

    /// Reads keys.
    ///
    /// # Errors
    ///
    /// The node's error, or `DeadlineExceeded` after `timeout`.
    pub async fn range(
        &mut self,
        request: RangeRequest,
        timeout: Duration,
    ) -> Result<RangeResponse, Status> {
        with_timeout(timeout, self.kv.range(request)).await
    }

    /// Compacts the history below `revision`, and waits until it is physically removed.
    ///
    /// # Errors
    ///
    /// See [`put`](Self::put).
    pub async fn compact(&mut self, revision: i64, timeout: Duration) -> Result<(), Status> {
        let request = CompactionRequest { revision, physical: true };
        with_timeout(timeout, self.kv.compact(request)).await.map(|_| ())
    }

    /// Defragments the node's store.
    ///
    /// # Errors
    ///
    /// The node's error, or `DeadlineExceeded` after `timeout`. A timeout does not stop the node.
    pub async fn defragment(&mut self, timeout: Duration) -> Result<(), Status> {
        with_timeout(timeout, self.maintenance.defragment(DefragmentRequest {})).await.map(|_| ())
    }

    /// The status of the node.
    ///
    /// # Errors
    ///
    /// The node's error, or `DeadlineExceeded` after `timeout`.
    pub async fn status(&mut self, timeout: Duration) -> Result<StatusResponse, Status> {
        with_timeout(timeout, self.maintenance.status(StatusRequest {})).await
    }

    /// Lists the cluster's members with a linearizable read.
    ///
    /// # Errors
    ///
    /// The node's error, or `DeadlineExceeded` after `timeout`.
    pub async fn members(&mut self, timeout: Duration) -> Result<Vec<Member>, Status> {
        let request = balsa_proto::all_members_request(true);
        Ok(with_timeout(timeout, self.cluster.member_list(request)).await?.members)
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
        timeout: Duration,
    ) -> Result<u64, Status> {
        let request = MemberAddRequest { peer_ur_ls: vec![peer_url.to_owned()], is_learner };
        let added = with_timeout(timeout, self.cluster.member_add(request)).await?.member;
        added.map(|member| member.id).ok_or_else(|| Status::internal("no member was added"))
    }

    /// Removes a member.
    ///
    /// # Errors
    ///
    /// See [`put`](Self::put).
    pub async fn remove_member(&mut self, id: u64, timeout: Duration) -> Result<(), Status> {
        with_timeout(timeout, self.cluster.member_remove(MemberRemoveRequest { id }))
            .await
            .map(drop)
    }

    /// Promotes a learner to a voter.
    ///
    /// # Errors
    ///
    /// See [`put`](Self::put).
    pub async fn promote_member(&mut self, id: u64, timeout: Duration) -> Result<(), Status> {
        with_timeout(timeout, self.cluster.member_promote(MemberPromoteRequest { id }))
            .await
            .map(drop)
    }

    /// Transfers leadership. This must be called on the leader.
    ///
    /// # Errors
    ///
    /// See [`put`](Self::put).
    pub async fn move_leader(&mut self, target_id: u64, timeout: Duration) -> Result<(), Status> {
        let request = MoveLeaderRequest { target_id };
        with_timeout(timeout, self.maintenance.move_leader(request)).await.map(drop)
    }

    /// Lists the active alarms as pairs of member id and alarm type.
    ///
    /// # Errors
    ///
    /// The node's error, or `DeadlineExceeded` after `timeout`.
    pub async fn alarms(&mut self, timeout: Duration) -> Result<Vec<(u64, i32)>, Status> {
        let response =
            with_timeout(timeout, self.maintenance.alarm(AlarmRequest::default())).await?;
        Ok(response.alarms.into_iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect())
    }

    /// Clears an alarm.
    ///
    /// # Errors
    ///
    /// See [`put`](Self::put).
    pub async fn disarm(
        &mut self,
        (member_id, alarm): (u64, i32),
        timeout: Duration,
    ) -> Result<(), Status> {
        let action = AlarmAction::Deactivate.into();
        let request = AlarmRequest { action, member_id, alarm };
        with_timeout(timeout, self.maintenance.alarm(request)).await.map(drop)
    }

    /// The hash of the node's store at a revision.
    ///
    /// # Errors
    ///
    /// The node's error, or `DeadlineExceeded` after `timeout`.
    pub async fn hash_kv(
        &mut self,
        revision: i64,
        timeout: Duration,
    ) -> Result<HashKvResponse, Status> {
        with_timeout(timeout, self.maintenance.hash_kv(HashKvRequest { revision })).await
    }

    /// Writes many keys, in concurrent transactions.
    ///
    /// # Panics
    ///
    /// If a transaction fails.
    pub async fn put_all(&self, puts: impl IntoIterator<Item = PutRequest>) {
        let operation = |put| RequestOp { request: Some(Request::RequestPut(put)) };
        let mut operations = puts.into_iter().map(operation).peekable();
        let mut running = JoinSet::new();
        while operations.peek().is_some() {
            let success = operations.by_ref().take(MAX_TXN_OPS).collect();
            let txn = TxnRequest { success, ..TxnRequest::default() };
            let mut connection = self.clone();
            running.spawn(async move {
                connection.txn(txn, STEP_TIMEOUT).await.map(drop).expect("txn")
            });
            if running.len() == CONCURRENT_TXNS {
                running.join_next().await.transpose().expect("task panicked");
            }
        }
        running.join_all().await;
    }
}

/// Sends an HTTP/1.0 GET request to a node and returns the response body.
///
/// # Errors
///
/// If the node is unreachable, times out, or returns a status other than 200, which the error
/// message includes.
pub async fn http_get(endpoint: &str, path: &str, timeout: Duration) -> io::Result<String> {
    let fetch = async {
        let mut stream = TcpStream::connect(endpoint).await?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: {endpoint}\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok(response)
    };
    let timed_out =
        || io::Error::new(ErrorKind::TimedOut, format!("no response within {timeout:?}"));
    let response: io::Result<String> =
        tokio::time::timeout(timeout, fetch).await.map_err(|_| timed_out())?;
    let response = response?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    let status = head.lines().next().unwrap_or_default();
    match status.split(' ').nth(1) {
        Some("200") => Ok(body.to_owned()),
        _ => Err(io::Error::other(format!("http://{endpoint}{path} returned {status:?}"))),
    }
}

fn parse_endpoint(endpoint: &str) -> Endpoint {
    Endpoint::from_shared(format!("http://{endpoint}"))
        .unwrap_or_else(|error| panic!("{endpoint} is not host:port: {error}"))
        .connect_timeout(CONNECT_TIMEOUT)
}

async fn with_timeout<T>(
    timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(timeout, call).await {
        Ok(response) => response.map(Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded(format!("no response within {timeout:?}"))),
    }
}

/// Opens connections that send each call in one packet.
///
/// Otherwise separate tasks write a call's headers, message and end of stream as three packets. The
/// node would wake up three times per call, and on a shared machine the load generator would take
/// CPU time from the nodes. Go's gRPC, which most etcd clients use, also sends such a call in one
/// packet.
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

/// A stream that yields once before the first write after a flush, so that the writes of all other
/// ready tasks are coalesced into the same packet.
#[derive(Debug)]
struct CoalescingStream<S> {
    inner: S,
    /// Whether the stream has yielded since the last flush.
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

// Vectored writes are deliberately disabled. With them, `h2` ends a write after each message of 256
// bytes or more; without them, that threshold is 1024 bytes.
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
            .expect("write");
            if flush {
                poll_fn(|context| Pin::new(&mut writer).poll_flush(context)).await.expect("flush");
            }
        }
        assert_eq!(waits, 2, "before a and before c");
        drop(writer);
        let mut received = Vec::new();
        reader.read_to_end(&mut received).await.expect("read to end");
        assert_eq!(received, b"abc");
    }
}
