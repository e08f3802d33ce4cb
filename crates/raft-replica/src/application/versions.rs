//! Rolling upgrades of the application: which commands a node may write.

use balsa_raft_machine::{Commands, StateMachine};

use super::writes::Admission;
use super::{Inner, ReplicatedNode, ReplicationError};
use crate::replica::FormatVersions;

/// The version that every program knows.
pub const FIRST_VERSION: u32 = 1;

/// Upgrades; see the [rules for versions](StateMachine#versions).
impl<S: StateMachine> ReplicatedNode<S> {
    /// The versions of this program, of the cluster and of the data, as far as this node knows. A
    /// command can be written if [its version](StateMachine::command_version) is at most the
    /// cluster's.
    pub fn format_versions(&self) -> FormatVersions {
        self.0.format_versions()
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
        self.0.replicate(Commands::empty(S::VERSION), 0, None, Admission::Always).await?;
        Ok(())
    }
}

impl<S: StateMachine> Inner<S> {
    /// Whether these commands would be the first of a version that some program may lack.
    pub fn needs_version_check(&self, commands: &Commands) -> bool {
        commands.version() > FIRST_VERSION && commands.version() > self.state.data_version()
    }

    /// Checks that all members can apply commands of this version.
    pub async fn check_version(&self, needed: u32) -> Result<(), ReplicationError> {
        // A node that is behind may not know of a member, or that the version is already in use.
        let read = self.with_timeout(self.read_index()).await;
        read.ok_or(ReplicationError::TimedOut)??;

        let cluster = self.format_versions().cluster;
        if needed > cluster {
            return Err(ReplicationError::NeedsUpgrade { needed, cluster });
        }
        Ok(())
    }

    fn format_versions(&self) -> FormatVersions {
        self.running.handle.format_versions(self.state.data_version().max(FIRST_VERSION))
    }
}
