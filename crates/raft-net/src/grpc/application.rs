//! Unary calls between the applications of two members.
//!
//! An application may need to talk to another member outside the log, for example to ask the leader
//! for something that only the leader tracks. It defines methods by name, with protobuf messages
//! that the transport does not interpret. The transport adds what all peer traffic has: TLS, a
//! checksum, and a check of the lineage and the protocol version.
//!
//! ```text
//!   POST /balsa.raft.v1.Peer/METHOD    CallHeader (fields 1, 2) + the application's fields (3…)
//! ```
//!
//! Concatenated protobuf messages decode as one, so each side reads its own fields and skips the
//! others.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, skip_field};
use proto::ChecksumCodec;
use proto::balsa::raft::v1::{CallHeader, peer_server};
use tokio::time::timeout;
use tonic::codegen::BoxFuture;
use tonic::server::UnaryService;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::Options;
use super::dial::{DialError, from_status, no_address, open_channel};
use crate::address::PeerAddress;
use crate::codec;
use crate::handshake::{self, HandshakeError, PROTOCOL_VERSION};
use crate::lineage::Lineage;

/// Serves the application's methods on the peer port.
pub trait ApplicationService: Send + Sync {
    /// The names of the methods. They must differ from those of the service `Peer` itself.
    fn methods(&self) -> &[&str];

    /// Handles a call to one of these methods, and returns the encoded response.
    fn call(&self, method: &str, request: Bytes) -> ApplicationFuture;

    /// The page at this path, if there is one. It must not block. Anyone who can connect to the
    /// port may get it with plain HTTP, without a check of the cluster or the protocol version.
    fn page(&self, _path: &str) -> Option<Page> {
        None
    }
}

/// The response to an HTTP `GET` on the peer port, with its status and headers.
pub type Page = hyper::Response<String>;

/// A call that is being handled.
pub type ApplicationFuture = Pin<Box<dyn Future<Output = Result<Bytes, ApplicationError>> + Send>>;

/// Why the application failed a call. The caller gets the text in a [`DialError::Unreachable`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ApplicationError {
    /// The request is malformed.
    Invalid(String),
    /// This member cannot serve the request now.
    Unavailable(String),
}

/// A call to the application of another member.
#[derive(Clone, Debug)]
pub struct ApplicationCall {
    /// One of the receiver's [`ApplicationService::methods`].
    pub method: &'static str,
    /// An encoded protobuf message that does not use the field numbers 1 and 2.
    pub request: Bytes,
    /// How long to wait for the response.
    pub timeout: Duration,
}

/// Makes a call on a new connection, to the first of the addresses that accepts one. This works
/// before the node has a transport, and keeps a slow call off the lanes.
///
/// # Errors
///
/// If the member cannot be reached, belongs to another cluster, fails the call or times out.
pub async fn dial_and_call(
    options: &Options,
    addresses: &[PeerAddress],
    lineage: Lineage,
    call: ApplicationCall,
) -> Result<Bytes, DialError> {
    let options = &options.clone().bounded();
    let mut channel = Err(no_address());
    for address in addresses {
        channel = open_channel(address, options).await;
        if channel.is_ok() {
            break;
        }
    }
    call_on(channel?, options, lineage, call).await
}

pub(super) async fn call_on(
    channel: Channel,
    options: &Options,
    lineage: Lineage,
    call: ApplicationCall,
) -> Result<Bytes, DialError> {
    let lineage = Some(codec::lineage_to_wire(&lineage));
    let mut request = CallHeader { protocol_version: PROTOCOL_VERSION, lineage }.encode_to_vec();
    request.extend_from_slice(&call.request);
    let path = format!("/{}/{}", peer_server::SERVICE_NAME, call.method);
    let path = path.try_into().expect("the name of a method is a valid path segment");
    let mut client = tonic::client::Grpc::new(channel)
        .max_decoding_message_size(options.max_frame_bytes)
        .max_encoding_message_size(super::message_limit(options));
    let exchange = async {
        client.ready().await.map_err(|error| DialError::Unreachable(error.to_string()))?;
        let (request, codec) = (Request::new(Opaque(request.into())), OpaqueCodec::default());
        Ok(client.unary(request, path, codec).await.map_err(from_status)?.into_inner().0)
    };
    let timed_out = Err(DialError::TimedOut(call.timeout.as_millis()));
    timeout(call.timeout, exchange).await.unwrap_or(timed_out)
}

/// One method of the application, as a gRPC service.
pub(super) struct Method {
    application: Arc<dyn ApplicationService>,
    name: String,
    lineage: Lineage,
}

impl Method {
    /// The method at this path, if the application has one.
    pub fn find(
        application: &Arc<dyn ApplicationService>,
        path: &str,
        lineage: Lineage,
    ) -> Option<Method> {
        let (service, name) = path.strip_prefix('/')?.split_once('/')?;
        let exists = service == peer_server::SERVICE_NAME && application.methods().contains(&name);
        exists.then(|| Method {
            application: Arc::clone(application),
            name: name.to_owned(),
            lineage,
        })
    }

    fn check(&self, request: &[u8]) -> Result<(), Status> {
        let header = CallHeader::decode(request)
            .map_err(|error| Status::invalid_argument(format!("not a peer's message: {error}")))?;
        check_version(header.protocol_version)?;
        self.lineage.check(&codec::lineage_from_wire(header.lineage.as_ref())).map_err(rejected)
    }
}

impl UnaryService<Opaque> for Method {
    type Response = Opaque;
    type Future = BoxFuture<Response<Opaque>, Status>;

    fn call(&mut self, request: Request<Opaque>) -> Self::Future {
        let Opaque(request) = request.into_inner();
        let call = self.check(&request).map(|()| self.application.call(&self.name, request));
        Box::pin(async move {
            match call?.await {
                Ok(response) => Ok(Response::new(Opaque(response))),
                Err(ApplicationError::Invalid(why)) => Err(Status::invalid_argument(why)),
                Err(ApplicationError::Unavailable(why)) => Err(Status::unavailable(why)),
            }
        })
    }
}

/// Rejects a unary request from a node of an incompatible protocol version.
pub(super) fn check_version(found: u32) -> Result<(), Status> {
    handshake::check_version(found).map_err(rejected)
}

/// The status for a unary request from a node that a handshake would reject.
pub(super) fn rejected(error: HandshakeError) -> Status {
    Status::failed_precondition(error.to_string())
}

pub(super) type OpaqueCodec = ChecksumCodec<Opaque, Opaque>;

/// A protobuf message that stays encoded.
#[derive(Debug, Default)]
pub(super) struct Opaque(Bytes);

impl Message for Opaque {
    fn encode_raw(&self, out: &mut impl BufMut) {
        out.put_slice(&self.0);
    }

    fn merge(&mut self, mut bytes: impl Buf) -> Result<(), prost::DecodeError> {
        self.0 = bytes.copy_to_bytes(bytes.remaining());
        Ok(())
    }

    /// Only used for nested messages, which this never is.
    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        bytes: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), prost::DecodeError> {
        skip_field(wire_type, tag, bytes, context)
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}
