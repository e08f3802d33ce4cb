//! Lists, raises and clears alarms.

use balsa_kv_statemachine::auth::Caller;
use balsa_kv_statemachine::limits::MAX_ALARMS;
use balsa_kv_statemachine::{
    Alarm, AlarmAction, AlarmKind, AlarmRequest, AlarmSource, Operation, Response,
};
use balsa_raft_core::NodeId;

use crate::error::Error;

use super::{Consistency, Identity, Maintenance};

impl Maintenance<'_> {
    /// The raised alarms of all members.
    ///
    /// # Errors
    ///
    /// If the read is linearizable: [`Error::TimedOut`] without a quorum, or [`Error::Stopped`].
    pub async fn alarms(self, consistency: Consistency) -> Result<Vec<Alarm>, Error> {
        let view = self.backend.view(consistency).await?;
        Ok(self.backend.inner.alarms(&view))
    }

    /// Raises an alarm, which stays until [`Maintenance::clear_alarm`] clears it. As in etcd, it
    /// may name any member. The number of alarms is limited to a thousand.
    ///
    /// # Errors
    ///
    /// [`Error::TooManyRequests`] if there are already 1,000 alarms. After [`Error::TimedOut`] or
    /// [`Error::Stopped`], the alarm may still be raised; see [`Error::is_outcome_unknown`].
    pub async fn raise_alarm(self, alarm: Alarm) -> Result<(), Error> {
        let raised = self.backend.inner.reader.alarms();
        if raised.iter().count() >= MAX_ALARMS && raised.source(alarm).is_none() {
            return Err(Error::TooManyRequests);
        }
        self.change_alarm(AlarmAction::Raise, alarm).await.map(|_| ())
    }

    /// Clears an alarm, whichever member raised it. Returns whether the alarm was active.
    ///
    /// A cleared `NOSPACE` alarm is raised again by the next put that exceeds the quota. A
    /// `NOSPACE` alarm that is caused by full disks cannot be cleared, but ends by itself once
    /// there is free space.
    ///
    /// # Errors
    ///
    /// After [`Error::TimedOut`] or [`Error::Stopped`], the alarm may still be cleared; see
    /// [`Error::is_outcome_unknown`].
    pub async fn clear_alarm(self, alarm: Alarm) -> Result<bool, Error> {
        Ok(self.change_alarm(AlarmAction::Clear, alarm).await?.is_some())
    }

    /// Checks that a write through this node commits, and reaches this node's own disk. The write
    /// changes nothing, and needs no permission.
    ///
    /// # Errors
    ///
    /// [`Error::TimedOut`] without a quorum or if the disk hangs, or [`Error::Stopped`].
    pub async fn check_writes(self) -> Result<(), Error> {
        let node = self.backend.with_identity(Identity::from(Caller::Node));
        let never_raised = Alarm { kind: AlarmKind::NONE, member: NodeId(0) };
        node.maintenance().clear_alarm(never_raised).await?;
        let is_durable = self.backend.inner.replica.wait_for_own_disk().await;
        is_durable.then_some(()).ok_or(Error::TimedOut)
    }

    async fn change_alarm(self, action: AlarmAction, alarm: Alarm) -> Result<Option<Alarm>, Error> {
        let request = AlarmRequest { action, alarm, source: AlarmSource::Operator };
        match self.backend.write(Operation::Alarm(request)).await? {
            Response::Alarm(alarm) => Ok(alarm),
            _ => unreachable!("the response to an alarm request is an alarm response"),
        }
    }
}
