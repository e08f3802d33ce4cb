//! The state that all tasks of one transport share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use balsa_panics::lock;
use balsa_raft_core::{Incarnation, NodeId};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::GrpcConfig;
use super::counters::{Counters, MAX_PEERS};
use super::dial::Dialer;
use super::link::Link;
use super::processes::{CloseOutcome, PeerProcesses};
use super::server::PeerPort;
use super::tunnel::Tunnels;
use crate::address::{PeerAddress, need_tls};
use crate::handshake::{HandshakeError, Identity, StorageRecords};
use crate::members::member_label;
use crate::transport::{EventSink, TransportEvent, Trust};

/// The maximum number of addresses that are kept from one node's handshake. A member normally has
/// one or two.
const MAX_ADDRESSES: usize = 16;
/// The maximum number of nodes whose addresses are kept from their handshakes. The limit is needed
/// because unknown nodes may connect with any id. Beyond the limit, a node can be reached only at
/// its addresses in the membership.
const MAX_NODES: usize = 64;

/// The state that the transport, its links and its server share.
pub(crate) struct TransportState {
    /// This node.
    pub identity: Identity,
    /// The settings.
    pub options: GrpcConfig,
    /// The processes of the peers.
    pub processes: PeerProcesses,
    /// The counters.
    pub counters: Arc<Counters>,
    /// The addresses that other nodes have announced in their handshakes.
    pub reported_addresses: ReportedAddresses,
    /// Whether the membership has a storage id for this node.
    pub is_recorded: AtomicBool,
    /// See [`Transport::set_trust`](crate::Transport::set_trust).
    pub trust: watch::Sender<BTreeMap<NodeId, Trust>>,
    /// The tunnels that this node asks for.
    pub tunnels: Tunnels,
    /// Serves the tunnels that peers ask for, once the node listens.
    ///
    /// The port and this struct refer to each other. The transport clears this field at shutdown to
    /// break the reference cycle.
    pub port: Mutex<Option<PeerPort>>,
    events: EventSink,
    links: Mutex<BTreeMap<NodeId, Arc<Link>>>,
    /// The last reported handshake rejection for each peer. The flag in the key is `true` if the
    /// peer rejected this node, and `false` if this node rejected the peer.
    rejections: Mutex<BTreeMap<(NodeId, bool), HandshakeError>>,
}

impl TransportState {
    pub(crate) fn new(
        identity: Identity,
        options: GrpcConfig,
        events: EventSink,
        counters: Arc<Counters>,
    ) -> TransportState {
        TransportState {
            identity,
            options,
            processes: PeerProcesses::default(),
            counters,
            reported_addresses: ReportedAddresses::default(),
            is_recorded: AtomicBool::new(false),
            trust: watch::Sender::default(),
            tunnels: Tunnels::default(),
            port: Mutex::default(),
            events,
            links: Mutex::default(),
            rejections: Mutex::default(),
        }
    }

    /// The links to all peers.
    pub(crate) fn links(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<Link>>> {
        lock(&self.links)
    }

    /// The link to one peer.
    pub(crate) fn link(&self, peer: NodeId) -> Option<Arc<Link>> {
        self.links().get(&peer).cloned()
    }

    /// A peer's name in log messages.
    pub(crate) fn label(&self, peer: NodeId) -> String {
        self.link(peer).map_or_else(|| member_label(peer, ""), |link| link.label().to_owned())
    }

    /// Returns a [`Dialer`] for this peer.
    pub(crate) fn call(&self, peer: NodeId) -> Dialer<'_> {
        let identity = &self.identity;
        let options = &self.options;
        let addresses = self.reported_addresses.own();
        let records = StorageRecords {
            receiver: self.link(peer).and_then(|link| link.recorded_storage_id()),
            has_sender: self.is_recorded.load(Ordering::Relaxed),
        };
        Dialer { identity, options, peer, records, addresses }
    }

    /// Passes an event to the node.
    pub(crate) fn emit(&self, event: TransportEvent) {
        (self.events)(event);
    }

    /// Reports that processes of a peer have ended.
    pub(crate) fn report_gone(&self, peer: NodeId, gone: Vec<Incarnation>) {
        for incarnation in gone {
            tracing::info!(peer = self.label(peer), %incarnation, "the peer's process is gone");
            self.counters.peer(peer).processes_gone.increment();
            self.emit(TransportEvent::PeerGone { peer, incarnation });
        }
    }

    /// Reports a rejected handshake. The same rejection is not reported again until the reason
    /// changes or a handshake succeeds.
    pub(crate) fn report_rejection(&self, peer: NodeId, by_peer: bool, error: HandshakeError) {
        self.counters.peer(peer).handshakes_rejected.increment();
        let mut rejections = self.rejections();
        let known = rejections.contains_key(&(peer, by_peer));
        if !known && rejections.len() >= MAX_PEERS {
            return;
        }

        if rejections.insert((peer, by_peer), error) != Some(error) {
            drop(rejections);
            let label = self.label(peer);
            if error.may_be_transient() {
                // The lane's task logs a warning if this persists.
                tracing::info!(peer = label, by_peer, %error, "handshake rejected");
            } else {
                tracing::error!(peer = label, by_peer, %error, "handshake rejected");
            }

            self.emit(TransportEvent::Rejected { peer, by_peer, error });
        }
    }

    fn rejections(&self) -> MutexGuard<'_, BTreeMap<(NodeId, bool), HandshakeError>> {
        lock(&self.rejections)
    }

    /// Registers an open stream from or to a peer. The stream counts as open until the returned
    /// guard is dropped. Pass all events from the stream to the node before dropping the guard.
    pub(crate) fn opened(self: &Arc<TransportState>, peer: &Identity) -> OpenStream {
        let opened = self.processes.opened(peer.node, peer.incarnation, peer.storage_id);
        if opened.first {
            self.emit(TransportEvent::PeerConnected {
                peer: peer.node,
                incarnation: peer.incarnation,
                storage_id: peer.storage_id,
            });
        }

        self.rejections().retain(|(rejected, _), _| *rejected != peer.node);
        self.counters.peer(peer.node).streams_open.increment();
        OpenStream {
            shared: Arc::clone(self),
            peer: peer.node,
            incarnation: peer.incarnation,
            cut: opened.cut,
        }
    }
}

/// A stream that is open.
pub(crate) struct OpenStream {
    shared: Arc<TransportState>,
    peer: NodeId,
    incarnation: Incarnation,
    cut: CancellationToken,
}

impl OpenStream {
    /// Waits until the stream must be closed because the peer's process has exited or was rejected.
    /// The connection itself may still look healthy.
    pub(crate) async fn wait_until_cut(&self) {
        self.cut.cancelled().await;
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.shared.counters.peer(self.peer).streams_open.decrement();
        match self.shared.processes.closed(self.peer, self.incarnation) {
            CloseOutcome::OthersOpen => {}
            CloseOutcome::Gone => self.shared.report_gone(self.peer, vec![self.incarnation]),
            CloseOutcome::Last => {
                if let Some(link) = self.shared.link(self.peer) {
                    link.redial_now();
                }
            }
        }
    }
}

/// The addresses that each node announced for itself in its last handshake.
///
/// A lagging node may have an old membership, or no membership at all, and so may not know the
/// leader's address. The leader can send to that node, but the node cannot respond. Without
/// responses, the leader never sends it the entries with the new membership. To break this
/// deadlock, each handshake carries the sender's addresses. They are tried after the addresses in
/// the membership.
#[derive(Default)]
pub(crate) struct ReportedAddresses {
    own: watch::Sender<Vec<String>>,
    reported: Mutex<BTreeMap<NodeId, Vec<PeerAddress>>>,
}

impl ReportedAddresses {
    /// This node's addresses, from its membership.
    pub(crate) fn own(&self) -> Vec<String> {
        self.own.borrow().clone()
    }

    /// Sets this node's addresses.
    pub(crate) fn set_own(&self, addresses: &[PeerAddress]) {
        let urls = addresses.iter().map(PeerAddress::url).collect();
        self.own.send_if_modified(|own| {
            let earlier = std::mem::replace(own, urls);
            !earlier.is_empty() && earlier != *own
        });
    }

    /// Returns a receiver that is notified when this node's addresses change.
    ///
    /// The lanes reconnect after such a change, to announce the new addresses in a handshake. If
    /// this node is the only voter, it commits the change without contacting its peers, so they
    /// have no other way to learn of it.
    pub(crate) fn own_moves(&self) -> watch::Receiver<Vec<String>> {
        self.own.subscribe()
    }

    /// Records the addresses from a node's handshake. Invalid ones are ignored.
    pub(crate) fn record(&self, node: NodeId, addresses: &[String]) {
        let valid = addresses.iter().take(MAX_ADDRESSES).filter_map(|text| text.parse().ok());
        let addresses: Vec<PeerAddress> = valid.collect();
        let mut reported = self.reported();
        let has_space = reported.contains_key(&node) || reported.len() < MAX_NODES;
        if !addresses.is_empty() && has_space {
            reported.insert(node, addresses);
        }
    }

    /// The addresses that a node reported; empty if it did not.
    pub(crate) fn get(&self, node: NodeId) -> Vec<PeerAddress> {
        self.reported().get(&node).cloned().unwrap_or_default()
    }

    /// The known addresses of a node, followed by any other addresses that the node reported.
    ///
    /// If all known addresses use TLS, reported plaintext addresses are skipped. Otherwise an
    /// attacker could block the TLS addresses and impersonate the node at a plaintext address.
    pub(crate) fn with_reported(&self, node: NodeId, known: &[PeerAddress]) -> Vec<PeerAddress> {
        let mut addresses = known.to_vec();
        let allows_plain = !need_tls(known);
        let others = self.get(node).into_iter().filter(|reported| !known.contains(reported));
        addresses.extend(others.filter(|other| other.is_tls() || allows_plain));
        addresses
    }

    /// Removes a node.
    pub(crate) fn forget(&self, node: NodeId) {
        self.reported().remove(&node);
    }

    fn reported(&self) -> MutexGuard<'_, BTreeMap<NodeId, Vec<PeerAddress>>> {
        lock(&self.reported)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> PeerAddress {
        text.parse().expect("parse the address")
    }

    #[test]
    fn known_addresses_come_before_the_last_reported_ones() {
        let reported = ReportedAddresses::default();
        let node = NodeId(2);
        let known = [address("a:1")];
        assert_eq!(reported.with_reported(node, &known), known);
        reported.record(node, &["http://b:1".to_owned(), "nonsense".to_owned()]);
        reported.record(node, &["http://c:1".to_owned(), "http://a:1".to_owned()]);
        assert_eq!(reported.with_reported(node, &known), [address("a:1"), address("c:1")]);
        reported.record(node, &[]);
        assert_eq!(reported.get(node).len(), 2, "an empty report changes nothing");
        reported.forget(node);
        assert!(reported.get(node).is_empty());
    }

    #[test]
    fn a_member_with_tls_is_never_reached_without_it() {
        let reported = ReportedAddresses::default();
        reported.record(NodeId(2), &["http://a:1".to_owned(), "https://b:1".to_owned()]);
        let all = reported.with_reported(NodeId(2), &[address("https://a:1")]);
        assert_eq!(all, [address("https://a:1"), address("https://b:1")]);
    }

    #[test]
    fn the_number_of_nodes_and_addresses_is_limited() {
        let reported = ReportedAddresses::default();
        for node in 0..2 * MAX_NODES as u64 {
            reported.record(NodeId(node), &["http://a:1".to_owned()]);
        }
        assert!(!reported.get(NodeId(0)).is_empty());
        assert!(reported.get(NodeId(MAX_NODES as u64)).is_empty());
        let many = vec!["http://a:1".to_owned(); 2 * MAX_ADDRESSES];
        reported.record(NodeId(0), &many);
        assert_eq!(reported.get(NodeId(0)).len(), MAX_ADDRESSES);
    }
}
