//! Log entries.

use std::fmt;

use bytes::Bytes;

use crate::types::{Index, LogId, RequestId, Term};

/// The kind of an entry.
///
/// This is a number rather than an enum, so that entries of unknown kinds can be decoded. A node
/// that receives an entry of an unknown kind stops with an error, because it must not skip an entry
/// that other nodes apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct EntryKind(pub u8);

impl EntryKind {
    /// No content: a new leader's first entry (Raft paper, section 8).
    pub const NOOP: EntryKind = EntryKind(0);
    /// A command for the state machine.
    pub const COMMAND: EntryKind = EntryKind(1);
    /// A [`Membership`](crate::Membership), which takes effect as soon as it is appended.
    pub const MEMBERSHIP: EntryKind = EntryKind(2);

    /// Whether this version knows the kind.
    pub fn is_known(self) -> bool {
        self.0 <= EntryKind::MEMBERSHIP.0
    }
}

impl fmt::Display for EntryKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            EntryKind::NOOP => f.write_str("noop"),
            EntryKind::COMMAND => f.write_str("command"),
            EntryKind::MEMBERSHIP => f.write_str("membership"),
            EntryKind(other) => write!(f, "kind {other}"),
        }
    }
}

/// One entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Entry {
    /// The term of the leader that appended it.
    pub term: Term,
    /// The entry's index in the log.
    pub index: Index,
    /// Whether the entry is a command, a membership or a no-op.
    pub kind: EntryKind,
    /// The version of the payload's encoding. The state machine defines it.
    pub format: u8,
    /// The content. The core reads it only if it is a membership.
    pub payload: Bytes,
    /// The id of the write, if a follower forwarded the write to the leader. When that follower
    /// applies the entry, it uses this id to find the waiting client. The core does not read the
    /// id.
    pub request: Option<RequestId>,
}

impl Entry {
    /// The fixed number of bytes that [`Entry::size`] adds to the payload, so that empty entries
    /// count towards the limits too.
    pub const OVERHEAD: u64 = 32;

    /// Term and index.
    pub fn position(&self) -> LogId {
        LogId { term: self.term, index: self.index }
    }

    /// The size that counts towards all byte limits: the payload plus [`Entry::OVERHEAD`].
    pub fn size(&self) -> u64 {
        self.payload.len() as u64 + Entry::OVERHEAD
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.position(), self.kind)?;
        if let Some(request) = self.request {
            write!(f, " request={request}")?;
        }
        if self.kind == EntryKind::COMMAND {
            write!(f, " {}", self.payload.escape_ascii())?;
        }
        Ok(())
    }
}

/// Displays entries as a list in brackets.
pub(crate) struct EntryList<'a>(pub(crate) &'a [Entry]);

impl fmt::Display for EntryList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[")?;
        for (i, entry) in self.0.iter().enumerate() {
            write!(f, "{}{entry}", if i == 0 { "" } else { ", " })?;
        }
        f.write_str("]")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_without_content_counts_in_the_limits_too() {
        let entry = |payload| Entry {
            term: Term(1),
            index: Index(1),
            kind: EntryKind::COMMAND,
            format: 0,
            payload: Bytes::from_static(payload),
            request: None,
        };
        assert_eq!(entry(b"").size(), 32);
        assert_eq!(entry(b"12345").size(), 37);
    }
}
