//! Serves the [calls](crate::calls) of other members, and the server's HTTP pages, on the peer
//! port.

use std::sync::{Arc, Weak};

use balsa_panics::lock;
use balsa_raft_core::NodeId;
use balsa_raft_net::async_trait::async_trait;
use balsa_raft_net::{ApplicationService, Page, PeerError};
use bytes::Bytes;
use tokio::time::Instant;

use crate::backend::{Backend, Inner};
use crate::background::corruption;
use crate::calls::{PeerRequest, PeerResponse};

/// Serves the calls that other members make to this store. It holds only a weak reference, so that
/// an open peer connection does not keep the store alive.
pub(crate) struct PeerService(Weak<Inner>);

impl PeerService {
    pub(crate) fn new(backend: &Backend) -> PeerService {
        PeerService(Arc::downgrade(&backend.inner))
    }
}

#[async_trait]
impl ApplicationService for PeerService {
    async fn call(&self, sender: NodeId, method: &str, request: Bytes) -> Result<Bytes, PeerError> {
        let request = PeerRequest::decode(method, request)?;
        let backend = self.0.upgrade().map(Backend::for_node);
        let backend = backend.ok_or_else(|| unavailable("it has stopped"))?;
        // The sender has authorized these requests against its own copy of the users. Reject them
        // if its history may have diverged from ours.
        if matches!(request, PeerRequest::Leases(_) | PeerRequest::Transfer { .. })
            && backend.inner.replica.doubts_history_of(sender)
        {
            return Err(unavailable("the caller's log may have diverged from the leader's"));
        }
        Ok(handle(&backend, request).await?.encode())
    }

    fn page(&self, path: &str) -> Option<Page> {
        let backend = Backend::for_node(self.0.upgrade()?);
        backend.inner.peer_handler.get()?.page(&backend, path)
    }
}

async fn handle(backend: &Backend, request: PeerRequest) -> Result<PeerResponse, PeerError> {
    let server =
        || backend.inner.peer_handler.get().ok_or_else(|| unavailable("it does not serve clients"));

    Ok(match request {
        PeerRequest::Leases(requests) => {
            PeerResponse::Leases(backend.inner.handle_lease_requests(&requests).await)
        }
        PeerRequest::Hash(request) => {
            let hash = corruption::hash(&backend.inner, request).await.map_err(unavailable)?;
            PeerResponse::Hash { sender: backend.inner.replica.member, hash }
        }
        PeerRequest::Writers => {
            PeerResponse::Writers(lock(&backend.inner.pacer).modest_writers(Instant::now()))
        }
        PeerRequest::Transfer { to } => {
            backend.cluster().move_leader(to).await.map_err(unavailable)?;
            PeerResponse::Transferred
        }
        PeerRequest::Status => {
            // This thread also carries the heartbeats, and the status may wait for a slow disk.
            server()?;
            let node = backend.clone();
            let status = move || Some(node.inner.peer_handler.get()?.status(&node));
            let status = backend.inner.runtime.spawn_blocking(status).await.ok().flatten();
            PeerResponse::Status(status.ok_or_else(|| unavailable("it has stopped"))?)
        }
        PeerRequest::Timeline(report) => {
            PeerResponse::Timeline(server()?.receive_timeline(report)?)
        }
    })
}

fn unavailable(why: impl ToString) -> PeerError {
    PeerError::Failed(why.to_string())
}
