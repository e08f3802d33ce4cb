//! Encodings shared by several file formats: `meta` for a [`SnapshotMeta`], and `request` for an
//! optional [`RequestId`]. All integers are little-endian.
//!
//! ```text
//!   meta      term u64, index u64, membership format u8, length u32, membership
//!   request   u8: 0 none, 1 followed by node u64, incarnation u64, counter u64
//! ```

use balsa_raft_core::{
    HardState, Incarnation, Index, LogId, Membership, NodeId, RequestId, SnapshotMeta, Term,
};
use bytes::{Buf, BufMut};

pub(crate) fn put_position(out: &mut Vec<u8>, position: &LogId) {
    out.put_u64_le(position.term.0);
    out.put_u64_le(position.index.0);
}

/// Encodes a hard state as: term u64, has-vote u8, vote u64.
pub(crate) fn put_hard_state(out: &mut Vec<u8>, hard_state: &HardState) {
    out.put_u64_le(hard_state.term.0);
    out.put_u8(u8::from(hard_state.vote.is_some()));
    out.put_u64_le(hard_state.vote.unwrap_or_default().0);
}

pub(crate) fn put_meta(out: &mut Vec<u8>, meta: &SnapshotMeta) {
    let membership = meta.membership.encode();
    put_position(out, &meta.position);
    out.put_u8(Membership::FORMAT);
    out.put_u32_le(membership.len() as u32);
    out.put_slice(&membership);
}

pub(crate) fn put_request(out: &mut Vec<u8>, request: Option<RequestId>) {
    out.put_u8(u8::from(request.is_some()));
    if let Some(RequestId { node, incarnation, counter }) = request {
        out.put_u64_le(node.0);
        out.put_u64_le(incarnation.0);
        out.put_u64_le(counter);
    }
}

/// A cursor that decodes integers and bytes from a slice. Errors describe the malformed input.
pub(crate) struct Reader<'a> {
    pub(crate) rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(crate) fn take(&mut self, length: usize) -> Result<&'a [u8], &'static str> {
        let (taken, rest) = self.rest.split_at_checked(length).ok_or("its content is truncated")?;
        self.rest = rest;
        Ok(taken)
    }

    pub(crate) fn u8(&mut self) -> Result<u8, &'static str> {
        Ok(self.take(1)?.get_u8())
    }

    pub(crate) fn u32(&mut self) -> Result<u32, &'static str> {
        Ok(self.take(4)?.get_u32_le())
    }

    pub(crate) fn u64(&mut self) -> Result<u64, &'static str> {
        Ok(self.take(8)?.get_u64_le())
    }

    /// Reads a term. Rejects terms above [`Term::LAST`], so that incrementing cannot overflow.
    pub(crate) fn term(&mut self) -> Result<Term, &'static str> {
        let term = Term(self.u64()?);
        if term > Term::LAST { Err("it holds a term above the maximum") } else { Ok(term) }
    }

    /// Reads a position. Rejects indexes above [`Index::LAST`], so that incrementing cannot
    /// overflow.
    pub(crate) fn position(&mut self) -> Result<LogId, &'static str> {
        let term = self.term()?;
        let index = Index(self.u64()?);
        if index > Index::LAST {
            return Err("it holds an index above the maximum");
        }
        Ok(LogId { term, index })
    }

    pub(crate) fn request(&mut self) -> Result<Option<RequestId>, &'static str> {
        if self.u8()? == 0 {
            return Ok(None);
        }
        let node = NodeId(self.u64()?);
        let incarnation = Incarnation(self.u64()?);
        Ok(Some(RequestId { node, incarnation, counter: self.u64()? }))
    }

    pub(crate) fn meta(&mut self) -> Result<SnapshotMeta, &'static str> {
        let position = self.position()?;
        let format = self.u8()?;
        let length = self.u32()? as usize;
        let membership = Membership::decode(format, self.take(length)?)
            .map_err(|_| "it holds a membership that cannot be decoded")?;
        Ok(SnapshotMeta { position, membership })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_beyond_the_last_are_rejected() {
        let read = |term, index| {
            let mut bytes = Vec::new();
            put_position(&mut bytes, &LogId::new(term, index));
            Reader { rest: &bytes }.position()
        };
        let term = Term::LAST.0;
        let index = Index::LAST.0;
        assert_eq!(read(term, index), Ok(LogId::new(term, index)));
        assert!(read(term + 1, index).unwrap_err().contains("a term"));
        assert!(read(term, index + 1).unwrap_err().contains("an index"));
    }
}
