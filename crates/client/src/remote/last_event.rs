//! The last event of a remote watch, by which it recognizes the cluster's history.

use balsa_kv_types::{Event, EventKind, KeyValue, Revision};
use balsa_proto::mvccpb;
use bytes::Bytes;

use super::responses;

/// Buffers of up to this size are kept for the next event, even if that is smaller.
const KEPT_BYTES: usize = 4 << 10;

/// A copy of an event. The event's own bytes are part of the stream's buffer, which could not be
/// reused while they are held.
#[derive(Debug, Default)]
pub(super) struct LastEvent {
    is_put: bool,
    /// The event's version, without its key and value.
    version: KeyValue,
    key_bytes: usize,
    key_and_value: Vec<u8>,
}

impl LastEvent {
    /// Converts the events of a response, and remembers the last one.
    pub(super) fn convert(&mut self, events: Vec<mvccpb::Event>) -> Vec<Event> {
        let events: Vec<Event> = events.into_iter().map(responses::event).collect();
        if let Some(Event { kind, kv, .. }) = events.last() {
            self.is_put = *kind == EventKind::Put;
            self.version = KeyValue { key: Bytes::new(), value: Bytes::new(), ..*kv };
            self.key_bytes = kv.key.len();
            self.key_and_value.clear();
            self.key_and_value.shrink_to(KEPT_BYTES.max(2 * (kv.key.len() + kv.value.len())));
            self.key_and_value.extend_from_slice(&kv.key);
            self.key_and_value.extend_from_slice(&kv.value);
        }
        events
    }

    /// The event's revision; [`Revision::NONE`] if there has been no event.
    pub(super) fn revision(&self) -> Revision {
        self.version.mod_revision
    }

    pub(super) fn key(&self) -> Bytes {
        Bytes::copy_from_slice(&self.key_and_value[..self.key_bytes])
    }

    /// What a read of the key at the event's revision finds.
    pub(super) fn outcome(&self) -> Option<KeyValue> {
        let value = Bytes::copy_from_slice(&self.key_and_value[self.key_bytes..]);
        self.is_put.then(|| KeyValue { key: self.key(), value, ..self.version })
    }
}
