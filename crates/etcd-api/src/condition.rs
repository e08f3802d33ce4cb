//! What the health checks make of this member's [`Diagnosis`].
//!
//! A test read cannot replace these checks. It succeeds in spite of damaged data, a hung disk, or
//! writes that do not commit.

use balsa_kv_service::{Cause, Condition, Diagnosis};

pub(crate) const HUNG_DISK: &str = "the log's disk hangs";
pub(crate) const DAMAGE: &str = "the member's data is damaged";
pub(crate) const STALLED: &str = "writes do not commit";
const LAGGING: &str = "this read replica is cut off or far behind";

/// Fails if clients are better off at another member.
pub(crate) fn check_clients_may_stay(diagnosis: &Diagnosis) -> Result<(), &'static str> {
    match diagnosis.condition {
        Condition::Serving => Ok(()),
        Condition::OutOfService | Condition::Unfit(Cause::Damage) => Err(DAMAGE),
        Condition::Unfit(_) => Err(HUNG_DISK),
        Condition::Lagging => Err(LAGGING),
    }
}

/// Also fails if this member cannot write, even if no other member can either.
///
/// Damage counts only if the cluster can do without this member, because some installations restart
/// a member that fails this check.
pub(crate) fn check_health(diagnosis: &Diagnosis) -> Result<(), &'static str> {
    check_clients_may_stay(diagnosis)?;
    if diagnosis.causes.contains(&Cause::HungDisk) {
        Err(HUNG_DISK)
    } else if diagnosis.is_stalled {
        Err(STALLED)
    } else {
        Ok(())
    }
}
