//! Alarms.

use std::fmt;

use balsa_raft_core::NodeId;

/// The type of an alarm, numbered as in etcd. Unknown numbers are stored but have no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AlarmKind(pub u32);

impl AlarmKind {
    /// No alarm. etcd's API cannot raise it.
    pub const NONE: AlarmKind = AlarmKind(0);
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

impl Alarm {
    /// The upper half of a fence's member id. In hexadecimal, it resembles "fenced".
    const FENCE_PREFIX: u64 = 0xfe9c_ed00;

    /// A fence: the alarm `CORRUPT` for a made-up member, which only stops writes. Fences with
    /// different numbers are raised and cleared independently.
    pub fn fence(number: u32) -> Alarm {
        let member = NodeId(Alarm::FENCE_PREFIX << 32 | u64::from(number));
        Alarm { kind: AlarmKind::CORRUPT, member }
    }

    /// Whether this is a [fence](Alarm::fence).
    pub fn is_fence(self) -> bool {
        self == Alarm::fence(self.member.0 as u32)
    }

    /// Whether this says that some data is corrupt.
    pub fn is_corruption(self) -> bool {
        self.kind == AlarmKind::CORRUPT && !self.is_fence()
    }
}
