//! Rolling upgrades of the application: which commands a node may write (ADR 14).
//!
//! While the data has an older version than this program, other members may still run an older
//! program. A command of the new version is rejected until all members are upgraded. A command of
//! an old version is first [checked](super::older_members) by the older members.

use balsa_raft_runtime::FormatVersions;

use super::writes::{Admission, Write};
use super::{Inner, ReplicatedNode, ReplicationError};
use crate::machine::{Commands, FIRST_VERSION, StateMachine};

/// Upgrades; see the [rules for versions](StateMachine#versions).
impl<S: StateMachine> ReplicatedNode<S> {
    /// The versions of this program, of the cluster and of the data, as far as this node knows.
    ///
    /// The cluster's version is the highest one that all members support and allow. A command can
    /// be written only if [its version](StateMachine::command_version) is not higher than that.
    pub fn format_versions(&self) -> FormatVersions {
        self.inner.format_versions()
    }

    /// Completes an upgrade by raising the version of the data to this program's
    /// [version](StateMachine::VERSION).
    ///
    /// Writing the first new command has the same effect. From then on, new commands work even
    /// while a member is down, and older programs refuse to start. The call is safe to repeat.
    ///
    /// # Errors
    ///
    /// [`ReplicationError::NeedsUpgrade`] while a member runs an older version, has a lower
    /// `max_format_version`, or is not connected. Also the errors of [`ReplicatedNode::write`].
    pub async fn finalize_upgrade(&self) -> Result<(), ReplicationError> {
        self.inner.check_version(S::VERSION).await?;

        let commands = Commands { bytes: Vec::new(), version: S::VERSION };
        let write = Write { commands, count: 0, admission: Admission::Always };
        self.inner.replicate(write, None).await.map(drop)
    }
}

impl Inner {
    /// Checks that all members support the version `needed`. If the data already has that version,
    /// no check is necessary.
    pub(super) async fn check_version(&self, needed: u32) -> Result<(), ReplicationError> {
        if needed <= self.state.data_version().max(FIRST_VERSION) {
            return Ok(());
        }

        // Catch up first. A lagging node may not know about a new member, or that the data already
        // has this version.
        Box::pin(self.catch_up()).await?;
        let cluster = self.format_versions().cluster;
        if needed > cluster {
            return Err(ReplicationError::NeedsUpgrade { needed, cluster });
        }
        Ok(())
    }

    /// Fails if the data is older than the version `needed`, and a connected member does not
    /// support that version.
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

    fn format_versions(&self) -> FormatVersions {
        self.running.handle.format_versions(self.state.data_version().max(FIRST_VERSION))
    }
}
