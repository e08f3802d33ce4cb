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

use super::ReplicaHandle;

/// The format versions that a node knows of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormatVersions {
    /// The newest version that this member knows.
    pub member: u32,
    /// The newest version that may be used: the one that all members know and allow, or that of the
    /// data. A member that is not connected counts as the oldest release.
    pub cluster: u32,
    /// The newest version that was used. A release must know it to run as a member.
    pub data: u32,
}

impl<R: Send + 'static> ReplicaHandle<R> {
    /// The format versions of this member and of the cluster, given that of the local state. A
    /// command must not be proposed while its version is above the cluster's.
    pub fn format_versions(&self, data: u32) -> FormatVersions {
        let oldest = *self.known_versions.start();
        let members = self.status().membership.members;

        // A member that is not connected may come back as the oldest release. A node that is still
        // joining does not even know the members.
        let version_of =
            |id| self.handshake(id).map_or(oldest, |handshake| handshake.format_version);
        let common = if members.contains_key(&self.member) {
            members.into_keys().map(version_of).min().unwrap_or(oldest)
        } else {
            oldest.min(self.handshake.format_version)
        };
        FormatVersions { member: *self.known_versions.end(), cluster: common.max(data), data }
    }
}
