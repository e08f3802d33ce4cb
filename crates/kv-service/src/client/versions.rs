//! The store's part in the engine's [format versions](FormatVersions): the version of its data, and
//! of each command (docs/upgrades.md).

use balsa_kv_statemachine::{FIRST_FORMAT, Operation};
pub use balsa_raft_replica::FormatVersions;

use super::{Client, Cluster};
use crate::error::Error;

impl Cluster<'_> {
    /// The format versions of this member, of the cluster and of the data.
    ///
    /// # Errors
    ///
    /// If the disk cannot be read.
    pub fn format_versions(self) -> Result<FormatVersions, Error> {
        let data = self.client.inner.reader.view().format_version()?;
        Ok(self.client.inner.replica.format_versions(data))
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
