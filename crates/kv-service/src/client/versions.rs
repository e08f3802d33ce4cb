//! Format versions: which commands a cluster may use while its members run different releases.
//!
//! ```text
//!   member   5        4        5      each member reports its own in the handshake
//!   cluster  ╰─────── 4 ───────╯      the lowest; newer commands are rejected
//!   data              3               the newest of all commands that were applied
//! ```
//!
//! An upgrade writes nothing. The data's version rises only when a newer command is first used, so
//! until then each member can be downgraded (docs/upgrades.md, ADR 22).

use balsa_kv_statemachine::{FIRST_FORMAT, Operation};
use balsa_raft_net::{FORMAT_VERSION, PROTOCOL_VERSION};

use super::{Client, Cluster};
use crate::error::Error;

/// The format versions that a node knows of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormatVersions {
    /// The newest version that this member knows.
    pub member: u32,
    /// The newest version that may be used: the one that all members know and allow, or that of the
    /// data.
    pub cluster: u32,
    /// The newest version that was used. A release must know it to run as a member.
    pub data: u32,
}

impl Cluster<'_> {
    /// The format versions of this member, of the cluster and of the data.
    ///
    /// # Errors
    ///
    /// If the disk cannot be read.
    pub fn format_versions(self) -> Result<FormatVersions, Error> {
        let data = self.client.inner.reader.view().format_version()?;
        let handle = &self.client.inner.replica;
        // A member that is not connected may come back as the oldest release that can connect.
        let version_of = |id| handle.welcome(id).map_or(PROTOCOL_VERSION, |it| it.format_version);
        let members = self.client.inner.replica.status().membership.members.into_keys();
        let cluster = members.map(version_of).fold(version_of(handle.member), u32::min).max(data);
        Ok(FormatVersions { member: FORMAT_VERSION, cluster, data })
    }
}

impl Client {
    /// Rejects a command that some member could not apply.
    pub(crate) fn check_format_version(&self, operation: &Operation) -> Result<(), Error> {
        let needed = operation.format_version();
        // Every release knows most commands.
        if needed > FIRST_FORMAT && needed > self.cluster().format_versions()?.cluster {
            return Err(Error::NeedsUpgrade { format_version: needed });
        }
        Ok(())
    }
}
