//! The page `/debug/vars`, with the same variables as in etcd except those about the Go runtime.
//!
//! The variable `cmdline` is omitted too, because the page needs no login and flags may contain
//! passwords.

use balsa_raft_core::{NodeId, PeerState, PeerStatus, RoleName, Status};
use rustix::process::{Resource, getrlimit};
use serde_json::{Map, Value, json};

/// Renders `/debug/vars` from the member's Raft status.
pub(crate) fn render(status: &Status) -> String {
    let variables = json!({
        "file_descriptor_limit": getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
        "raft.status": raft_status(status),
    });
    format!("{variables}\n")
}

fn raft_status(status: &Status) -> Value {
    let state = match status.role {
        RoleName::Follower | RoleName::Learner | RoleName::ReadReplica => "StateFollower",
        RoleName::PreCandidate => "StatePreCandidate",
        RoleName::Candidate => "StateCandidate",
        RoleName::Leader => "StateLeader",
    };

    let mut members = Map::new();
    for PeerStatus { id, matched, next, state, .. } in &status.peers {
        members.insert(hex(Some(*id)), progress(matched.0, next.0, *state));
    }
    if status.role == RoleName::Leader {
        let own = progress(status.durable.0, status.last.index.next().0, PeerState::Replicate);
        members.insert(hex(Some(status.id)), own);
    }

    json!({
        "id": hex(Some(status.id)),
        "term": status.hard_state.term.0,
        "vote": hex(status.hard_state.vote),
        "commit": status.commit.0,
        "lead": hex(status.leader),
        "raftState": state,
        "applied": status.applied.0,
        "progress": members,
        "leadtransferee": hex(status.transferring),
    })
}

fn progress(matched: u64, next: u64, state: PeerState) -> Value {
    let state = match state {
        PeerState::Probe => "StateProbe",
        PeerState::Replicate => "StateReplicate",
        PeerState::Snapshot => "StateSnapshot",
    };
    json!({ "match": matched, "next": next, "state": state })
}

/// A member id in hexadecimal, or `0` for none.
fn hex(id: Option<NodeId>) -> String {
    format!("{:x}", id.map_or(0, |id| id.0))
}
