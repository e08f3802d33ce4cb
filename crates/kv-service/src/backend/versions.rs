//! Reports the [format version](FormatVersions) of the store's data, and rejects commands that some
//! member could not apply (docs/upgrades.md).

use balsa_kv_statemachine::{FIRST_FORMAT, storage_error};
pub use balsa_raft_runtime::FormatVersions;

use super::{Backend, Cluster};
use crate::error::Error;

impl Cluster<'_> {
    /// The format versions of this member, of the cluster and of the data.
    ///
    /// # Errors
    ///
    /// If the disk cannot be read.
    pub fn format_versions(self) -> Result<FormatVersions, Error> {
        let data = self.backend.inner.reader.view().format_version().map_err(storage_error)?;
        Ok(self.backend.inner.replica.format_versions(data))
    }
}

impl Backend {
    /// Checks that all members support the format version `needed`, so that a command that requires
    /// it may be proposed.
    pub(crate) fn check_format_version(&self, needed: u32) -> Result<(), Error> {
        // Commands in the first format need no check, because every release can apply them.
        if needed > FIRST_FORMAT && needed > self.cluster().format_versions()?.cluster {
            return Err(Error::NeedsUpgrade { format_version: needed });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use balsa_kv_statemachine::FORMAT_VERSION;

    use super::*;

    #[tokio::test]
    async fn a_command_that_is_newer_than_the_cluster_is_rejected() {
        let (service, _directory) = crate::service::tests::single_node().await;
        let backend = Backend::from(service.client());
        let versions = backend.cluster().format_versions().expect("read the versions");
        assert_eq!((versions.cluster, versions.data), (FORMAT_VERSION, FIRST_FORMAT));

        assert_eq!(backend.check_format_version(FORMAT_VERSION), Ok(()));
        let format_version = FORMAT_VERSION + 1;
        assert_eq!(
            backend.check_format_version(format_version),
            Err(Error::NeedsUpgrade { format_version })
        );
        service.stop().await.expect("stop the node");
    }
}
