//! Sends and serves calls between nodes as unary gRPC methods. The transport treats requests and
//! responses as opaque bytes, and only adds a checksum.
//!
//! ```text
//!   POST /balsa.raft.v1.Peer/METHOD
//! ```

use std::sync::Arc;

use balsa_proto::Channel;
use balsa_proto::ChecksumCodec;
use balsa_proto::balsa::raft::v1::peer_server::SERVICE_NAME;
use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, skip_field};
use tonic::codegen::BoxFuture;
use tonic::server::UnaryService;
use tonic::{Code, Request, Response, Status};

use super::GrpcConfig;
use super::dial::why_unreachable;
use crate::service::PeerService;
use crate::transport::PeerError;

/// The message of the gRPC status that represents [`PeerError::NotStarted`]. The status code is
/// `NotFound`.
const NOT_STARTED: &str = "the node is waiting to start";

/// Makes a call on a connection.
pub(crate) async fn call(
    channel: Channel,
    options: &GrpcConfig,
    method: &str,
    request: Bytes,
) -> Result<Bytes, PeerError> {
    let path = format!("/{SERVICE_NAME}/{method}");
    let path = path.try_into().map_err(|_| PeerError::UnknownMethod)?;
    let mut client = tonic::client::Grpc::new(channel)
        .max_decoding_message_size(options.max_frame_bytes)
        .max_encoding_message_size(super::message_limit(options));
    client.ready().await.map_err(|error| PeerError::Unreachable(error.to_string()))?;

    let codec = ChecksumCodec::<RawMessage, RawMessage>::default();
    let response = client.unary(Request::new(RawMessage(request)), path, codec).await;
    Ok(response.map_err(from_status)?.into_inner().0)
}

/// One method of a node, as a gRPC service.
pub(crate) struct Method {
    pub service: Arc<PeerService>,
    pub name: String,
}

impl UnaryService<RawMessage> for Method {
    type Response = RawMessage;
    type Future = BoxFuture<Response<RawMessage>, Status>;

    fn call(&mut self, request: Request<RawMessage>) -> Self::Future {
        let service = Arc::clone(&self.service);
        let name = self.name.clone();
        Box::pin(async move {
            let response = service.call(&name, request.into_inner().0).await;
            Ok(Response::new(RawMessage(response.map_err(to_status)?)))
        })
    }
}

pub(crate) fn to_status(error: PeerError) -> Status {
    match error {
        PeerError::NotStarted => Status::not_found(NOT_STARTED),
        PeerError::UnknownMethod => Status::unimplemented(""),
        PeerError::InvalidRequest(why) => Status::failed_precondition(why),
        error => Status::unavailable(error.to_string()),
    }
}

pub(crate) fn from_status(status: Status) -> PeerError {
    match status.code() {
        Code::NotFound if status.message() == NOT_STARTED => PeerError::NotStarted,
        Code::Unimplemented => PeerError::UnknownMethod,
        Code::FailedPrecondition => PeerError::InvalidRequest(status.message().to_owned()),
        code => {
            // If the connection failed, the source says why; for example, a rejected certificate.
            let source = std::error::Error::source(&status);
            let cause = source.map(|source| format!(" ({})", why_unreachable(source)));
            let cause = cause.unwrap_or_default();
            PeerError::Failed(format!("{code:?}: {}{cause}", status.message()))
        }
    }
}

/// A protobuf message that is passed through as bytes, without being decoded.
#[derive(Debug, Default)]
pub(crate) struct RawMessage(Bytes);

impl Message for RawMessage {
    fn encode_raw(&self, out: &mut impl BufMut) {
        out.put_slice(&self.0);
    }

    fn merge(&mut self, mut bytes: impl Buf) -> Result<(), prost::DecodeError> {
        self.0 = bytes.copy_to_bytes(bytes.remaining());
        Ok(())
    }

    /// Never called: prost uses this only for nested messages, and a `RawMessage` is never nested.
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
