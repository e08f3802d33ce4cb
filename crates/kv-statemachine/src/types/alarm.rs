//! Alarm kinds, and the request that raises or clears an alarm.

use std::fmt;

use raft_core::NodeId;

/// The problem. The numbers are etcd's. Unknown numbers are stored, but have no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AlarmKind(pub u32);

impl AlarmKind {
    /// A member has no space left for more data.
    pub const NO_SPACE: AlarmKind = AlarmKind(1);
    /// A member's data are damaged.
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

/// One alarm. Each member has at most one of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Alarm {
    /// The problem.
    pub kind: AlarmKind,
    /// The member that has the problem. etcd's clients may name any number.
    pub member: NodeId,
}

/// Who raises or clears an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlarmSource {
    /// The member itself, which checks its disk.
    Member,
    /// An administrator, through the API.
    Operator,
}

/// Whether to raise or to clear an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlarmAction {
    /// Raise it. If a member raised it and then an operator raises it too, only an operator can
    /// clear it.
    Raise,
    /// Clear it. A member cannot clear what an operator has raised.
    Clear,
}

/// Raises or clears an alarm. Does not raise the revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AlarmRequest {
    /// The action.
    pub action: AlarmAction,
    /// The alarm.
    pub alarm: Alarm,
    /// Who requests it.
    pub source: AlarmSource,
}
