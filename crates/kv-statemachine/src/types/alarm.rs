//! Alarm kinds, and the request that raises or clears an alarm.

pub use balsa_kv_types::{Alarm, AlarmKind};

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
