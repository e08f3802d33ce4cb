//! The network: a queue for each direction between two nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use balsa_raft_core::{Incarnation, Message, NodeId, SnapshotMeta, Term, TransferId};

use super::node::State;

/// Sender and receiver.
pub(crate) type Link = (NodeId, NodeId);

/// A packet between two nodes.
#[derive(Clone, Debug)]
pub(crate) enum Packet {
    Message { incarnation: Incarnation, message: Message },
    Snapshot { term: Term, id: TransferId, meta: SnapshotMeta, state: State },
}

impl fmt::Display for Packet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Packet::Message { message, .. } => write!(f, "{}", message.body),
            Packet::Snapshot { id, meta, .. } => write!(f, "Snapshot {id} {meta}"),
        }
    }
}

/// Packets in flight, cut links, and named groups of packets that a script holds back for later
/// delivery.
#[derive(Default)]
pub(crate) struct Network {
    queues: BTreeMap<Link, VecDeque<Packet>>,
    cut: BTreeSet<Link>,
    /// The links that carry only urgent messages.
    clogged: BTreeSet<Link>,
    held: BTreeMap<String, Vec<(Link, Packet)>>,
}

impl Network {
    /// Whether this link drops this packet.
    pub(crate) fn loses(&self, link: Link, packet: &Packet) -> bool {
        let is_urgent =
            matches!(packet, Packet::Message { message, .. } if message.body.is_urgent());
        self.cut.contains(&link) || (self.clogged.contains(&link) && !is_urgent)
    }

    pub(crate) fn clog(&mut self, link: Link) {
        self.clogged.insert(link);
    }

    pub(crate) fn push(&mut self, link: Link, packet: Packet) {
        self.queues.entry(link).or_default().push_back(packet);
    }

    /// Marks a link as cut. The cluster drops packets when they are sent or delivered on it.
    pub(crate) fn cut(&mut self, link: Link) {
        self.cut.insert(link);
    }

    pub(crate) fn heal(&mut self) {
        self.cut.clear();
        self.clogged.clear();
    }

    /// Removes up to `count` packets from each matching link.
    pub(crate) fn take(
        &mut self,
        from: Option<NodeId>,
        to: Option<NodeId>,
        count: usize,
    ) -> Vec<(Link, Packet)> {
        let mut taken = Vec::new();
        for (link, queue) in &mut self.queues {
            if from.is_none_or(|id| id == link.0) && to.is_none_or(|id| id == link.1) {
                let count = count.min(queue.len());
                taken.extend(queue.drain(..count).map(|packet| (*link, packet)));
            }
        }
        taken
    }

    /// The links with packets in flight, and how many.
    pub(crate) fn links(&self) -> Vec<(Link, usize)> {
        let lengths = self.queues.iter().map(|(link, queue)| (*link, queue.len()));
        lengths.filter(|(_, length)| *length > 0).collect()
    }

    /// Removes one packet from a link, at any position of the queue.
    pub(crate) fn take_one(&mut self, link: Link, position: usize) -> Option<Packet> {
        self.queues.get_mut(&link)?.remove(position)
    }

    /// Holds packets back under a name.
    pub(crate) fn hold(&mut self, name: &str, packets: Vec<(Link, Packet)>) {
        self.held.entry(name.to_owned()).or_default().extend(packets);
    }

    /// Returns the packets that were held back under a name.
    pub(crate) fn take_held(&mut self, name: &str) -> Option<Vec<(Link, Packet)>> {
        self.held.remove(name)
    }

    /// All packets in flight, by link.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Link, &Packet)> {
        self.queues.iter().flat_map(|(link, queue)| queue.iter().map(|packet| (*link, packet)))
    }
}
