//! The encoding of a membership in a log entry.
//!
//! Format 1 has the fields of [`Membership`] in this order. All numbers are little-endian:
//!
//! ```text
//!   members   count u32, then for each: id u64, has storage id u8, storage id u64,
//!             context length u32, context
//!   voters    count u32, then for each: id u64
//!   outgoing  as voters
//!   leaving   as voters
//!   removed   as voters
//!   flags     u8: 1 `LeaveMode::Explicit`, 2 the remaining fields follow
//!   read_replicas, evicted, diverged
//!             each as voters
//!   term_starts
//!             count u32, then for each: index u64, leader u64
//! ```
//!
//! Log entries and files contain it, so this format never changes. Another encoding gets another
//! format number.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{LeaveMode, Member, Membership};
use crate::history::TermStart;
use crate::types::{Incarnation, Index, NodeId};

const LEAVES_EXPLICITLY: u8 = 1;
const HAS_READ_REPLICAS: u8 = 2;

/// The bytes are not a membership in a known format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MembershipDecodeError(&'static str);

impl fmt::Display for MembershipDecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "not a membership: {}", self.0)
    }
}

impl std::error::Error for MembershipDecodeError {}

impl Membership {
    /// The format of [`Membership::encode`].
    pub const FORMAT: u8 = 1;

    /// Encodes the membership in the format [`Membership::FORMAT`]. Equal memberships have equal
    /// bytes.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u32_le(self.members.len() as u32);
        for (id, member) in &self.members {
            out.put_u64_le(id.0);
            out.put_u8(u8::from(member.storage_id.is_some()));
            out.put_u64_le(member.storage_id.unwrap_or(0));
            out.put_u32_le(member.context.len() as u32);
            out.put_slice(&member.context);
        }

        for ids in [&self.voters, &self.outgoing, &self.leaving, &self.removed] {
            put_ids(&mut out, ids);
        }

        let leave = match self.leave {
            LeaveMode::Auto => 0,
            LeaveMode::Explicit => LEAVES_EXPLICITLY,
        };
        if self.read_replicas.is_empty() && self.evicted.is_empty() {
            out.put_u8(leave);
        } else {
            out.put_u8(leave | HAS_READ_REPLICAS);
            put_ids(&mut out, &self.read_replicas);
            put_ids(&mut out, &self.evicted);
            put_ids(&mut out, &self.diverged);
            out.put_u32_le(self.term_starts.len() as u32);
            for start in &self.term_starts {
                out.put_u64_le(start.index.0);
                out.put_u64_le(start.leader.0);
            }
        }
        out.freeze()
    }

    /// Decodes the result of [`Membership::encode`].
    ///
    /// # Errors
    ///
    /// [`MembershipDecodeError`] if the format is unknown, or the bytes are truncated, too long or
    /// inconsistent.
    pub fn decode(format: u8, bytes: &[u8]) -> Result<Membership, MembershipDecodeError> {
        if format != Membership::FORMAT {
            return Err(MembershipDecodeError("unknown format"));
        }

        let mut reader = Reader { rest: bytes };
        let mut members = BTreeMap::new();
        for _ in 0..reader.u32()? {
            let id = NodeId(reader.u64()?);
            let has_storage_id = match reader.u8()? {
                0 => false,
                1 => true,
                _ => return Err(MembershipDecodeError("a flag is neither 0 nor 1")),
            };

            let storage_id = Some(reader.u64()?).filter(|_| has_storage_id);
            let length = reader.u32()? as usize;
            let context = Bytes::copy_from_slice(reader.take(length)?);
            if members.insert(id, Member { storage_id, context }).is_some() {
                return Err(MembershipDecodeError("a member is listed twice"));
            }
        }

        let voters = reader.ids()?;
        let outgoing = reader.ids()?;
        let leaving = reader.ids()?;
        let removed = reader.ids()?;
        let flags = reader.u8()?;
        let leave = match flags & !HAS_READ_REPLICAS {
            0 => LeaveMode::Auto,
            LEAVES_EXPLICITLY => LeaveMode::Explicit,
            _ => return Err(MembershipDecodeError("unknown flags")),
        };
        let (read_replicas, evicted, diverged, term_starts) = match flags & HAS_READ_REPLICAS {
            0 => Default::default(),
            _ => (reader.ids()?, reader.ids()?, reader.ids()?, reader.term_starts()?),
        };
        if flags & HAS_READ_REPLICAS != 0 && read_replicas.is_empty() && evicted.is_empty() {
            return Err(MembershipDecodeError("read replicas are announced, but none is listed"));
        }
        if !reader.rest.is_empty() {
            return Err(MembershipDecodeError("trailing bytes"));
        }

        let membership = Membership {
            members,
            voters,
            outgoing,
            leaving,
            removed,
            read_replicas,
            evicted,
            diverged,
            term_starts,
            leave,
        };
        if !membership.is_valid() {
            return Err(MembershipDecodeError("inconsistent contents"));
        }

        Ok(membership)
    }
}

fn put_ids(out: &mut BytesMut, ids: &BTreeSet<NodeId>) {
    out.put_u32_le(ids.len() as u32);
    ids.iter().for_each(|id| out.put_u64_le(id.0));
}

struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> Result<&'a [u8], MembershipDecodeError> {
        let (taken, rest) =
            self.rest.split_at_checked(length).ok_or(MembershipDecodeError("truncated"))?;
        self.rest = rest;
        Ok(taken)
    }

    fn u8(&mut self) -> Result<u8, MembershipDecodeError> {
        Ok(self.take(1)?.get_u8())
    }

    fn u32(&mut self) -> Result<u32, MembershipDecodeError> {
        Ok(self.take(4)?.get_u32_le())
    }

    fn u64(&mut self) -> Result<u64, MembershipDecodeError> {
        Ok(self.take(8)?.get_u64_le())
    }

    fn term_starts(&mut self) -> Result<Vec<TermStart>, MembershipDecodeError> {
        let mut starts = Vec::new();
        for _ in 0..self.u32()? {
            starts.push(TermStart { index: Index(self.u64()?), leader: Incarnation(self.u64()?) });
        }
        Ok(starts)
    }

    fn ids(&mut self) -> Result<BTreeSet<NodeId>, MembershipDecodeError> {
        let count = self.u32()?;
        let mut ids = BTreeSet::new();
        for _ in 0..count {
            if !ids.insert(NodeId(self.u64()?)) {
                return Err(MembershipDecodeError("an id is listed twice"));
            }
        }
        Ok(ids)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_bytes_are_rejected_with_the_reason() {
        let error = Membership::decode(2, &[]).expect_err("there is no format 2");
        assert_eq!(error.to_string(), "not a membership: unknown format");
    }
}
