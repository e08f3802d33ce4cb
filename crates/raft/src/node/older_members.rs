//! Before a command is written, asks the members that run an older program whether they can decode
//! it (ADR 14).
//!
//! A new release may change a command without declaring the change. Without this check, every older
//! member would fail to decode that command, and all of them would stop at the same log entry.
//!
//! ```text
//!   writes ──▶ queue ──▶ one task ── CheckCommands, for a batch ──▶ a member of each older version
//! ```
//!
//! At most one call to each member is in flight. A member that has not responded within an election
//! timeout counts as *silent*, and is skipped if the other members form a quorum. If the skipped
//! member later fails to decode a command, only that member stops. Read replicas are never asked,
//! since no write waits for them.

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
/// The upper limit on the timeout of a [`CHECK_COMMANDS`] call.
const MAX_CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum size of the commands in one batch. A larger write is checked on its own.
const BATCH_BYTES: usize = 256 << 10;

type Node = Arc<ReplicaHandle<Outcome>>;

/// A member's response to [`CHECK_COMMANDS`].
#[derive(Serialize, Deserialize)]
pub(super) struct Verdict {
    /// The version of the member's program.
    version: u32,
    /// Why the member cannot decode the commands without loss; empty if it can.
    objection: String,
}

impl Verdict {
    pub(super) fn new(program: &dyn AnyProgram, commands: &[u8]) -> Verdict {
        let error = program.check(commands).err();
        let objection = error.map(|why| format!("cannot decode it ({why})")).unwrap_or_default();
        Verdict { version: program.release().version, objection }
    }
}

/// The handle through which writes submit their commands to the [`Checker`] task. The task ends
/// when the handle is dropped.
pub(super) struct OlderMembers {
    node: Node,
    version: u32,
    /// The queue needs no limit, because each caller waits for the result of its request.
    queue: mpsc::UnboundedSender<Request>,
}

struct Request {
    commands: Bytes,
    caller: oneshot::Sender<Result<(), ReplicationError>>,
}

impl OlderMembers {
    /// Spawns the [`Checker`] task. `version` is the version of this program.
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

    /// Whether some member may run an older program, so that writes must be checked. Call this only
    /// while the data has an older version than this program.
    pub(super) fn may_exist(&self) -> bool {
        let membership = self.node.status().membership;
        let is_current = |id| {
            let handshake = self.node.handshake(id).filter(|_| id != self.node.member);
            handshake.map(|handshake| handshake.format_version >= self.version)
        };
        members_to_ask(&membership).any(|id| is_current(*id) == Some(false))
            || !membership.has_quorum(|id| id == self.node.member || is_current(id) == Some(true))
    }

    /// Waits until the older members have confirmed that they can decode the commands. There is no
    /// timeout.
    pub(super) async fn check(&self, commands: Bytes) -> Result<(), ReplicationError> {
        let (caller, result) = oneshot::channel();
        // If the task is gone, the request is dropped with its sender.
        let _ = self.queue.send(Request { commands, caller });
        result.await.unwrap_or(Err(ReplicationError::Stopped))
    }
}

/// Whether a connected member has accepted the batch of commands that is being checked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// The member can decode the batch. Either it does not run an older version, or a member with
    /// the same version has already decoded the batch.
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

/// The task that sends batches of commands to the older members and collects their verdicts.
struct Checker {
    node: Node,
    version: u32,
    processes: BTreeMap<(NodeId, Incarnation), Process>,
    calls: JoinSet<Response>,
    /// The sequence number of the batch that is being checked. It is used to ignore late verdicts
    /// on earlier batches.
    batch: u64,
}

#[derive(Default)]
struct Process {
    /// The version of the member's program, once it has responded. The connection handshake gives
    /// only a lower bound, because an operator can limit the version that a member announces.
    version: Option<u32>,
    /// When the pending [`CHECK_COMMANDS`] call was sent to this member; `None` if no call is
    /// pending.
    asked_at: Option<Instant>,
}

struct Response {
    process: (NodeId, Incarnation),
    batch: u64,
    /// The member's response; `None` if the member has disconnected or restarted.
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

    /// Checks a batch, and sends each caller its result. A rejected batch is split in half and
    /// checked again, because only one of its writes may be at fault.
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
                // Check again periodically, because a member may have timed out or connected.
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

    /// Returns whether a member has accepted the current batch, or `None` if the member is not
    /// connected. If the member's verdict is still needed, this also sends it the batch, unless an
    /// earlier call is still in flight.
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

    /// Records that a [`CHECK_COMMANDS`] call has ended. Returns the member's verdict, unless the
    /// call was about an earlier batch.
    fn record(&mut self, Response { process, batch, verdict }: Response) -> Option<Verdict> {
        let version = verdict.as_ref().map(|verdict| verdict.version);
        self.processes.insert(process, Process { version, asked_at: None });
        verdict.filter(|_| batch == self.batch)
    }
}

/// Moves new requests from `queue` to `waiting` until the queue is closed.
///
/// The current batch may wait for a quorum indefinitely. To bound memory, requests whose callers
/// have given up are dropped each time `waiting` has doubled in length.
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

/// Asks a member to check the commands, and retries until it responds. Returns `None` if the member
/// disconnects or restarts first.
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
                tracing::warn!(member = format!("{member:x}"), "timed out asking an older member")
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
