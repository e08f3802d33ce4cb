//! Rolling upgrades of the application: which commands a node may write (ADR 14).
//!
//! While the data has an older version than this program, other members may run an older program.
//! A command of a new version waits until none does. Any other command is first sent to those
//! members, because a release may have forgotten to declare a change. Without that check, they would
//! all stop at the same entry.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_panics::lock;
use balsa_raft_core::{Incarnation, NodeId};
use balsa_raft_net::{ApplicationCall, HandshakeResponse, Peer, PeerError};
use balsa_raft_replica::{FormatVersions, membership};
use bytes::{Buf, Bytes};
use tokio::task::JoinSet;

use super::writes::{Admission, Write};
use super::{Inner, ReplicatedNode, ReplicationError};
use crate::machine::{AnyProgram, Commands, FIRST_VERSION, StateMachine};

/// Asks a member to decode commands. The response is a [`Verdict`].
pub(super) const CHECK_COMMANDS: &str = "CheckCommands";
/// The longest time that one such call may take.
const MAX_CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// Upgrades; see the [rules for versions](StateMachine#versions).
impl<S: StateMachine> ReplicatedNode<S> {
    /// The versions of this program, of the cluster and of the data, as far as this node knows. A
    /// command can be written if [its version](StateMachine::command_version) is at most the
    /// cluster's.
    pub fn format_versions(&self) -> FormatVersions {
        self.inner.format_versions()
    }

    /// Raises the data to this program's [version](StateMachine::VERSION), as the first use of a new
    /// command would. From then on the new commands also work while a member is down, and older
    /// programs no longer start. The call is safe to repeat.
    ///
    /// # Errors
    ///
    /// [`ReplicationError::NeedsUpgrade`] while a member is older, limited or not connected, and
    /// those of [`ReplicatedNode::write`].
    pub async fn finalize_upgrade(&self) -> Result<(), ReplicationError> {
        let checked = self.inner.with_timeout(self.inner.check_version(S::VERSION)).await;
        checked.ok_or(ReplicationError::TimedOut)??;

        let commands = Commands { bytes: Vec::new(), version: S::VERSION };
        let write = Write { commands, count: 0, admission: Admission::Always };
        self.inner.replicate(write, None).await.map(drop)
    }
}

/// The version of the program in each process that has checked commands. The handshake does not
/// tell it, since an operator may have limited what a member announces there.
#[derive(Default)]
pub(super) struct ProgramVersions(Mutex<BTreeMap<NodeId, (Incarnation, u32)>>);

/// A member's response to [`CHECK_COMMANDS`].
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

    pub(super) fn encode(&self) -> Bytes {
        [&self.version.to_be_bytes(), self.objection.as_bytes()].concat().into()
    }

    fn decode(mut bytes: Bytes) -> Result<Verdict, PeerError> {
        let version = bytes.try_get_u32().map_err(|error| PeerError::Failed(error.to_string()))?;
        Ok(Verdict { version, objection: String::from_utf8_lossy(&bytes).into_owned() })
    }
}

impl Inner {
    /// Encodes commands while the data may be older than this program, and checks that the other
    /// members can apply them.
    pub(super) async fn encode_during_upgrade(
        self: &Arc<Self>,
        encode: Box<dyn FnOnce() -> Result<Write, ReplicationError> + Send + '_>,
    ) -> Result<Write, ReplicationError> {
        // A node that has just started may know neither the members nor the version of the data.
        if self.running.handle.check_ready().is_err() {
            self.read_index().await?;
        }

        let write = encode()?;
        self.check_version(write.commands.version).await?;
        let mut timeout = self.running.handle.election_timeout;
        while self.state.data_version() < self.version
            && !self.ask_older_members(&write.commands, timeout).await?
        {
            if self.running.handle.has_ended() {
                return Err(ReplicationError::Stopped);
            }
            // A large command may need longer.
            timeout = timeout.saturating_mul(2).min(MAX_CHECK_TIMEOUT);
            self.running.handle.wait_for_leader_change().await;
        }
        Ok(write)
    }

    /// Checks that all members know this version, unless the data has it already.
    async fn check_version(&self, needed: u32) -> Result<(), ReplicationError> {
        if needed <= self.state.data_version().max(FIRST_VERSION) {
            return Ok(());
        }

        // A node that is behind may not know of a member, or that the version is already in use.
        self.read_index().await?;
        let cluster = self.format_versions().cluster;
        if needed > cluster {
            return Err(ReplicationError::NeedsUpgrade { needed, cluster });
        }
        Ok(())
    }

    /// Fails if a connected member lacks a version that the data does not have yet.
    pub(super) fn check_no_member_is_older(&self, needed: u32) -> Result<(), ReplicationError> {
        if needed <= self.state.data_version().max(FIRST_VERSION) {
            return Ok(());
        }

        let node = &self.running.handle;
        let members = node.status().membership.members.into_keys();
        let versions = members.filter_map(|id| Some(node.handshake(id)?.format_version));
        match versions.min() {
            Some(cluster) if cluster < needed => {
                Err(ReplicationError::NeedsUpgrade { needed, cluster })
            }
            _ => Ok(()),
        }
    }

    /// Waits until a member of each older version has decoded the commands, or has been silent for
    /// `timeout`. Returns whether the members that can apply them are a quorum. The others
    /// are down or silent; if one of those cannot decode the commands later, only that one stops.
    async fn ask_older_members(
        self: &Arc<Self>,
        commands: &Commands,
        timeout: Duration,
    ) -> Result<bool, ReplicationError> {
        let node = &self.running.handle;
        let membership = node.status().membership;
        let mut checked = vec![node.member];
        let mut asked = BTreeMap::new();
        let mut calls = JoinSet::new();

        for peer in membership::peers(&membership) {
            let Some(handshake) = node.handshake(peer.id).filter(|_| peer.id != node.member) else {
                continue;
            };
            let process = handshake.sender.incarnation;
            let known = lock(&self.program_versions.0).get(&peer.id).copied();
            let version = known.filter(|(known, _)| *known == process).map(|(_, version)| version);
            if version.unwrap_or(handshake.format_version) >= self.version {
                checked.push(peer.id);
                continue;
            }

            asked.insert(peer.id, version);
            let call =
                Arc::clone(self).ask(peer, handshake, commands.bytes.clone().into(), timeout);
            node.runtime.spawn_in(&mut calls, call);
        }

        while !asked.is_empty()
            && let Some(joined) = calls.join_next().await
        {
            let Ok(Ok((member, Verdict { version, objection }))) = joined else { continue };
            if !objection.is_empty() {
                return Err(ReplicationError::Incompatible { member, version, why: objection });
            }
            asked.retain(|other, known| {
                let is_alike = *other == member || *known == Some(version);
                checked.extend(is_alike.then_some(*other));
                !is_alike
            });
        }
        Ok(membership.has_quorum(|member| checked.contains(&member)))
    }

    async fn ask(
        self: Arc<Self>,
        peer: Peer,
        handshake: HandshakeResponse,
        request: Bytes,
        timeout: Duration,
    ) -> Result<(NodeId, Verdict), PeerError> {
        let node = &self.running.handle;
        let call = ApplicationCall {
            lineage: node.lineage,
            sender: node.member,
            method: CHECK_COMMANDS,
            request,
            timeout,
        };
        let verdict = node.peers.call_or_dial(&peer, call).await.and_then(Verdict::decode);

        // A silent member counts as the version that it announces, so that another can speak for it.
        let version = verdict.as_ref().map_or(handshake.format_version, |verdict| verdict.version);
        lock(&self.program_versions.0).insert(peer.id, (handshake.sender.incarnation, version));
        Ok((peer.id, verdict?))
    }

    fn format_versions(&self) -> FormatVersions {
        self.running.handle.format_versions(self.state.data_version().max(FIRST_VERSION))
    }
}
