//! A network inside one process, for tests and benchmarks: sending a frame is a function call.
//!
//! There is no handshake, so nothing rejects a node of another cluster or one that has lost its
//! data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft_core::NodeId;

use crate::frame::Frame;
use crate::handshake::Identity;
use crate::transport::{Peer, Transport, TransportEvent};

/// Connects nodes in one process. Clones are the same network.
#[derive(Clone, Default)]
pub struct LocalNetwork(Arc<Mutex<Links>>);

#[derive(Default)]
struct Links {
    nodes: BTreeMap<NodeId, Arc<Endpoint>>,
    /// The sender and the receiver of each link that drops all frames.
    cut: BTreeSet<(NodeId, NodeId)>,
}

struct Endpoint {
    identity: Identity,
    /// Never called with the lock held, since it may send.
    deliver: Box<dyn Fn(TransportEvent) + Send + Sync>,
}

impl LocalNetwork {
    /// Adds a node whose events go to `deliver`, and returns its transport. It replaces an earlier
    /// node with the same id.
    pub fn connect(
        &self,
        identity: Identity,
        deliver: impl Fn(TransportEvent) + Send + Sync + 'static,
    ) -> Arc<dyn Transport> {
        self.disconnect(identity.node);
        let own = Arc::new(Endpoint { identity, deliver: Box::new(deliver) });
        let mut links = self.lock();
        let peers: Vec<_> = links.nodes.values().cloned().collect();
        links.nodes.insert(identity.node, Arc::clone(&own));
        drop(links);
        for (from, to) in peers.iter().flat_map(|peer| [(peer, &own), (&own, peer)]) {
            let Identity { node: peer, incarnation, storage_id, .. } = from.identity;
            (to.deliver)(TransportEvent::PeerConnected { peer, incarnation, storage_id });
        }
        Arc::new(LocalTransport { network: self.clone(), own })
    }

    /// Removes a node, and tells the others that its process has ended.
    pub fn disconnect(&self, node: NodeId) {
        let mut links = self.lock();
        let Some(gone) = links.nodes.remove(&node) else { return };
        let peers: Vec<_> = links.nodes.values().cloned().collect();
        drop(links);
        let incarnation = gone.identity.incarnation;
        for peer in peers {
            (peer.deliver)(TransportEvent::PeerGone { peer: node, incarnation });
        }
    }

    /// Drops all frames from one node to another. The other direction is not affected.
    pub fn cut(&self, from: NodeId, to: NodeId) {
        self.lock().cut.insert((from, to));
    }

    /// Restores all links that were cut.
    pub fn heal(&self) {
        self.lock().cut.clear();
    }

    fn lock(&self) -> MutexGuard<'_, Links> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct LocalTransport {
    network: LocalNetwork,
    own: Arc<Endpoint>,
}

impl Transport for LocalTransport {
    fn send(&self, to: NodeId, frame: Frame) {
        let Identity { node: from, incarnation, .. } = self.own.identity;
        let links = self.network.lock();
        let is_connected = links.nodes.get(&from).is_some_and(|own| Arc::ptr_eq(own, &self.own));
        let is_up = is_connected && !links.cut.contains(&(from, to));
        let receiver = links.nodes.get(&to).filter(|_| is_up).cloned();
        drop(links);
        match receiver {
            Some(peer) => (peer.deliver)(TransportEvent::Frame { from, incarnation, frame }),
            None => (self.own.deliver)(TransportEvent::PeerUnreachable(to)),
        }
    }

    /// [`LocalNetwork::disconnect`] has already reported every node that is gone.
    fn probe(&self, _peer: NodeId) {}

    /// Nodes are found by their ids, without addresses.
    fn set_peers(&self, _peers: Vec<Peer>) {}
}
