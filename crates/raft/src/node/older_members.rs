//! Lets the members with an older program check commands before they are written (ADR 14).
//!
//! A release may have forgotten to declare a change. Without this check, all older members would
//! stop at the same entry.
//!
//! ```text
//!   writes ──▶ queue ──▶ one task ── CheckCommands, for a batch ──▶ a member of each older version
//! ```
//!
//! A member has at most one call in flight. While that call is older than an election timeout, the
//! member is *silent*, and is skipped if the others are a quorum. If it cannot decode a command
//! later, only that member stops. Read replicas are never asked, since no write waits for them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::{Incarnation, Membership, NodeId};
use balsa_raft_net::{ApplicationCall, Backoff, PeerError};
use balsa_raft_runtime::{RETRY_BACKOFF, ReplicaHandle};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{ReplicationError, decode_message};
use crate::machine::{AnyProgram, Outcome};

/// Asks a member to decode commands. The response is a [`Verdict`].
pub(super) const CHECK_COMMANDS: &str = "CheckCommands";
/// The longest time that one such call may take.
const MAX_CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A batch takes no write that would make it larger than this.
const BATCH_BYTES: usize = 256 << 10;

type Node = Arc<ReplicaHandle<Outcome>>;

/// A member's response to [`CHECK_COMMANDS`].
#[derive(Serialize, Deserialize)]
pub(super) struct Verdict {
    /// The version of its program.
    version: u32,
    /// Why it cannot decode the commands without loss; empty if it can.
    objection: String,
}

impl Verdict {
    pub(super) fn new(program: &dyn AnyProgram, commands: &[u8]) -> Verdict {
        let error = program.check(commands).err();
        let objection = error.map(|why| format!("cannot decode it ({why})")).unwrap_or_default();
        Verdict { version: program.release().version, objection }
    }
}

/// The writers' side. The task ends when this is dropped.
pub(super) struct OlderMembers {
    node: Node,
    version: u32,
    /// Each caller waits for its request, which bounds the queue.
    queue: mpsc::UnboundedSender<Request>,
}

struct Request {
    commands: Bytes,
    caller: oneshot::Sender<Result<(), ReplicationError>>,
}

impl OlderMembers {
    /// `version` is that of this program.
    pub(super) fn spawn(node: Node, version: u32) -> OlderMembers {
        let (queue, requests) = mpsc::unbounded_channel();
        let checker = Checker {
            node: Arc::clone(&node),
            version,
            processes: BTreeMap::new(),
            calls: JoinSet::new(),
            batch: 0,
        };
        node.runtime.spawn(checker.run(requests));
        OlderMembers { node, version, queue }
    }

    /// Whether a write must be checked, given that the data is older than this program.
    pub(super) fn may_exist(&self) -> bool {
        let membership = self.node.status().membership;
        let is_current = |id| {
            let handshake = self.node.handshake(id).filter(|_| id != self.node.member);
            handshake.map(|handshake| handshake.format_version >= self.version)
        };
        members_to_ask(&membership).any(|id| is_current(*id) == Some(false))
            || !membership.has_quorum(|id| id == self.node.member || is_current(id) == Some(true))
    }

    /// Waits until the commands may be written. There is no timeout.
    pub(super) async fn check(&self, commands: Bytes) -> Result<(), ReplicationError> {
        let (caller, result) = oneshot::channel();
        // If the task is gone, the request is dropped with its sender.
        let _ = self.queue.send(Request { commands, caller });
        result.await.unwrap_or(Err(ReplicationError::Stopped))
    }
}

/// Where a connected member stands with the current batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// It is not older, or a member of its version has decoded the batch.
    Accepts,
    Awaited,
    Silent,
}

fn members_to_ask(membership: &Membership) -> impl Iterator<Item = &NodeId> {
    membership.members.keys().filter(|id| !membership.is_read_replica(**id))
}

fn may_write(membership: &Membership, members: &BTreeMap<NodeId, Standing>) -> bool {
    members.values().all(|standing| *standing != Standing::Awaited)
        && membership.has_quorum(|id| members.get(&id) == Some(&Standing::Accepts))
}

/// The task's side.
struct Checker {
    node: Node,
    version: u32,
    processes: BTreeMap<(NodeId, Incarnation), Process>,
    calls: JoinSet<Response>,
    /// The number of the current batch.
    batch: u64,
}

#[derive(Default)]
struct Process {
    /// The version of its program, once it has responded. The handshake tells only a lower bound,
    /// since an operator may have limited what a member announces there.
    version: Option<u32>,
    /// When its call in flight began.
    asked_at: Option<Instant>,
}

struct Response {
    process: (NodeId, Incarnation),
    batch: u64,
    /// `None` if the process is no longer connected.
    verdict: Option<Verdict>,
}

impl Checker {
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Request>) {
        let mut waiting = Vec::new();
        while !waiting.is_empty() || queue.recv_many(&mut waiting, usize::MAX).await > 0 {
            let mut bytes = 0;
            let fits = |request: &&Request| {
                bytes += request.commands.len();
                bytes <= BATCH_BYTES
            };
            let count = waiting.iter().take_while(fits).count().max(1);

            let batch = waiting.drain(..count).collect();
            tokio::select! {
                biased;
                () = self.respond_to(batch) => {}
                () = receive_until_closed(&mut queue, &mut waiting) => return,
            }
        }
    }

    /// An objection may concern only one of the writes, so a rejected batch is halved.
    async fn respond_to(&mut self, batch: Vec<Request>) {
        let mut parts = vec![batch];
        while let Some(mut part) = parts.pop() {
            let result = self.check(&part).await;
            if result.is_err() && part.len() > 1 {
                parts.extend([part.split_off(part.len() / 2), part]);
                continue;
            }
            for request in part {
                let _ = request.caller.send(result.clone());
            }
        }
    }

    async fn check(&mut self, requests: &[Request]) -> Result<(), ReplicationError> {
        let commands = Vec::from_iter(requests.iter().map(|request| &request.commands[..]));
        let commands = Bytes::from(commands.concat());
        self.batch += 1;
        while let Some(Ok(late)) = self.calls.try_join_next() {
            self.record(late);
        }

        let mut accepting_versions = BTreeSet::new();
        while !self.node.has_ended() && requests.iter().any(|request| !request.caller.is_closed()) {
            let membership = self.node.status().membership;
            let standing =
                |id: &NodeId| Some((*id, self.ask(*id, &commands, &accepting_versions)?));
            if may_write(&membership, &members_to_ask(&membership).filter_map(standing).collect()) {
                return Ok(());
            }

            let response = tokio::select! {
                biased;
                Some(Ok(response)) = self.calls.join_next() => response,
                // Members fall silent, and connect.
                () = self.node.sleep(RETRY_BACKOFF) => continue,
            };
            let member = response.process.0;
            if let Some(Verdict { version, objection }) = self.record(response) {
                if !objection.is_empty() {
                    return Err(ReplicationError::Incompatible { member, version, why: objection });
                }
                accepting_versions.insert(version);
            }
        }
        Err(ReplicationError::Stopped)
    }

    /// Sends the batch to a member, if that is needed and it has no call in flight. `None` if it is
    /// not connected.
    fn ask(
        &mut self,
        member: NodeId,
        commands: &Bytes,
        accepting_versions: &BTreeSet<u32>,
    ) -> Option<Standing> {
        if member == self.node.member {
            return Some(Standing::Accepts);
        }

        let handshake = self.node.handshake(member)?;
        let process = (member, handshake.sender.incarnation);
        self.processes.retain(|other, _| other.0 != member || *other == process);
        let version = self.processes.get(&process).and_then(|process| process.version);
        if version.unwrap_or(handshake.format_version) >= self.version
            || version.is_some_and(|version| accepting_versions.contains(&version))
        {
            return Some(Standing::Accepts);
        }

        // Ask one member per version, and another one only if the first is slow to respond.
        let is_just_asked = |other: &Process| {
            other.version == version
                && other.asked_at.is_some_and(|at| at.elapsed() < RETRY_BACKOFF)
        };
        if version.is_some() && self.processes.values().any(is_just_asked) {
            return Some(Standing::Awaited);
        }

        let asked_at =
            self.processes.entry(process).or_default().asked_at.get_or_insert_with(|| {
                let batch = self.batch;
                let verdict =
                    call_while_connected(Arc::clone(&self.node), process, commands.clone());
                let call = async move { Response { process, batch, verdict: verdict.await } };
                self.node.runtime.spawn_in(&mut self.calls, call);
                Instant::now()
            });
        let is_silent = asked_at.elapsed() >= self.node.election_timeout;
        Some(if is_silent { Standing::Silent } else { Standing::Awaited })
    }

    /// Records the end of a call. Returns its verdict, if that is on the current batch.
    fn record(&mut self, Response { process, batch, verdict }: Response) -> Option<Verdict> {
        let version = verdict.as_ref().map(|verdict| verdict.version);
        self.processes.insert(process, Process { version, asked_at: None });
        verdict.filter(|_| batch == self.batch)
    }
}

/// Collects the next requests. A batch may wait for a quorum indefinitely, so those whose callers have
/// given up are dropped, each time that their number may have doubled.
async fn receive_until_closed(
    queue: &mut mpsc::UnboundedReceiver<Request>,
    waiting: &mut Vec<Request>,
) {
    let mut kept = waiting.len();
    while queue.recv_many(waiting, usize::MAX).await > 0 {
        if waiting.len() > 2 * kept {
            waiting.retain(|request| !request.caller.is_closed());
            kept = waiting.len();
        }
    }
}

/// Repeats a call on the existing connection, until the process responds or is disconnected.
async fn call_while_connected(
    node: Node,
    (member, incarnation): (NodeId, Incarnation),
    commands: Bytes,
) -> Option<Verdict> {
    // A large command may need longer than the first timeout.
    let mut timeouts = Backoff::new(node.election_timeout.saturating_mul(2), MAX_CALL_TIMEOUT);
    while !node.has_ended() && node.handshake(member)?.sender.incarnation == incarnation {
        let call = ApplicationCall {
            lineage: node.lineage,
            sender: node.member,
            method: CHECK_COMMANDS,
            request: commands.clone(),
            timeout: timeouts.next_delay(),
        };
        match node.peers.call(member, call).await.and_then(decode_message) {
            Ok(verdict) => return Some(verdict),
            Err(PeerError::TimedOut(_)) => {
                tracing::warn!(member = format!("{member:x}"), "an older member is silent")
            }
            Err(error) => tracing::debug!(%error, "an older member has not checked the commands"),
        }
        node.sleep(RETRY_BACKOFF).await;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cancelled_requests_do_not_pile_up_behind_a_batch() {
        let (sender, mut queue) = mpsc::unbounded_channel();
        let mut _last_caller = None;
        for _ in 0..1000 {
            let (caller, result) = oneshot::channel();
            assert!(sender.send(Request { commands: Bytes::new(), caller }).is_ok());
            _last_caller = Some(result);
        }
        drop(sender);

        let mut waiting = Vec::new();
        receive_until_closed(&mut queue, &mut waiting).await;
        assert_eq!(waiting.len(), 1);
    }
}
