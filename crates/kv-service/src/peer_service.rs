//! Serves the [calls](crate::calls) of other members, and the pages, on the peer port.

use std::sync::{Arc, Weak};

use balsa_raft_core::NodeId;
use balsa_raft_net::async_trait::async_trait;
use balsa_raft_net::{ApplicationService, Page, PeerError};
use bytes::Bytes;

use crate::background::corruption;
use crate::calls::{PeerRequest, PeerResponse};
use crate::client::{Backend, Client, Inner};

/// Serves application calls. The reference is weak, so that a connection does not keep the store
/// open.
pub(crate) struct PeerService(Weak<Inner>);

impl PeerService {
    pub(crate) fn new(client: &Client) -> PeerService {
        PeerService(Arc::downgrade(&client.inner))
    }
}

#[async_trait]
impl ApplicationService for PeerService {
    async fn call(&self, _: NodeId, method: &str, request: Bytes) -> Result<Bytes, PeerError> {
        let request = PeerRequest::decode(method, request)?;
        let client = self.0.upgrade().map(Client::for_node);
        let client = client.ok_or_else(|| unavailable("it has stopped"))?;
        Ok(handle(&client, request).await?.encode())
    }

    fn page(&self, path: &str) -> Option<Page> {
        let client = Client::for_node(self.0.upgrade()?);
        let backend = Backend::from(client);
        backend.inner.peer_pages.get()?(&backend, path)
    }
}

async fn handle(client: &Client, request: PeerRequest) -> Result<PeerResponse, PeerError> {
    Ok(match request {
        PeerRequest::Leases(requests) => {
            PeerResponse::Leases(client.inner.handle_lease_requests(&requests).await)
        }
        PeerRequest::Hash(request) => {
            let hash = corruption::hash(&client.inner, request).await.map_err(unavailable)?;
            PeerResponse::Hash { sender: client.inner.replica.member, hash }
        }
        PeerRequest::Transfer { to } => {
            client.cluster().move_leader(to).await.map_err(unavailable)?;
            PeerResponse::Transferred
        }
        PeerRequest::Status => {
            let encode = client.inner.encode_status.get();
            let encode = encode.ok_or_else(|| unavailable("it does not serve clients"))?;
            PeerResponse::Status(encode(&Backend::from(client.clone())))
        }
        PeerRequest::Timeline(report) => {
            let receive = client.inner.receive_timeline.get();
            let receive = receive.ok_or_else(|| unavailable("it does not serve clients"))?;
            PeerResponse::Timeline(receive(report)?)
        }
    })
}

fn unavailable(why: impl ToString) -> PeerError {
    PeerError::Failed(why.to_string())
}
