//! A few of the model checker's nodes, with a network that a lesson controls. Every step is
//! recorded and checked. After a violation, nothing happens any more.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use balsa_raft_core::{
    Change, Config, Entry, Event, Incarnation, Index, LeaveMode, LogId, Membership, NodeId,
    Proposal, Reply, RoleName, Status, Step, Term, Ticket, Time,
};

use crate::explore::model::Packet;
use crate::explore::node::{Node, NodeEvent, NodeSetup, Reaction, entry_name};
use crate::explore::scenario::SILENCE;
use crate::recording::Recording;

const WRITE: Ticket = Ticket(1);
const READ: Ticket = Ticket(2);
const CHANGE: Ticket = Ticket(3);

pub(crate) struct Cluster {
    /// For how long a node has not heard from its leader when a message arrives.
    pub silence: Time,
    nodes: BTreeMap<NodeId, (NodeSetup, Rc<Node>)>,
    down: BTreeSet<NodeId>,
    /// One side of the partition.
    apart: BTreeSet<NodeId>,
    packets: VecDeque<Packet>,
    recording: Recording,
    /// The writes whose clients are waiting, by node and entry.
    waiting: BTreeSet<(NodeId, LogId)>,
    /// The writes whose clients were told that they have succeeded.
    acknowledged: BTreeMap<Index, Entry>,
    /// The first entry that was applied at each index, and by whom.
    applied: BTreeMap<Index, (NodeId, Entry)>,
    leaders: BTreeMap<Term, NodeId>,
}

pub(crate) fn id(number: u64) -> NodeId {
    NodeId(number)
}

/// Setting up.
impl Cluster {
    pub(crate) fn new(nodes: u64, label: &str) -> Cluster {
        let node = |id| {
            let setup = NodeSetup {
                config: Config::new(id, Incarnation(1)),
                initial_members: Membership::from_voters((1..=nodes).map(NodeId)),
                slow_disk: false,
                slow_state: false,
                slow_fetch: false,
            };
            let node = Rc::new(Node::new(&setup).expect("a new node starts"));
            (id, (setup, node))
        };

        let mut recording = Recording::default();
        recording.label = label.to_owned();
        Cluster {
            silence: SILENCE,
            nodes: (1..=nodes).map(NodeId).map(node).collect(),
            down: BTreeSet::new(),
            apart: BTreeSet::new(),
            packets: VecDeque::new(),
            recording,
            waiting: BTreeSet::new(),
            acknowledged: BTreeMap::new(),
            applied: BTreeMap::new(),
            leaders: BTreeMap::new(),
        }
    }

    pub(crate) fn configure(&mut self, change: impl Fn(&mut Config)) {
        self.set_up(|setup| change(&mut setup.config));
    }

    /// Makes only the first nodes members.
    pub(crate) fn begin_with_voters(&mut self, count: u64) -> &mut Cluster {
        self.set_up(|setup| {
            setup.initial_members = Membership::from_voters((1..=count).map(NodeId))
        });
        self
    }

    /// Elects a leader before the recording begins.
    pub(crate) fn begin_with_leader(&mut self, node: u64) {
        self.time_out(node).settle().heartbeat(node).settle();
        self.recording.omit_steps();
    }

    pub(crate) fn finish(self) -> Recording {
        self.recording
    }

    fn set_up(&mut self, change: impl Fn(&mut NodeSetup)) {
        for (id, (setup, node)) in &mut self.nodes {
            change(setup);
            *node = Rc::new(Node::new(setup).expect("a new node starts"));
            self.recording.set_node(*id, node.view());
        }
    }
}

/// The schedule.
impl Cluster {
    pub(crate) fn say(&mut self, text: &str) {
        self.step(None, "chapter", text);
    }

    pub(crate) fn time_out(&mut self, node: u64) -> &mut Cluster {
        self.event(id(node), "timeout", "", Event::Wakeup)
    }

    pub(crate) fn heartbeat(&mut self, node: u64) -> &mut Cluster {
        self.event(id(node), "heartbeat", "", Event::Wakeup)
    }

    pub(crate) fn write(&mut self, node: u64, name: &'static str) -> &mut Cluster {
        let proposal = Proposal { ticket: WRITE, format: 0, payload: name.into(), request: None };
        self.event(id(node), "request", &format!("write {name}"), Event::Propose(vec![proposal]))
    }

    pub(crate) fn read(&mut self, node: u64) -> &mut Cluster {
        self.event(id(node), "request", "read", Event::Read(vec![READ]))
    }

    pub(crate) fn change(&mut self, node: u64, step: Step) -> &mut Cluster {
        let change = Change::Steps { steps: vec![step], leave: LeaveMode::Auto };
        let text = change.to_string();
        self.event(id(node), "operator", &text, Event::ChangeMembership { ticket: CHANGE, change })
    }

    /// Makes the node's writes wait for [`Cluster::sync`], until it crashes.
    pub(crate) fn slow_disk(&mut self, node: u64) -> &mut Cluster {
        self.setup(id(node)).slow_disk = true;
        self
    }

    /// Completes the node's oldest write.
    pub(crate) fn sync(&mut self, node: u64) -> &mut Cluster {
        if self.step(Some(id(node)), "synced", "") {
            self.react(id(node), &NodeEvent::Written);
        }
        self
    }

    /// Cuts the node's power. It loses its unsynced writes, its clients and its last messages.
    pub(crate) fn crash(&mut self, node: u64) -> &mut Cluster {
        let node = id(node);
        if self.step(Some(node), "crash", "") {
            self.down.insert(node);
            self.setup(node).slow_disk = false;
            self.waiting.retain(|(at, _)| *at != node);
            self.react(node, &NodeEvent::Crash(0));
            self.drop_packets(|packet| packet.from() == node);
        }
        self
    }

    pub(crate) fn restart(&mut self, node: u64) -> &mut Cluster {
        if self.step(Some(id(node)), "boot", "") {
            self.down.remove(&id(node));
            self.show(id(node));
        }
        self
    }

    /// Separates these nodes from the others.
    pub(crate) fn partition(&mut self, nodes: &[u64]) -> &mut Cluster {
        let names: Vec<_> = nodes.iter().map(|node| id(*node).to_string()).collect();
        let text = format!("the network separates {} from the others", names.join(", "));
        self.set_partition(nodes, "fault", &text)
    }

    pub(crate) fn heal(&mut self) -> &mut Cluster {
        self.set_partition(&[], "healed", "")
    }

    /// Delivers messages in the order in which they were sent, until there are none.
    pub(crate) fn settle(&mut self) -> &mut Cluster {
        self.settle_until(|_| false)
    }

    pub(crate) fn settle_until(&mut self, is_reached: impl Fn(&Cluster) -> bool) -> &mut Cluster {
        while !is_reached(self) && self.recording.violation().is_none() {
            self.lose_undeliverable();
            let Some(packet) = self.packets.pop_front() else { break };
            let from = packet.from();
            let to = packet.to();
            let text = packet.to_string();
            self.step(Some(to), "receive", &format!("from {from}: {text}"));
            self.recording.end(from, to, &text);
            self.react(to, &NodeEvent::Arrived(self.silence, packet));
        }
        self
    }

    /// Reports a violation unless the node leads.
    pub(crate) fn expect_leader(&mut self, node: u64) {
        if !self.leads(node) {
            let text = format!(
                "The cluster has lost its leader {}, although that node was healthy and had a majority.",
                id(node)
            );
            self.step(None, "violation", &text);
        }
    }

    pub(crate) fn status(&self, node: u64) -> Status {
        self.nodes[&id(node)].1.status()
    }

    pub(crate) fn leads(&self, node: u64) -> bool {
        self.status(node).role == RoleName::Leader
    }
}

impl Cluster {
    /// Records a step. Returns `false` if the run has ended.
    fn step(&mut self, node: Option<NodeId>, what: &'static str, text: &str) -> bool {
        let runs = self.recording.violation().is_none();
        if runs {
            self.recording.step(None, node, what, text);
        }
        runs
    }

    fn setup(&mut self, node: NodeId) -> &mut NodeSetup {
        &mut self.nodes.get_mut(&node).expect("the node exists").0
    }

    fn set_partition(&mut self, nodes: &[u64], what: &'static str, text: &str) -> &mut Cluster {
        if self.step(None, what, text) {
            self.apart = nodes.iter().copied().map(NodeId).collect();
            self.nodes.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.show(id));
        }
        self
    }

    fn event(
        &mut self,
        node: NodeId,
        what: &'static str,
        text: &str,
        event: Event,
    ) -> &mut Cluster {
        if self.step(Some(node), what, text) {
            self.react(node, &NodeEvent::CoreEvent(Time(0), event));
        }
        self
    }

    fn show(&mut self, node: NodeId) {
        let mut view = self.nodes[&node].1.view();
        let is_apart = self.apart.contains(&node).then_some("partitioned");
        view.fault = self.down.contains(&node).then_some("down").or(is_apart);
        self.recording.set_node(node, view);
    }

    fn drop_packets(&mut self, is_lost: impl Fn(&Packet) -> bool) {
        for packet in self.packets.iter().filter(|packet| is_lost(packet)) {
            self.recording.end(packet.from(), packet.to(), &packet.to_string());
        }
        self.packets.retain(|packet| !is_lost(packet));
    }

    /// Drops the messages that cannot arrive, and tells their senders, as a transport would.
    fn lose_undeliverable(&mut self) {
        let link = |packet: &Packet| (packet.from(), packet.to());
        let is_cut = |(from, to): &(NodeId, NodeId)| {
            self.down.contains(to) || self.apart.contains(from) != self.apart.contains(to)
        };
        let cut: BTreeSet<_> = self.packets.iter().map(link).filter(is_cut).collect();
        let Some(&(from, _)) = cut.first() else { return };
        let receivers: Vec<_> = cut.iter().map(|(_, to)| to.to_string()).collect();
        self.step(Some(from), "lost", &format!("to {}", receivers.join(", ")));
        self.drop_packets(|packet| cut.contains(&link(packet)));
        cut.iter().for_each(|(from, to)| self.react(*from, &NodeEvent::StreamBroke(*to)));
        self.lose_undeliverable();
    }

    fn react(&mut self, at: NodeId, event: &NodeEvent) {
        let (setup, node) = self.nodes.get_mut(&at).expect("the node exists");
        let checked = node.react(setup, event, false).map_err(|error| error.to_string()).and_then(
            |reaction| {
                self.nodes.get_mut(&at).expect("the node exists").1 = Rc::clone(&reaction.node);
                self.show(at);
                for packet in &reaction.packets {
                    self.recording.send(packet.from(), packet.to(), &packet.to_string());
                    self.packets.push_back(packet.clone());
                }
                self.check(at, &reaction)
            },
        );

        if let Err(violation) = checked {
            self.step(Some(at), "violation", &violation);
        }
    }

    /// Responds to the node's clients, and checks what they and the other nodes were promised.
    fn check(&mut self, at: NodeId, reaction: &Reaction) -> Result<(), String> {
        let Node { role, term, .. } = *reaction.node;
        if role == RoleName::Leader {
            match self.leaders.insert(term, at) {
                None => {
                    self.step(Some(at), "role", &format!("leader, term {term}"));
                }
                Some(other) if other == at => {}
                Some(other) => {
                    return Err(format!("Term {term} has two leaders, {other} and {at}."));
                }
            }
        }

        for (ticket, reply) in &reaction.replies {
            match (*ticket, reply) {
                (WRITE, Reply::Accepted(position)) => {
                    self.waiting.insert((at, *position));
                }
                (_, Reply::ReadAt(index)) => {
                    self.step(Some(at), "response", &format!("read the state at index {index}"));
                    if let Some((_, missed)) = self.acknowledged.range(index.next()..).next() {
                        let name = entry_name(missed);
                        return Err(format!(
                            "The read misses {name}, which was acknowledged before the read began."
                        ));
                    }
                }
                (_, Reply::Rejected { reason, .. }) => {
                    self.step(Some(at), "response", &format!("rejected, since {reason}"));
                }
                _ => {}
            }
        }

        for entry in &reaction.applied {
            let index = entry.index;
            let name = entry_name(entry);
            let (other, first) = self.applied.entry(index).or_insert((at, entry.clone()));
            if first != entry {
                let kind = if self.acknowledged.contains_key(&index) {
                    "acknowledged"
                } else {
                    "committed"
                };
                return Err(format!(
                    "The {kind} write {} is lost: {other} applied it at index {index}, and {at} has applied another entry there.",
                    entry_name(first)
                ));
            }

            if self.waiting.remove(&(at, entry.position())) {
                self.acknowledged.insert(index, entry.clone());
                self.step(Some(at), "response", &format!("{name} is written"));
            }
        }

        Ok(())
    }
}
