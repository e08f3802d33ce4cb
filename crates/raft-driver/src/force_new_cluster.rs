//! Disaster recovery: turns one member into a new cluster after quorum is permanently lost.
//!
//! The member appends one entry to its log, as if it had been elected in the next term: a
//! membership in which it is the only voter and all others are removed.
//!
//! ```text
//!   before   1 2 3 4 5 │ 6 7       known to be committed up to 5
//!   after    1 2 3 4 5 │ 6 7 8     8: voters=n1 removed=n2,n3
//! ```
//!
//! From then on the node elects itself, and commits all of its log.
//!
//! - **Entries 6 and 7 are kept.** The lost majority may have acknowledged them. If it did
//!   not, their clients got the error that the outcome is unknown.
//! - **The cluster id and the member's id are kept.** The caller must have made a new
//!   [`Epoch`](balsa_raft_net::Epoch) durable, which keeps out all nodes of the old history, including
//!   those that this member has never heard of.
//! - **The change is atomic.** After a crash the log either has the entry or not. Without it, the
//!   start can be repeated.

use balsa_raft_core::{Entry, EntryKind, HardState, Membership, NodeId, PersistentState};
use balsa_raft_storage::{LogStore, LogWrite};

use crate::error::OpenError;

/// Makes `own` the only member, unless it already is. Updates `saved`, the recovered state, to
/// match.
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
