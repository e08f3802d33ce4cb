//! The counters of the transport, for each peer.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use balsa_panics::lock;
use balsa_raft_core::NodeId;

use crate::transport::PeerCounts;

/// The maximum number of peers with separate counters. A limit is needed because unknown nodes may
/// connect with any id. All further peers are counted together, as node 0.
pub(crate) const MAX_PEERS: usize = 1024;

/// The counters of all peers, from which their [`PeerCounts`] are read.
#[derive(Default)]
pub(crate) struct Counters {
    peers: Mutex<BTreeMap<NodeId, Arc<PeerCounters>>>,
    /// The number of incoming connections that ended with an error. They are not counted per peer,
    /// because the peer is not always known.
    pub connections_broken: Counter,
}

impl Counters {
    /// The counters of one peer.
    pub(crate) fn peer(&self, peer: NodeId) -> Arc<PeerCounters> {
        let mut peers = lock(&self.peers);
        let known = peers.contains_key(&peer) || peers.len() < MAX_PEERS;
        let peer = if known { peer } else { NodeId(0) };
        Arc::clone(peers.entry(peer).or_default())
    }

    /// The current counts.
    pub(crate) fn read(&self) -> BTreeMap<NodeId, PeerCounts> {
        let peers = lock(&self.peers);
        peers.iter().map(|(peer, counters)| (*peer, counters.read())).collect()
    }
}

/// One counter.
#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    /// Adds one.
    pub(crate) fn increment(&self) {
        self.add(1);
    }

    /// Adds a number.
    pub(crate) fn add(&self, more: usize) {
        self.0.fetch_add(more as u64, Ordering::Relaxed);
    }

    /// Subtracts one.
    pub(crate) fn decrement(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }

    /// The current count.
    pub(crate) fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The counters of one peer; see [`PeerCounts`] for what each counts.
#[derive(Default)]
#[allow(missing_docs, reason = "documented in `PeerCounts`, field by field")]
pub(crate) struct PeerCounters {
    pub frames_sent: Counter,
    pub bytes_sent: Counter,
    pub frames_received: Counter,
    pub bytes_received: Counter,
    pub frames_dropped: Counter,
    pub frames_too_large: Counter,
    pub lanes_opened: Counter,
    pub lanes_broken: Counter,
    pub dials_failed: Counter,
    pub handshakes_rejected: Counter,
    pub streams_rejected: Counter,
    pub messages_damaged: Counter,
    pub processes_gone: Counter,
    pub streams_open: Counter,
}

impl PeerCounters {
    fn read(&self) -> PeerCounts {
        PeerCounts {
            frames_sent: self.frames_sent.read(),
            bytes_sent: self.bytes_sent.read(),
            frames_received: self.frames_received.read(),
            bytes_received: self.bytes_received.read(),
            frames_dropped: self.frames_dropped.read(),
            frames_too_large: self.frames_too_large.read(),
            lanes_opened: self.lanes_opened.read(),
            lanes_broken: self.lanes_broken.read(),
            dials_failed: self.dials_failed.read(),
            handshakes_rejected: self.handshakes_rejected.read(),
            streams_rejected: self.streams_rejected.read(),
            messages_damaged: self.messages_damaged.read(),
            processes_gone: self.processes_gone.read(),
            streams_open: self.streams_open.read(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_beyond_the_limit_are_counted_together() {
        let counters = Counters::default();
        for peer in 1..=MAX_PEERS as u64 + 10 {
            counters.peer(NodeId(peer)).dials_failed.increment();
        }
        let counts = counters.read();
        assert_eq!(counts.len(), MAX_PEERS + 1);
        assert_eq!(counts[&NodeId(1)].dials_failed, 1);
        assert_eq!(counts[&NodeId(0)].dials_failed, 10);
    }
}
