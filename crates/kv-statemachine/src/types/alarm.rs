//! Alarm kinds, and the request that raises or clears an alarm.

use std::fmt;

use balsa_raft_core::NodeId;

/// The type of an alarm, numbered as in etcd. Unknown numbers are stored but have no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AlarmKind(pub u32);

impl AlarmKind {
    /// A member has no space left for more data.
    pub const NO_SPACE: AlarmKind = AlarmKind(1);
    /// A member's data is corrupt.
    pub const CORRUPT: AlarmKind = AlarmKind(2);
}

impl fmt::Display for AlarmKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            AlarmKind::NO_SPACE => f.write_str("NOSPACE"),
            AlarmKind::CORRUPT => f.write_str("CORRUPT"),
            AlarmKind(number) => number.fmt(f),
        }
    }
}

/// An alarm. Each member has at most one of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Alarm {
    /// The problem.
    pub kind: AlarmKind,
    /// The affected member. etcd clients may pass any number.
    pub member: NodeId,
}

/// Who raises or clears an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlarmSource {
    /// The member itself, which monitors its disk.
    Member,
    /// An administrator, through the API.
    Operator,
}

/// Whether to raise or to clear an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlarmAction {
    /// Raise the alarm. If an operator raises an alarm that the member has already raised, only an
    /// operator can clear it from then on.
    Raise,
    /// Clear the alarm. A member cannot clear an alarm that an operator raised.
    Clear,
}

/// Raises or clears an alarm. Does not increment the revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AlarmRequest {
    /// The action.
    pub action: AlarmAction,
    /// The alarm.
    pub alarm: Alarm,
    /// The requester.
    pub source: AlarmSource,
}
