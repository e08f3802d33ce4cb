//! The message `Append`, with a limit on how many entries are decoded.
//!
//! An encoded entry of two bytes becomes a value of about ninety bytes, so a frame full of them
//! would need more than forty times its length in memory. Generated code decodes all entries. So
//! this message is written by hand, according to `balsa/raft/v1/peer.proto`.

use bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType, message, skip_field, uint64};
use prost::{DecodeError, Message};

use crate::balsa::raft::v1::{Entry, LogId};

/// The maximum number of entries in one append.
pub const MAX_ENTRIES: usize = 1 << 16;

const PREV: u32 = 1;
const ENTRIES: u32 = 2;
const COMMIT: u32 = 3;

/// Entries for a follower's log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Append {
    /// The position of the entry before them.
    pub prev: Option<LogId>,
    /// The entries. If there were more than [`MAX_ENTRIES`], it has one more than that, and the
    /// receiver must reject the message.
    pub entries: Vec<Entry>,
    /// The commit index.
    pub commit: u64,
}

impl Message for Append {
    fn encode_raw(&self, out: &mut impl BufMut) {
        if let Some(prev) = &self.prev {
            message::encode(PREV, prev, out);
        }
        message::encode_repeated(ENTRIES, &self.entries, out);
        if self.commit != 0 {
            uint64::encode(COMMIT, &self.commit, out);
        }
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        bytes: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match tag {
            PREV => {
                let prev = self.prev.get_or_insert_default();
                message::merge(wire_type, prev, bytes, context)
            }
            ENTRIES if self.entries.len() <= MAX_ENTRIES => {
                message::merge_repeated(wire_type, &mut self.entries, bytes, context)
            }
            COMMIT => uint64::merge(wire_type, &mut self.commit, bytes, context),
            _ => skip_field(wire_type, tag, bytes, context),
        }
    }

    fn encoded_len(&self) -> usize {
        let prev = self.prev.as_ref().map_or(0, |prev| message::encoded_len(PREV, prev));
        let entries = message::encoded_len_repeated(ENTRIES, &self.entries);
        let commit = if self.commit == 0 { 0 } else { uint64::encoded_len(COMMIT, &self.commit) };
        prev + entries + commit
    }

    fn clear(&mut self) {
        *self = Append::default();
    }
}
