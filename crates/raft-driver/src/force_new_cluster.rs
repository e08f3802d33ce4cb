//! Disaster recovery: turns one member into a new cluster after quorum is permanently lost.
//!
//! The member appends one membership entry to its log, as if it had been elected in the next term.
//! That entry makes the member the only voter, and removes all other members.
//!
//! ```text
//!   before   1 2 3 4 5 │ 6 7       known to be committed up to 5
//!   after    1 2 3 4 5 │ 6 7 8     8: voters=n1 removed=n2,n3
//! ```
//!
//! From then on the node elects itself, and commits all of its log.
//!
//! - **Entries 6 and 7 are kept.** The lost majority may have acknowledged them to clients. If it
//!   did not, those clients were told that the outcome is unknown, so committing the entries is
//!   correct too.
//! - **The cluster id and the member's id are kept.** The caller must first store a new
//!   [`Epoch`](balsa_raft_net::Epoch) durably. The new epoch keeps out all nodes of the old
//!   cluster, including nodes that this member has never heard of.
//! - **The change is atomic.** After a crash, the log either has the new entry or does not. If it
//!   does not, the forced start can simply be repeated.

use balsa_raft_core::{Entry, EntryKind, HardState, Membership, NodeId, PersistentState};
use balsa_raft_storage::{LogStore, LogWrite};

use crate::error::OpenError;

/// Makes `own` the only member of the cluster, unless it already is. Also updates `saved`, the
/// state that was recovered from disk, to include the change.
pub(crate) fn force_new_cluster(
    log: &mut dyn LogStore,
    saved: &mut PersistentState,
    own: NodeId,
) -> Result<(), OpenError> {
    let next = sole_member(saved.log.membership(), own).ok_or(OpenError::NotAMember(own))?;
    if next == *saved.log.membership() {
        return Ok(());
    }

    let hard_state = HardState { term: saved.hard_state.term.next(), vote: Some(own) };
    let entry = Entry {
        term: hard_state.term,
        index: saved.log.last().index.next(),
        kind: EntryKind::MEMBERSHIP,
        format: Membership::FORMAT,
        payload: next.encode(),
        request: None,
    };

    saved.log.append(&entry).expect("the entry continues the log in a later term");
    saved.hard_state = hard_state;
    log.write(&[LogWrite::HardState(hard_state), LogWrite::Append(vec![entry])])?;
    Ok(())
}

/// The membership with `own` as the only member; `None` if it is not currently a member.
fn sole_member(membership: &Membership, own: NodeId) -> Option<Membership> {
    let member = membership.members.get(&own)?.clone();
    let others = membership.members.keys().filter(|id| **id != own);
    let removed = membership.removed.iter().chain(others).copied().collect();
    Some(Membership { removed, ..Membership::new([(own, member)]) })
}
