//! Format versions: which commands a cluster may use while its members run different releases.
//!
//! ```text
//!   member   5        4        5      each member reports its own in the handshake
//!   cluster  ╰─────── 4 ───────╯      the lowest; newer commands are rejected
//!   data              3               the newest of all commands that were applied
//! ```
//!
//! Upgrading a member does not change its data. The data's version rises only when a command of a
//! newer version is first used, and until then every member can be rolled back (ADR 14). The
//! application defines the versions, and its state machine stores the version of the data.
//!
//! [`Links`] reads the handshakes, and finds the lowest version among them.

use std::ops::RangeInclusive;
use std::sync::Arc;

use balsa_raft_core::{Membership, NodeId};
use balsa_raft_net::{HandshakeResponse, Transport};

/// The format versions that a node knows of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormatVersions {
    /// The newest version that this member knows.
    pub member: u32,
    /// The newest version that commands may use. This is the newest version that all members know
    /// and allow, or `data` if that is higher.
    ///
    /// A disconnected member is assumed to run the oldest release. Disconnected read replicas are
    /// ignored.
    pub cluster: u32,
    /// The newest version that the data already uses. A release must know this version to run as a
    /// member.
    pub data: u32,
}

/// Gives access to the handshakes of this node and of the members that it is connected to.
#[derive(Clone)]
pub(crate) struct Links {
    /// This node's reply to handshakes.
    pub own: HandshakeResponse,
    /// The format versions that this node can work with; see
    /// [`Settings::known_versions`](crate::Settings::known_versions).
    pub known_versions: RangeInclusive<u32>,
    pub transport: Arc<dyn Transport>,
}

impl Links {
    /// Returns the handshake of `member`, which may be this node; `None` if it is not connected.
    pub(crate) fn handshake(&self, member: NodeId) -> Option<HandshakeResponse> {
        if member == self.own.sender.node {
            Some(self.own)
        } else {
            self.transport.handshake(member)
        }
    }

    /// The newest format version that this node and all its peers allow.
    pub(crate) fn common_version(&self, membership: &Membership) -> u32 {
        // A node that is still joining does not know the other members yet, so it assumes the
        // oldest version.
        let oldest = *self.known_versions.start();
        if !membership.members.contains_key(&self.own.sender.node) {
            return oldest.min(self.own.format_version);
        }

        // Assume that a disconnected member will come back with the oldest release. Read replicas
        // are exempt: an outdated replica stops at the first new command, which harms no other
        // member.
        let version_of = |id: &_| match self.handshake(*id) {
            Some(handshake) => Some(handshake.format_version),
            None => (!membership.is_read_replica(*id)).then_some(oldest),
        };
        membership.members.keys().filter_map(version_of).min().unwrap_or(oldest)
    }
}
