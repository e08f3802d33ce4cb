//! Gives [`balsa_backup`] connections with kvctl's TLS settings and login.

use balsa_backup::{Connector, async_trait};
use tokio::time::timeout;

use super::Connection;
use super::target::Target;
use crate::failure::Failure;
use crate::settings::Settings;

/// Connects to the cluster whose endpoints are in `settings`.
pub(crate) struct ClusterConnector {
    settings: Settings,
}

impl ClusterConnector {
    /// Checks the endpoints.
    ///
    /// # Errors
    /// There are none, or one is malformed.
    pub(crate) fn new(settings: Settings) -> Result<ClusterConnector, Failure> {
        super::Servers::new(&settings, &settings.endpoints)?;
        Ok(ClusterConnector { settings })
    }
}

#[async_trait]
impl Connector for ClusterConnector {
    fn endpoints(&self) -> &[String] {
        &self.settings.endpoints
    }

    async fn connect(&self, endpoint: &str) -> Result<balsa_backup::Connection, String> {
        let describe = |failure: Failure| failure.message().to_owned();
        let channel = Connection::open(&self.settings, endpoint).await.map_err(describe)?.channel;

        let login = Connection::new(&self.settings, channel, false);
        let login = timeout(self.settings.command_timeout, login).await;
        let connection = login.map_err(|_| "the login has timed out")?.map_err(describe)?;
        Ok(balsa_backup::Connection::new(connection.channel, connection.metadata))
    }

    async fn is_listening(&self, endpoint: &str) -> bool {
        match Target::new(endpoint, &self.settings) {
            Ok(target) => target.is_listening().await,
            // The endpoint cannot be probed, so assume that the member is still running.
            Err(_) => true,
        }
    }
}
