//! Encodes watch events and lists without copying their large values.
//!
//! prost encodes a message into one buffer. Here, a message becomes a sequence of chunks instead.
//! Each large value is a chunk that shares the value's memory, and the chunks between them hold
//! everything else. Together, they are the bytes that prost would have produced.

use std::collections::VecDeque;
use std::mem::take;

use balsa_http_server::Call;
use balsa_memory_budget::Permit;
use balsa_proto::etcdserverpb::{RangeResponse, WatchResponse};
use balsa_proto::mvccpb::{Event, KeyValue};
use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, message};

/// Smaller values are copied, which costs less than sending another chunk.
const MIN_SHARED_BYTES: usize = 32 << 10;

// The numbers of the fields that lead to a value.
const RANGE_KVS: u32 = 2;
const WATCH_EVENTS: u32 = 11;
const EVENT_KV: u32 = 2;
const EVENT_PREV_KV: u32 = 3;
const KV_VALUE: u32 = 5;

/// Encoded bytes that have not been sent yet.
#[derive(Default)]
pub(crate) struct Chunks {
    finished: VecDeque<Bytes>,
    /// The bytes that follow the finished chunks.
    last: BytesMut,
    /// The memory of the chunks, once the first of several has been taken.
    memory: Vec<Permit>,
}

impl Chunks {
    pub(crate) fn len(&self) -> usize {
        self.finished.iter().map(Bytes::len).sum::<usize>() + self.last.len()
    }

    /// Appends the prefix of an uncompressed gRPC message.
    pub(crate) fn put_prefix(&mut self, length: i32) {
        self.last.put_u8(0);
        self.last.put_i32(length);
    }

    /// Appends any message, by copying it.
    pub(crate) fn put_message(&mut self, message: impl Message) {
        self.last.reserve(message.encoded_len());
        message.encode_raw(&mut self.last);
    }

    pub(crate) fn put_range_response(&mut self, mut response: RangeResponse) {
        self.reserve(response.encoded_len(), &response.kvs);
        let kvs = take(&mut response.kvs);
        let header = response.header.take();

        self.put_message(RangeResponse { header, ..RangeResponse::default() });
        kvs.into_iter().for_each(|kv| self.put_key_value(RANGE_KVS, kv));
        self.put_message(response);
    }

    pub(crate) fn put_watch_response(&mut self, mut response: WatchResponse) {
        let kvs = response.events.iter().flat_map(|event| event.kv.iter().chain(&event.prev_kv));
        self.reserve(response.encoded_len(), kvs);
        let events = take(&mut response.events);

        self.put_message(response);
        for mut event in events {
            self.begin_field(WATCH_EVENTS, event.encoded_len());
            let kvs = [(EVENT_KV, event.kv.take()), (EVENT_PREV_KV, event.prev_kv.take())];
            Event::encode_raw(&event, &mut self.last);
            for (field, kv) in kvs {
                kv.into_iter().for_each(|kv| self.put_key_value(field, kv));
            }
        }
    }

    /// Takes the next chunk. The memory that `call` holds for the response is handed back to it bit
    /// by bit, so that the chunks that still wait here remain charged to the budget.
    pub(crate) fn next(&mut self, call: &Call) -> Option<Bytes> {
        let chunk = self.finished.pop_front().unwrap_or_else(|| take(&mut self.last).freeze());
        if self.finished.is_empty() && self.last.is_empty() {
            self.memory.drain(..).for_each(|permit| call.hold(permit));
        } else {
            self.memory.append(&mut call.take_held());
            for permit in &mut self.memory {
                call.hold(permit.split(chunk.len() as u64 - call.held()));
            }
        }
        (!chunk.is_empty()).then_some(chunk)
    }

    /// Allocates the memory for a message of `bytes` bytes, which contains `kvs`.
    fn reserve<'a>(&mut self, bytes: usize, kvs: impl IntoIterator<Item = &'a KeyValue>) {
        let values = kvs.into_iter().map(|kv| kv.value.len());
        self.last.reserve(bytes - values.filter(|bytes| *bytes >= MIN_SHARED_BYTES).sum::<usize>());
    }

    fn put_key_value(&mut self, field: u32, mut kv: KeyValue) {
        if kv.value.len() < MIN_SHARED_BYTES {
            return message::encode(field, &kv, &mut self.last);
        }

        self.begin_field(field, kv.encoded_len());
        let value = take(&mut kv.value);
        let lease = take(&mut kv.lease);
        self.put_message(kv);
        self.begin_field(KV_VALUE, value.len());
        self.finished.extend([self.last.split().freeze(), value]);
        self.put_message(KeyValue { lease, ..KeyValue::default() });
    }

    fn begin_field(&mut self, field: u32, length: usize) {
        encode_key(field, WireType::LengthDelimited, &mut self.last);
        encode_varint(length as u64, &mut self.last);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use balsa_http_server::ClientRegistry;
    use balsa_memory_budget::{Pool, Pools};
    use balsa_proto::etcdserverpb::ResponseHeader;

    use super::*;

    fn call() -> Arc<Call> {
        let pools = Pools::from_fn(Pool::unlimited);
        let connection = Arc::new(ClientRegistry::default()).open(None, &pools, None);
        Call::begin(&connection, &http::HeaderMap::new()).unwrap()
    }

    fn kvs() -> Vec<KeyValue> {
        let kv = |(bytes, lease)| KeyValue {
            key: "k".into(),
            create_revision: 1,
            mod_revision: 2,
            version: 3,
            value: vec![7; bytes].into(),
            lease,
        };
        [(0, 0), (MIN_SHARED_BYTES, 4), (MIN_SHARED_BYTES - 1, 5), (1 << 20, 0)].map(kv).into()
    }

    fn drain(mut chunks: Chunks) -> Vec<Bytes> {
        let call = call();
        std::iter::from_fn(|| chunks.next(&call)).collect()
    }

    #[test]
    fn the_chunks_are_prosts_encoding_and_share_large_values() {
        let header = Some(ResponseHeader { revision: 9, ..ResponseHeader::default() });
        let kvs = kvs();
        let range = RangeResponse { header, kvs: kvs.clone(), more: true, count: 8 };
        let events = (0..kvs.len()).map(|at| Event {
            r#type: at as i32 % 2,
            kv: Some(kvs[at].clone()),
            prev_kv: kvs.get(at + 1).cloned(),
        });
        let watch =
            WatchResponse { header, watch_id: 6, events: events.collect(), ..Default::default() };
        let expected = [range.encode_to_vec(), watch.encode_to_vec()].concat();

        let mut chunks = Chunks::default();
        chunks.put_range_response(range);
        chunks.put_watch_response(watch);
        assert_eq!(chunks.len(), expected.len());
        let chunks = drain(chunks);

        assert!(chunks.concat() == expected);
        let shared = chunks.iter().filter(|chunk| chunk.as_ptr() == kvs[3].value.as_ptr());
        assert_eq!(shared.count(), 3);
    }

    #[test]
    fn the_chunks_that_wait_keep_their_memory() {
        let call = call();
        let responses = &call.accounts().responses;
        let mut chunks = Chunks::default();
        chunks.put_range_response(RangeResponse { kvs: kvs(), ..RangeResponse::default() });
        call.hold(responses.try_acquire(100).unwrap());
        call.hold(responses.try_acquire(chunks.len() as u64 - 100).unwrap());

        while let Some(chunk) = chunks.next(&call) {
            drop(call.chunk(chunk).unwrap());
            assert_eq!(responses.held(), chunks.len() as u64);
        }
    }
}
