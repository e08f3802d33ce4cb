//! Simulated users, and an operator who keeps changing their permissions.
//!
//! Each change is sent together with several user requests, so a request is often authorized when
//! it is proposed but no longer when it is applied. The keys are disjoint from those of other
//! clients.

use balsa_kv_statemachine::auth::{Access, AuthChange, Caller, Permission, ROOT};
use balsa_kv_statemachine::{
    DeleteRangeRequest, KeyRange, LeaseId, Operation, PutRequest, RequestOp, TxnRequest,
};
use balsa_raft_core::{Random, Time};
use bytes::Bytes;

use super::{Phase, World, WorldEvent};
use crate::report::Failure;
use crate::workload::{LEASES, Request};

/// The client id.
const USER_CLIENT: u64 = 995;
/// The maximum think time between two changes, in microseconds.
const THINK_US: u64 = 400_000;

impl World {
    /// Sends an auth change and several user requests, each to a random node.
    pub(super) fn send_user_requests(&mut self) -> Result<(), Failure> {
        if self.phase != Phase::Chaos {
            return Ok(());
        }

        let rng = &mut self.users;
        let users = self.checks.known().model.users();
        self.queue.push(Time(self.now.0 + rng.between(1, THINK_US)), WorldEvent::UserRequests);

        let changes = if users.is_enabled() { changes(rng) } else { first_changes() };
        let mut requests: Vec<Request> =
            changes.into_iter().map(|change| Request::Write(Operation::Auth(change))).collect();
        requests.extend((0..3).map(|_| request(rng, users.revision())));

        for request in requests {
            let running = self.running();
            if let Some(&node) = self.users.pick(&running) {
                self.send_after_pause(USER_CLIENT, node, request)?;
            }
        }
        Ok(())
    }
}

/// Creates users, each with a role of the same name. Repeated until authentication is enabled.
fn first_changes() -> Vec<AuthChange> {
    let role = AuthChange::AddRole { role: "ann".into() };
    [role]
        .into_iter()
        .chain(new_user("ann"))
        .chain(new_user(ROOT))
        .chain([AuthChange::SetEnabled(true)])
        .collect()
}

fn new_user(name: &str) -> [AuthChange; 2] {
    [
        AuthChange::AddUser { user: name.into(), password_hash: Some(Bytes::new()) },
        AuthChange::GrantRole { user: name.into(), role: name.into() },
    ]
}

fn changes(rng: &mut Random) -> Vec<AuthChange> {
    let user = "ann".to_owned();
    let role = "ann".to_owned();
    vec![match rng.below(30) {
        0 => AuthChange::SetEnabled(false),
        1 => AuthChange::DeleteRole { role },
        2 | 3 => {
            return [AuthChange::DeleteUser { user }].into_iter().chain(new_user("ann")).collect();
        }
        4..9 => return [AuthChange::AddRole { role }].into_iter().chain(new_user("ann")).collect(),
        9 | 10 => AuthChange::ChangePassword { user, password_hash: Bytes::new() },
        11 | 12 => AuthChange::RevokeRole { user, role },
        13..18 => AuthChange::RevokePermission { role, range: range(rng) },
        _ => {
            let access = [Access::Read, Access::Write, Access::ReadWrite][rng.below(3) as usize];
            AuthChange::GrantPermission {
                role,
                permission: Permission { access, range: range(rng) },
            }
        }
    }]
}

/// A request from a user who logged in at this auth revision or just before it.
fn request(rng: &mut Random, auth_revision: u64) -> Request {
    let auth_revision = (!rng.one_in(4)).then(|| auth_revision - rng.below(2));
    let caller = if rng.one_in(20) {
        Caller::Anonymous
    } else {
        Caller::User { name: "ann".to_owned(), auth_revision }
    };

    let lease = LeaseId(1 + rng.below(LEASES) as i64);
    let put = PutRequest { prev_kv: rng.one_in(4), ..PutRequest::new(range(rng).key, "") };
    let txn = |step| TxnRequest { success: vec![step], ..TxnRequest::default() };
    let operation = match rng.below(20) {
        0..4 => return Request::ReadAs(caller, range(rng)),
        4..8 => Operation::Put(put),
        8 => Operation::Put(PutRequest { lease, ..put }),
        9 => Operation::RevokeLease { lease },
        10 => Operation::Login { token_hash: Bytes::new() },
        11 | 12 => {
            Operation::DeleteRange(DeleteRangeRequest { range: range(rng), prev_kv: put.prev_kv })
        }
        _ => Operation::Txn(txn(RequestOp::Txn(txn(RequestOp::Put(put))))),
    };

    Request::WriteAs(caller, operation)
}

fn range(rng: &mut Random) -> KeyRange {
    let (key, end) = [("bx", ""), ("bx", "by"), ("by", "bz"), ("bx", "bz")][rng.below(4) as usize];
    KeyRange::between(key, end)
}
