//! The peer port of a node that is starting.

use std::io;
use std::sync::Arc;

use balsa_raft_net::{Caller, EventSink, Identity, NodeReport, PeerService, Transport};

use crate::environment::Executor;
use crate::error::{ConfigError, StartError};
use crate::settings::Settings;

/// A transport whose listen addresses are bound. Its methods always run on the node's runtime, even
/// if the node is started from another runtime.
pub(crate) struct PeerPort {
    transport: Arc<dyn Transport>,
    runtime: Executor,
    /// The bound addresses; empty if the node has no peer port.
    pub addresses: Vec<String>,
}

impl PeerPort {
    /// Binds the listen addresses. Connections from peers are refused until [`PeerPort::listen`] is
    /// called.
    pub(crate) async fn bind(
        runtime: &Executor,
        settings: &Settings,
    ) -> Result<PeerPort, StartError> {
        let transport = Arc::clone(settings.peer_client().transport());
        let mut port = PeerPort { transport, runtime: runtime.clone(), addresses: Vec::new() };
        let own = settings.default_listen.clone();
        port.addresses = port.run(|transport| async move { transport.bind(&own).await }).await??;

        if port.addresses.is_empty() && settings.expects_peers() {
            return Err(ConfigError::NoListenAddress.into());
        }
        Ok(port)
    }

    /// Fails if a listen address is in use. The node checks this at startup, before it changes the
    /// data directory.
    pub(crate) async fn check_is_free(
        runtime: &Executor,
        settings: &Settings,
    ) -> Result<(), StartError> {
        PeerPort::bind(runtime, settings).await?.close().await
    }

    /// Opens the port for a node that is still waiting to start. Until the port is closed, it
    /// responds with `report` when other nodes ask for its status.
    pub(crate) async fn waiting(
        runtime: &Executor,
        settings: &Settings,
        report: NodeReport,
        on_call: impl Fn(Caller) + Send + Sync + 'static,
    ) -> Result<PeerPort, StartError> {
        let port = PeerPort::bind(runtime, settings).await?;
        port.listen(PeerService::waiting(report, on_call)).await?;
        Ok(port)
    }

    pub(crate) async fn connect(
        &self,
        identity: Identity,
        events: EventSink,
    ) -> Result<(), StartError> {
        self.run(|transport| async move { transport.connect(identity, events).await }).await
    }

    pub(crate) async fn listen(&self, service: PeerService) -> Result<(), StartError> {
        Ok(self.run(|transport| async move { transport.listen(Arc::new(service)).await }).await??)
    }

    /// Releases the addresses, so that they can be bound again.
    pub(crate) async fn close(&self) -> Result<(), StartError> {
        self.run(|transport| async move { transport.close().await }).await
    }

    async fn run<F>(
        &self,
        method: impl FnOnce(Arc<dyn Transport>) -> F,
    ) -> Result<F::Output, StartError>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let result = self.runtime.spawn(method(Arc::clone(&self.transport))).await;
        let what = "the transport has failed";
        result.map_err(|error| StartError::System { what, error: io::Error::other(error) })
    }
}
