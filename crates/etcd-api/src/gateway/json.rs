//! Protobuf messages as JSON, in etcd's form: fields are named as in the `.proto` files, 64-bit
//! integers are strings, `bytes` are base64, and fields with default values are omitted.

use std::fmt::Write as _;

use balsa_http_server::{BLOCKING_BYTES, BodyReader, convert, offload};
use balsa_kv_service::server::SMALL_BYTES;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf as _, Bytes, BytesMut};
use memchr::memchr2;
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{Kind, MessageDescriptor};
use tonic::Status;

use super::request::to_message;
use crate::messages::STEP_BYTES;
use crate::status;

/// Converting a message to or from JSON is assumed to take this many times the size of the input in
/// memory. A request reserves that amount, plus the memory for its decoded fields.
const COPIES: u64 = 3;

/// The fixed cost of parsing one JSON object, expressed as the number of bytes that could be parsed
/// in the same time. It counts towards the bytes after which a call yields to other tasks.
const PARSER_COST_BYTES: usize = 64;

/// Reads consecutive JSON objects from a request body, ignoring whitespace between them.
pub(crate) struct JsonMessages {
    incoming: BodyReader,
    kind: MessageDescriptor,
    /// The maximum size of one message, in bytes of JSON.
    message_bytes: usize,
    /// The length of the whole body, if the client has declared it.
    declared: Option<u64>,
    /// The part of the next object received so far.
    received: BytesMut,
    end: ObjectScanner,
}

impl JsonMessages {
    /// Creates a reader for messages of the protobuf type `kind`.
    pub(crate) fn new(
        incoming: BodyReader,
        kind: MessageDescriptor,
        message_bytes: usize,
        declared: Option<u64>,
    ) -> JsonMessages {
        JsonMessages {
            incoming,
            kind,
            message_bytes,
            declared,
            received: BytesMut::new(),
            end: ObjectScanner::default(),
        }
    }

    /// Returns the next message, protobuf-encoded, or `None` at the end of the body. Not cancel
    /// safe: dropping the future may lose a message.
    ///
    /// # Errors
    ///
    /// If the JSON is invalid or too large, arrives too slowly, or if there is no memory for it.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let length = loop {
            if let Some(length) = self.end.find(&self.received)? {
                break length;
            }
            if !self.end.has_begun() {
                // Only whitespace has arrived. Discard it, so that an idle stream neither times out
                // nor reaches the size limit.
                self.received = BytesMut::new();
                self.end = ObjectScanner::default();
            }

            if self.received.len() > self.message_bytes {
                return Err(self.reject_large().await);
            }
            match self.incoming.next(self.end.has_begun()).await.map_err(status::from_call_error)? {
                Some(data) => self.add(data).await?,
                None if self.received.is_empty() => return Ok(None),
                None => return Err(incomplete()),
            }
        };

        let json = self.received.split_to(length);
        let bytes = COPIES * length as u64;
        let extra = std::mem::take(&mut self.end).fields * STEP_BYTES;

        self.incoming.call.reserve_decoded(bytes, extra).await.map_err(status::from_call_error)?;
        self.incoming.restart();
        self.incoming.take_turns(length + PARSER_COST_BYTES).await;

        if bytes + extra <= BLOCKING_BYTES {
            return to_message(&self.kind, &json).map(Some);
        }
        let kind = self.kind.clone();
        offload::run(&self.incoming.call, move || to_message(&kind, &json))
            .await
            .map_err(status::from_call_error)?
            .map(Some)
    }

    /// Appends received bytes to the buffer, after reserving memory for them.
    ///
    /// If the call is not a long-lived stream and the client has declared the length of the body,
    /// the memory for the whole request is reserved at once.
    async fn add(&mut self, data: Bytes) -> Result<(), Status> {
        let length = (self.received.len() + data.len()) as u64;

        if self.incoming.call.is_long_lived() {
            self.incoming
                .call
                .reserve_request(COPIES * length)
                .await
                .map_err(status::from_call_error)?;
        } else if length > SMALL_BYTES {
            let expected = self.declared.unwrap_or(length.next_power_of_two());
            self.incoming
                .call
                .reserve_request(COPIES * expected.min(self.message_bytes as u64))
                .await
                .map_err(status::from_call_error)?;
            self.incoming.restart();
        }

        // Yield to other tasks here too. Scanning takes time, and a megabyte may arrive before any
        // message is complete.
        self.incoming.take_turns(data.len()).await;
        self.received.extend_from_slice(&data);
        Ok(())
    }

    /// Discards the rest of an oversized request, and returns the error for it. If the body were
    /// left unread, the connection would close before the client has read the error.
    async fn reject_large(&mut self) -> Status {
        self.received = BytesMut::new();
        self.incoming.call.end_request();
        while let Ok(Some(_)) = self.incoming.next(true).await {}
        let limit = self.message_bytes;
        Status::resource_exhausted(format!("JSON message exceeds the limit of {limit} bytes"))
    }
}

fn incomplete() -> Status {
    Status::invalid_argument("unexpected EOF")
}

/// Finds the end of a JSON object that arrives in chunks, scanning each byte once.
#[derive(Debug, Default)]
struct ObjectScanner {
    /// How many bytes have been scanned.
    read: usize,
    /// The nesting depth.
    depth: usize,
    /// An upper bound on the number of fields and list items so far.
    fields: u64,
    is_string: bool,
    is_escaped: bool,
}

impl ObjectScanner {
    /// Returns the length of the first object, including leading whitespace, or `None` if the
    /// object is incomplete. `bytes` must start with the bytes that were passed in the previous
    /// call.
    fn find(&mut self, bytes: &[u8]) -> Result<Option<usize>, Status> {
        while let Some(byte) = self.next_byte(bytes) {
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.is_string => self.is_escaped = true,
                b'"' if self.has_begun() => self.is_string = !self.is_string,
                b'{' => {
                    self.depth += 1;
                    self.fields += 1;
                }
                b',' if self.has_begun() => self.fields += 1,
                b'}' if self.depth > 1 => self.depth -= 1,
                b'}' if self.depth == 1 => return Ok(Some(self.read)),
                _ if self.has_begun() => {}
                _ => return Err(Status::invalid_argument("a message must be a JSON object")),
            }
        }
        Ok(None)
    }

    /// Reads the next byte, skipping whitespace and the plain text of strings.
    fn next_byte(&mut self, bytes: &[u8]) -> Option<u8> {
        let unread = &bytes[self.read..];
        if !self.is_string {
            self.read += unread.len() - unread.trim_ascii_start().len();
        } else if !self.is_escaped {
            self.read += memchr2(b'"', b'\\', unread).unwrap_or(unread.len());
        }
        let byte = *bytes.get(self.read)?;
        self.read += 1;
        Some(byte)
    }

    fn has_begun(&self) -> bool {
        self.depth > 0
    }
}

/// Converts an encoded message to JSON.
///
/// The conversion avoids [`prost_reflect::DynamicMessage`], which needs about 600 bytes of memory for each key in
/// a response. At that cost, a single range request over the whole store could exhaust memory.
///
/// # Errors
///
/// If the message is not valid.
pub(crate) fn from_message(kind: &MessageDescriptor, mut message: Bytes) -> Result<String, Status> {
    let mut json = String::with_capacity(message.len());
    let written =
        convert(COPIES * message.len() as u64, || write_message(kind, &mut message, &mut json));
    written.map_err(|error| Status::internal(format!("invalid response: {error}")))?;
    Ok(json)
}

fn write_message(
    kind: &MessageDescriptor,
    message: &mut Bytes,
    json: &mut String,
) -> Result<(), DecodeError> {
    json.push('{');

    // The elements of a repeated field are consecutive fields with the same tag.
    let mut last_tag = 0;
    let mut end = "";

    while message.has_remaining() {
        let (tag, wire_type) = decode_key(message)?;
        let Some(field) = kind.get_field(tag) else {
            skip_field(wire_type, tag, message, DecodeContext::default())?;
            continue;
        };

        if tag == last_tag {
            json.push(',');
        } else {
            let comma = if last_tag == 0 { "" } else { "," };
            let start = if field.is_list() { "[" } else { "" };
            push(json, format_args!("{end}{comma}\"{}\":{start}", field.name()));
            last_tag = tag;
            end = if field.is_list() { "]" } else { "" };
        }

        if field.is_packed() && wire_type == WireType::LengthDelimited {
            let mut numbers = content(message)?;
            while numbers.has_remaining() {
                write_value(&field.kind(), &mut numbers, json)?;
                json.push_str(if numbers.has_remaining() { "," } else { "" });
            }
        } else {
            write_value(&field.kind(), message, json)?;
        }
    }

    json.push_str(end);
    json.push('}');
    Ok(())
}

fn write_value(kind: &Kind, message: &mut Bytes, json: &mut String) -> Result<(), DecodeError> {
    match kind {
        Kind::Message(kind) => write_message(kind, &mut content(message)?, json)?,
        Kind::Bytes => {
            json.push('"');
            BASE64_STANDARD.encode_string(content(message)?, json);
            json.push('"');
        }
        Kind::String => {
            let text = content(message)?;
            let text = String::from_utf8_lossy(&text);
            push(json, format_args!("{}", serde_json::Value::from(text)));
        }
        Kind::Bool => json.push_str(if decode_varint(message)? == 0 { "false" } else { "true" }),
        Kind::Int64 => push(json, format_args!("\"{}\"", decode_varint(message)? as i64)),
        Kind::Uint64 => push(json, format_args!("\"{}\"", decode_varint(message)?)),
        Kind::Int32 => push(json, format_args!("{}", decode_varint(message)? as i32)),
        Kind::Uint32 => push(json, format_args!("{}", decode_varint(message)? as u32)),
        Kind::Float => {
            let mut number = 0.0;
            let context = DecodeContext::default();
            prost::encoding::float::merge(WireType::ThirtyTwoBit, &mut number, message, context)?;
            json.push_str(&serde_json::to_string(&number).expect("serialize a number to memory"));
        }
        Kind::Enum(kind) => {
            let number = decode_varint(message)? as i32;
            match kind.get_value(number) {
                Some(value) => push(json, format_args!("\"{}\"", value.name())),
                None => push(json, format_args!("{number}")),
            }
        }
        kind => unreachable!("no response has a field of kind {kind:?}"),
    }
    Ok(())
}

/// Reads a length-delimited protobuf field, and returns its content.
fn content(message: &mut Bytes) -> Result<Bytes, DecodeError> {
    let mut field = Bytes::new();
    let context = DecodeContext::default();
    prost::encoding::bytes::merge(WireType::LengthDelimited, &mut field, message, context)?;
    Ok(field)
}

fn push(json: &mut String, text: std::fmt::Arguments<'_>) {
    json.write_fmt(text).expect("writing to a String cannot fail");
}

#[cfg(test)]
pub(super) mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use axum::body::Body;
    use balsa_http_server::Call;
    use balsa_kv_service::MemoryLimit;
    use balsa_proto::balsa::monitor::v1::Load;
    use balsa_proto::{etcdserverpb as wire, mvccpb};
    use futures_util::stream;
    use http::HeaderMap;
    use prost::Message;
    use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};

    use super::*;
    use crate::metrics::Metrics;

    fn pool() -> DescriptorPool {
        DescriptorPool::decode(balsa_proto::FILE_DESCRIPTOR_SET).expect("the descriptors are valid")
    }

    pub(crate) fn kind(name: &str) -> MessageDescriptor {
        let name = format!("etcdserverpb.{name}");
        pool().get_message_by_name(&name).expect("etcd has the message")
    }

    /// Asserts that `from_message` and `prost_reflect` produce the same JSON.
    #[track_caller]
    fn assert_written_as_by_the_library(name: &str, message: &impl Message) {
        let encoded = Bytes::from(message.encode_to_vec());
        let dynamic = DynamicMessage::decode(kind(name), encoded.clone());
        let mut json = serde_json::Serializer::new(Vec::new());
        let options = SerializeOptions::new().use_proto_field_name(true);
        let written = dynamic
            .expect("the message is valid")
            .serialize_with_options(&mut json, &options)
            .map(|()| String::from_utf8(json.into_inner()).expect("JSON is UTF-8"));
        let ours = from_message(&kind(name), encoded).expect("the message is valid");
        assert_eq!(ours, written.expect("serialize the message"));
    }

    #[test]
    fn responses_are_written_as_by_the_library() {
        let header =
            wire::ResponseHeader { member_id: u64::MAX, revision: -1, ..Default::default() };
        let kv =
            mvccpb::KeyValue { key: "a".into(), value: "\0\u{ff}b".into(), ..Default::default() };
        let range = wire::RangeResponse {
            header: Some(header),
            kvs: vec![kv.clone(), mvccpb::KeyValue::default(), kv],
            more: true,
            count: 3,
        };
        assert_written_as_by_the_library("RangeResponse", &range);
        assert_written_as_by_the_library("RangeResponse", &wire::RangeResponse::default());
        let response = wire::response_op::Response::ResponseRange(range);
        let responses = vec![wire::ResponseOp { response: Some(response) }; 2];
        let txn = wire::TxnResponse { header: None, succeeded: true, responses };
        assert_written_as_by_the_library("TxnResponse", &txn);
        let errors = vec!["\"no\" leader\n".to_owned(), "ü\u{7f}".to_owned(), String::new()];
        let status = wire::StatusResponse { errors, is_learner: true, ..Default::default() };
        assert_written_as_by_the_library("StatusResponse", &status);
        let hash = wire::HashKvResponse { hash: u32::MAX, ..Default::default() };
        assert_written_as_by_the_library("HashKVResponse", &hash);
        let of_kind = |alarm| wire::AlarmMember { member_id: 1, alarm };
        let alarms = wire::AlarmResponse { header: None, alarms: vec![of_kind(1), of_kind(7)] };
        assert_written_as_by_the_library("AlarmResponse", &alarms);
        let packed = wire::WatchCreateRequest { filters: vec![1, 0, 1], ..Default::default() };
        assert_written_as_by_the_library("WatchCreateRequest", &packed);
    }

    #[test]
    fn a_float_is_written_as_a_number() {
        let kind = pool().get_message_by_name("balsa.monitor.v1.Load").expect("look up a message");
        let load = Load { reads_per_second: 0.1, ..Load::default() };
        let json = from_message(&kind, load.encode_to_vec().into()).expect("the message is valid");
        assert_eq!(json, r#"{"reads_per_second":0.1}"#);
    }

    #[test]
    fn all_fields_of_the_api_can_be_written() {
        for message in pool().all_messages() {
            let is_for_members = ["balsa.raft.", "balsa.kv."]
                .iter()
                .any(|package| message.full_name().starts_with(package));
            for field in message.fields() {
                let is_known = match field.kind() {
                    Kind::Message(_) | Kind::Enum(_) | Kind::Bytes | Kind::String => true,
                    Kind::Int64 | Kind::Uint64 | Kind::Int32 | Kind::Uint32 | Kind::Bool => true,
                    Kind::Float => true,
                    _ => is_for_members,
                };
                assert!(is_known && !field.is_map(), "{}", field.full_name());
            }
        }
    }

    #[tokio::test]
    async fn other_tasks_run_while_a_long_body_is_scanned() {
        let pools = MemoryLimit::from_bytes(0).pools();
        let connection = Metrics::default().clients().open(None, &pools, None);
        let call = Call::begin(&connection, &HeaderMap::new()).expect("there is room for a call");
        let chunks = vec![Ok::<_, Infallible>(" ".repeat(1000)); 100];
        let body = Body::from_stream(stream::iter(chunks));
        let incoming = BodyReader::new(body, call, Duration::from_secs(60));
        let mut messages = JsonMessages::new(incoming, kind("PutRequest"), 1 << 20, None);

        let other = tokio::spawn(async {});
        assert_eq!(messages.next().await.expect("whitespace is valid"), None);
        assert!(other.is_finished());
    }

    #[test]
    fn the_end_of_an_object_is_found_in_any_chunks() {
        let text = r#" {"a":"}\"\\", "b\n" : {"c":[{}]} } {"#;
        let expected = text.len() - 2;
        for first in 0..text.len() {
            let mut end = ObjectScanner::default();
            let bytes = text.as_bytes();
            let found = end.find(&bytes[..first]).expect("scan a JSON object");
            let found = found.or_else(|| end.find(bytes).expect("scan a JSON object"));
            assert_eq!(found, Some(expected), "cut at {first}");
        }
        for wrong in ["null", " [", "\"{\"", "}", "1"] {
            assert!(ObjectScanner::default().find(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }
}
