//! Format versions: which commands a cluster may use while its members run different releases.
//!
//! ```text
//!   member   5        4        5      each member reports its own in the handshake
//!   cluster  ╰─────── 4 ───────╯      the lowest; newer commands are rejected
//!   data              3               the newest of all commands that were applied
//! ```
//!
//! An upgrade writes nothing. The data's version rises only when a newer command is first used, so
//! until then each member can be rolled back (ADR 14). The versions are the application's,
//! and its state machine keeps that of the data.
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
    /// The newest version that may be used: the one that all members know and allow, or that of the
    /// data. A member that is not connected counts as the oldest release, unless it is a read replica.
    pub cluster: u32,
    /// The newest version that was used. A release must know it to run as a member.
    pub data: u32,
}

/// What this node and the members that it is connected to have said in their handshakes.
#[derive(Clone)]
pub(crate) struct Links {
    /// This node's reply to handshakes.
    pub own: HandshakeResponse,
    /// See [`Settings::known_versions`](crate::Settings::known_versions).
    pub known_versions: RangeInclusive<u32>,
    pub transport: Arc<dyn Transport>,
}

impl Links {
    /// `None` for another member to which there is no connection.
    pub(crate) fn handshake(&self, member: NodeId) -> Option<HandshakeResponse> {
        if member == self.own.sender.node {
            Some(self.own)
        } else {
            self.transport.handshake(member)
        }
    }

    /// The newest version that this node and its peers allow.
    pub(crate) fn common_version(&self, membership: &Membership) -> u32 {
        // A node that is still joining does not know the members.
        let oldest = *self.known_versions.start();
        if !membership.members.contains_key(&self.own.sender.node) {
            return oldest.min(self.own.format_version);
        }

        // A member that is not connected may come back as the oldest release. If that is a read
        // replica, it stops at the first new command, which harms no other member.
        let version_of = |id: &_| match self.handshake(*id) {
            Some(handshake) => Some(handshake.format_version),
            None => (!membership.is_read_replica(*id)).then_some(oldest),
        };
        membership.members.keys().filter_map(version_of).min().unwrap_or(oldest)
    }
}
