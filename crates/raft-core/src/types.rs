//! Basic types: ids, terms, indexes and time.

use std::fmt;
use std::time::Duration;

/// The id of a member. A removed member's id is never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct NodeId(pub u64);

/// Formats the id like `n1`, for tests and traces. Messages for operators use `{:x}`, which shows
/// only the hexadecimal number.
impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{:x}", self.0)
    }
}

impl fmt::LowerHex for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::LowerHex::fmt(&self.0, f)
    }
}

/// Identifies one run of a node's process. It is a random number that is drawn at each start, so
/// that peers can tell a restarted process from its predecessor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Incarnation(pub u64);

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// A Raft term (Raft paper, section 5.1). Term 0 is before the first election.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Term(pub u64);

impl Term {
    /// Before the first election.
    pub const ZERO: Term = Term(0);

    /// The highest valid term, which no cluster reaches. Messages with a higher term are ignored,
    /// so terms never overflow.
    ///
    /// No election is possible after this term, so a faulty member could block all elections by
    /// sending it. The core does not protect against that, because it trusts the members.
    pub const LAST: Term = Term(u64::MAX / 2);

    /// The term after this one.
    pub fn next(self) -> Term {
        Term(self.0 + 1)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// An index in the replicated log. The first entry has index 1. Index 0 belongs to the bootstrap
/// snapshot, with which every node of a new cluster begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Index(pub u64);

impl Index {
    /// The bootstrap snapshot's index.
    pub const ZERO: Index = Index(0);

    /// The last valid index, which no log reaches. A message with a later index is ignored.
    pub const LAST: Index = Index(u64::MAX / 2);

    /// The index after this one.
    pub fn next(self) -> Index {
        Index(self.0 + 1)
    }

    /// The index before this one; 0 if this is 0.
    pub fn prev(self) -> Index {
        Index(self.0.saturating_sub(1))
    }

    /// The distance from `other` up to this index; 0 if `other` is not lower.
    pub fn distance_from(self, other: Index) -> u64 {
        self.0.saturating_sub(other.0)
    }
}

impl fmt::Display for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The term and index of one log entry. If two logs have an entry with the same `LogId`, they are
/// identical up to that entry (Log Matching, Raft paper, section 5.3).
///
/// Values are ordered by term and then by index, so the log with the greater last `LogId` is the
/// more up-to-date one (section 5.4.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogId {
    /// The entry's term.
    pub term: Term,
    /// The entry's index.
    pub index: Index,
}

impl LogId {
    /// The position of the bootstrap snapshot.
    pub const ZERO: LogId = LogId { term: Term::ZERO, index: Index::ZERO };

    /// Creates a position from raw numbers.
    pub fn new(term: u64, index: u64) -> LogId {
        LogId { term: Term(term), index: Index(index) }
    }
}

/// `7@3` is index 7 in term 3.
impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

/// A node's current term and its vote in that term. The two must be written atomically. If they
/// were written separately, a crash in between could let the node vote twice in a term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HardState {
    /// The latest term this node has seen.
    pub term: Term,
    /// The node it voted for in that term.
    pub vote: Option<NodeId>,
}

impl fmt::Display for HardState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.vote {
            Some(vote) => write!(f, "term {} vote {vote}", self.term),
            None => write!(f, "term {}", self.term),
        }
    }
}

/// A reading of the caller's monotonic clock, in microseconds since an arbitrary start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// A time that never arrives.
    pub const NEVER: Time = Time(u64::MAX);

    /// The time `duration` later, at most [`Time::NEVER`].
    pub fn after(self, duration: Duration) -> Time {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        Time(self.0.saturating_add(micros))
    }

    /// The duration since `earlier`; zero if `earlier` is later than this time.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Time::NEVER => f.write_str("never"),
            Time(micros) => write!(f, "{}.{:03}ms", micros / 1000, micros % 1000),
        }
    }
}

/// The sequence number of a write to the log's disk. It restarts at 1 with each process; 0 means
/// that nothing has been written yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteSeq(pub u64);

impl fmt::Display for WriteSeq {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "w{}", self.0)
    }
}

/// The caller's opaque id for a proposal, read, membership change or transfer. The response carries
/// it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}", self.0)
    }
}

/// The id of a follower's request to its leader: either a forwarded write, or a ReadIndex request
/// for a batch of reads. The two kinds are numbered separately, so their ids may coincide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RequestId {
    /// The node that makes the request.
    pub node: NodeId,
    /// The node's incarnation, so that a restarted node does not accept a response meant for its
    /// previous process.
    pub incarnation: Incarnation,
    /// Increases within that incarnation.
    pub counter: u64,
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.node, self.incarnation, self.counter)
    }
}

/// The id of one snapshot transfer. It is unique, and the acknowledgement carries it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct TransferId {
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    /// Increases within that incarnation.
    pub counter: u64,
}

impl fmt::Display for TransferId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.incarnation, self.counter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_shown_in_milliseconds() {
        assert_eq!(Time(1_002_030).to_string(), "1002.030ms");
        assert_eq!(Time::NEVER.to_string(), "never");
    }
}
