//! Alarms: a problem on one member that makes all members reject writes until it is resolved.
//!
//! | alarm | rejects |
//! |---|---|
//! | `NOSPACE` | puts, transactions that may put, and new leases |
//! | `CORRUPT` | all writes and compactions, except lease renewals, logins and changes to users |
//!
//! Alarms are replicated, so every replica rejects the same commands and alarms survive restarts. A
//! member raises its own alarm when its state reaches the quota, and clears it once the state has
//! shrunk. Only an operator can clear an alarm that an operator raised.

use std::collections::BTreeMap;
use std::sync::Arc;

use balsa_raft_core::NodeId;

use crate::types::alarm::{Alarm, AlarmAction, AlarmKind, AlarmRequest, AlarmSource};
use crate::types::error::KvError;
use crate::types::request::{LeaseTimeEvent, LeaseTimeRequest, Operation, RequestOp};
use crate::types::standby::StandbyCommand;

/// The per-key overhead on top of the key and value sizes, in bytes.
const PUT_OVERHEAD: u64 = 256;

/// The estimated size of a lease in the state, in bytes.
const LEASE_BYTES: u64 = 64;

/// The active alarms. Clones share the data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Alarms {
    raised: Arc<BTreeMap<Alarm, AlarmSource>>,
}

impl Alarms {
    /// Iterates over the active alarms and their sources.
    pub fn iter(&self) -> impl Iterator<Item = (Alarm, AlarmSource)> {
        self.raised.iter().map(|(alarm, source)| (*alarm, *source))
    }

    /// Returns who raised the alarm, or `None` if it is not active.
    pub fn source(&self, alarm: Alarm) -> Option<AlarmSource> {
        self.raised.get(&alarm).copied()
    }

    /// Whether any member has an alarm of this kind.
    pub fn is_raised(&self, kind: AlarmKind) -> bool {
        // Called for every write. Alarms are ordered by kind first.
        let first = Alarm { kind, member: NodeId(0) };
        self.raised.range(first..).next().is_some_and(|(alarm, _)| alarm.kind == kind)
    }

    /// Checks whether the alarms allow an operation.
    ///
    /// # Errors
    ///
    /// [`KvError::NoSpace`], [`KvError::Corrupt`].
    pub fn permit(&self, operation: &Operation) -> Result<(), KvError> {
        if self.raised.is_empty() {
            return Ok(());
        }

        match operation {
            Operation::SetMemberAttributes { .. }
            | Operation::Alarm(_)
            | Operation::RenewLease { .. }
            | Operation::LeaseTime(LeaseTimeRequest {
                event: LeaseTimeEvent::Ticked { .. }, ..
            }) => Ok(()),
            // An operator must log in to clear the alarm.
            Operation::Auth(_) | Operation::Login { .. } => Ok(()),
            // The node serves no clients until the bump is applied. If an alarm blocked the bump,
            // no operator could connect to clear the alarm.
            Operation::BumpRevision { .. } => Ok(()),
            _ if self.is_raised(AlarmKind::CORRUPT) => Err(KvError::Corrupt),
            _ if self.is_raised(AlarmKind::NO_SPACE) && cost_bytes(operation) > 0 => {
                Err(KvError::NoSpace)
            }
            _ => Ok(()),
        }
    }

    /// Raises or clears an alarm. Returns the alarm to put in the response, and whether the set of
    /// alarms changed. The returned alarm is `None` if a request to clear it had no effect.
    pub(crate) fn change(&mut self, request: AlarmRequest) -> (Option<Alarm>, bool) {
        let AlarmRequest { action, alarm, source } = request;
        let found = self.source(alarm);
        let is_operator = source == AlarmSource::Operator;

        match (action, found) {
            (AlarmAction::Raise, None) => {}
            (AlarmAction::Raise, Some(found)) if is_operator && found != source => {}
            (AlarmAction::Raise, Some(_)) => return (Some(alarm), false),
            (AlarmAction::Clear, None) => return (None, false),
            (AlarmAction::Clear, Some(found)) if is_operator || found == source => {}
            (AlarmAction::Clear, Some(_)) => return (None, false),
        }

        let raised = Arc::make_mut(&mut self.raised);
        match action {
            AlarmAction::Raise => raised.insert(alarm, source),
            AlarmAction::Clear => raised.remove(&alarm),
        };
        (Some(alarm), true)
    }
}

impl FromIterator<(Alarm, AlarmSource)> for Alarms {
    fn from_iter<T: IntoIterator<Item = (Alarm, AlarmSource)>>(raised: T) -> Alarms {
        Alarms { raised: Arc::new(raised.into_iter().collect()) }
    }
}

/// Returns etcd's estimate of how many bytes an operation may add to the state, or 0 if it adds
/// nothing. A transaction is charged for its more expensive branch. Rewritten values are not
/// included; see [`KvView::measure`](crate::KvView::measure).
pub fn cost_bytes(operation: &Operation) -> u64 {
    match operation {
        Operation::Put(put) => change_cost(&put.key, &put.value),
        Operation::Txn(txn) => txn.max_branch_cost(&|step| match step {
            RequestOp::Put(put) => change_cost(&put.key, &put.value),
            _ => 0,
        }),
        Operation::GrantLease(_) => LEASE_BYTES,
        Operation::Standby(command) => match command.as_ref() {
            StandbyCommand::Replay(replay) => {
                let changes = replay.revisions.iter().flat_map(|revision| &revision.changes);
                changes.map(|change| change_cost(&change.key, &change.value)).sum()
            }
            _ => 0,
        },
        Operation::DeleteRange(_)
        | Operation::Compact(_)
        | Operation::BumpRevision { .. }
        | Operation::SetMemberAttributes { .. }
        | Operation::Alarm(_)
        | Operation::RevokeLease { .. }
        | Operation::RenewLease { .. }
        | Operation::LeaseTime(_)
        | Operation::Auth(_)
        | Operation::Login { .. } => 0,
    }
}

fn change_cost(key: &[u8], value: &[u8]) -> u64 {
    PUT_OVERHEAD + key.len() as u64 + value.len() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::request::{PutRequest, TxnRequest};

    const ALARM: Alarm = Alarm { kind: AlarmKind::NO_SPACE, member: NodeId(7) };

    /// Returns whether the response contains the alarm, and whether anything changed.
    fn change(alarms: &mut Alarms, action: AlarmAction, source: AlarmSource) -> (bool, bool) {
        let (alarm, changed) = alarms.change(AlarmRequest { action, alarm: ALARM, source });
        (alarm.is_some(), changed)
    }

    #[test]
    fn a_member_clears_only_alarms_that_it_raised_itself() {
        use AlarmAction::{Clear, Raise};
        use AlarmSource::{Member, Operator};
        let mut alarms = Alarms::default();
        assert_eq!(change(&mut alarms, Clear, Member), (false, false));
        assert_eq!(change(&mut alarms, Raise, Member), (true, true));
        assert_eq!(change(&mut alarms, Raise, Member), (true, false));
        assert_eq!(change(&mut alarms, Clear, Member), (true, true));
        assert_eq!(alarms, Alarms::default());

        assert_eq!(change(&mut alarms, Raise, Member), (true, true));
        assert_eq!(change(&mut alarms, Raise, Operator), (true, true));
        assert_eq!(change(&mut alarms, Raise, Member), (true, false));
        assert_eq!(change(&mut alarms, Clear, Member), (false, false), "an operator raised it");
        assert_eq!(change(&mut alarms, Clear, Operator), (true, true));
        assert_eq!(change(&mut alarms, Raise, Member), (true, true));
        assert_eq!(
            change(&mut alarms, Clear, Operator),
            (true, true),
            "an operator clears any alarm"
        );
        assert_eq!(change(&mut alarms, Clear, Operator), (false, false));
    }

    #[test]
    fn a_transaction_costs_its_more_expensive_branch() {
        let put = |value| RequestOp::Put(PutRequest::new("key", value));
        let inner = TxnRequest { success: vec![put("1")], ..TxnRequest::default() };
        let steps = vec![put("four"), RequestOp::Txn(inner)];
        let txn = TxnRequest { success: vec![put("")], failure: steps, ..TxnRequest::default() };
        let cost = cost_bytes(&Operation::Txn(txn));
        assert_eq!(cost, 2 * (PUT_OVERHEAD + 3) + 4 + 1);
        assert_eq!(cost_bytes(&Operation::Txn(TxnRequest::default())), 0);
    }

    #[test]
    fn alarm_names_match_etcd() {
        assert_eq!(AlarmKind::NO_SPACE.to_string(), "NOSPACE");
        assert_eq!(AlarmKind::CORRUPT.to_string(), "CORRUPT");
        assert_eq!(AlarmKind(9).to_string(), "9");
    }
}
