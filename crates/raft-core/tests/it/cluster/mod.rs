//! A cluster of real cores in one process. Time, disks, links and state machines advance only on
//! command.
//!
//! Every event goes through [`Cluster::step`], which runs the [`Checker`] on all nodes, records the
//! output, and does the node's automatic work ([`Auto`]).

mod network;
mod node;
mod safety;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use balsa_raft_core::{Config, Delivery, Effect, Event, Message, NodeId};
use balsa_raft_core::{SnapshotMeta, Ticket, Time, Write, WriteSeq};

pub(crate) use network::{Link, Network, Packet};
pub(crate) use node::{Auto, Batch, Fetch, LogView, Node, State};
pub(crate) use safety::{Checker, CoreStatus, View};

/// An error describes a violated property (which one, where and how) or an invalid command.
pub(crate) type Outcome = Result<(), String>;

/// A command fails if messages or timers have not settled after this many rounds. No script needs
/// that many.
const MAX_ROUNDS: usize = 1_000;

/// The cluster.
#[derive(Default)]
pub(crate) struct Cluster {
    pub now: Time,
    pub nodes: BTreeMap<NodeId, Node>,
    pub network: Network,
    checker: Checker,
    output: String,
    tickets: u64,
}

impl Cluster {
    /// Adds a node that is not running yet.
    pub(crate) fn add(&mut self, config: Config, base: SnapshotMeta, auto: Auto) {
        self.nodes.insert(config.id, Node::new(config, base, auto));
    }

    /// Allocates the next request number.
    pub(crate) fn ticket(&mut self) -> Ticket {
        self.tickets += 1;
        Ticket(self.tickets)
    }

    /// The node with this id, or an error if there is none.
    pub(crate) fn node(&mut self, id: NodeId) -> Result<&mut Node, String> {
        self.nodes.get_mut(&id).ok_or_else(|| format!("there is no node {id}"))
    }

    /// The output since the last call.
    pub(crate) fn take_output(&mut self) -> String {
        std::mem::take(&mut self.output)
    }

    pub(crate) fn print(&mut self, line: impl std::fmt::Display) {
        writeln!(self.output, "{line}").expect("write to string");
    }

    /// Starts a node from its disk.
    pub(crate) fn boot(&mut self, id: NodeId) -> Outcome {
        let now = self.now;
        self.node(id)?.boot(now)?;
        self.check()
    }

    /// Gives a node an external event, then does the work that is automatic on this node
    /// ([`Auto`]).
    pub(crate) fn step(&mut self, id: NodeId, event: Event) -> Outcome {
        if self.node(id)?.raft.is_none() {
            return Err(format!("{id} is down"));
        }
        let line = format!("{id}: {event}");
        self.print(line);
        if let Event::Read(tickets) = &event {
            tickets.iter().for_each(|ticket| self.checker.read_begins(*ticket));
        }
        self.step_quietly(id, event)
    }

    /// Like [`Cluster::step`], but does not print the event. Used for completions.
    pub(crate) fn step_quietly(&mut self, id: NodeId, event: Event) -> Outcome {
        let now = self.now;
        let mut effects = self.node(id)?.step(now, event);
        let effects: Vec<Effect> = effects.drain().collect();
        // All writes are recorded before any message is sent, since a leader sends its append while
        // its own write is in flight.
        for effect in &effects {
            if let Effect::Persist(write) = effect {
                self.issue(id, write)?;
            }
        }
        self.check()?;
        for effect in effects {
            self.print(format!("    {effect}"));
            self.perform(id, effect)?;
        }
        self.do_automatic_work(id)
    }

    fn issue(&mut self, id: NodeId, write: &Write) -> Outcome {
        let node = self.node(id)?;
        node.memory.write(&write.op);
        node.writes.push_back(write.clone());
        Ok(())
    }

    fn perform(&mut self, id: NodeId, effect: Effect) -> Outcome {
        let node = self.node(id)?;
        match effect {
            Effect::Persist(_) => {}
            Effect::Send(message) => self.send(message)?,
            Effect::Apply(entries) => node.batches.push_back(Batch::Entries(entries)),
            Effect::ApplyAhead(entries) => node.batches.push_back(Batch::Ahead(entries)),
            Effect::Synced(index) => node.batches.push_back(Batch::Synced(index)),
            Effect::ApplySnapshot(_) => node.batches.push_back(Batch::Snapshot),
            Effect::Fetch { id, epoch, first, last, max_bytes, .. } => {
                node.fetches.push_back(Fetch { id, epoch, first, last, max_bytes });
            }
            Effect::SendSnapshot { to, id: transfer, .. } if node.snapshot_is_damaged => {
                let delivery = Delivery::Unreadable;
                self.step_quietly(id, Event::SnapshotSent { to, id: transfer, delivery })?;
            }
            Effect::SendSnapshot { to, term, id: transfer } => {
                let (meta, state) = node.snapshot.clone();
                let packet = Packet::Snapshot { term, id: transfer, meta, state };
                self.enqueue((id, to), packet)?;
            }
            Effect::TakeSnapshot => node.snapshot_wanted = true,
            Effect::DiscardSnapshot { from, id } => {
                node.received_snapshots.remove(&(from, id));
            }
            Effect::Respond { ticket, reply } => self.checker.response(ticket, &reply)?,
            Effect::Stop(reason) => node.stopped = Some(reason),
            Effect::RoleChanged { .. }
            | Effect::SteppedDown { .. }
            | Effect::MembershipChanged { .. }
            | Effect::Probe(_)
            | Effect::TransferFailed { .. }
            | Effect::NeedsAnotherSnapshot(_)
            | Effect::Ignored { .. } => {}
        }
        Ok(())
    }

    fn send(&mut self, message: Message) -> Outcome {
        let incarnation = self.node(message.from)?.incarnation();
        self.checker.sends(&view(&self.nodes[&message.from]), &message)?;
        let link = (message.from, message.to);
        self.enqueue(link, Packet::Message { incarnation, message })
    }

    fn enqueue(&mut self, link: Link, packet: Packet) -> Outcome {
        if !self.network.loses(link, &packet) && self.nodes.contains_key(&link.1) {
            self.network.push(link, packet);
            return Ok(());
        }
        self.lose(link, packet)
    }

    /// Drops a packet. The sender notices only if it is a snapshot.
    pub(crate) fn lose(&mut self, (from, to): Link, packet: Packet) -> Outcome {
        match packet {
            Packet::Snapshot { id, .. } if self.node(from)?.raft.is_some() => {
                self.step_quietly(from, Event::SnapshotSent { to, id, delivery: Delivery::Failed })
            }
            _ => Ok(()),
        }
    }

    /// Delivers a packet, if the link works and the receiver is up.
    pub(crate) fn deliver(&mut self, link: Link, packet: Packet) -> Outcome {
        let (from, to) = link;
        let is_up = self.nodes.get(&to).is_some_and(|node| node.raft.is_some());
        if self.network.loses(link, &packet) || !is_up {
            return self.lose(link, packet);
        }
        match packet {
            Packet::Message { incarnation, message } => {
                self.step(to, Event::Message { incarnation, message })
            }
            Packet::Snapshot { term, id, meta, state } => {
                self.node(to)?.received_snapshots.insert((from, id), (meta.clone(), state));
                self.step(to, Event::SnapshotReceived { from, term, id, meta })?;
                if self.node(from)?.raft.is_some() {
                    self.step_quietly(
                        from,
                        Event::SnapshotSent { to, id, delivery: Delivery::Complete },
                    )?;
                }
                Ok(())
            }
        }
    }

    /// Kills a node's process.
    pub(crate) fn crash(&mut self, id: NodeId) -> Outcome {
        self.node(id)?.crash();
        self.check()
    }

    /// Whether a request has a response.
    pub(crate) fn has_response(&self, ticket: Ticket) -> bool {
        self.checker.has_response(ticket)
    }

    /// Performs the automatic work until there is none left.
    fn do_automatic_work(&mut self, id: NodeId) -> Outcome {
        loop {
            let node = self.node(id)?;
            let auto = node.auto;
            if node.raft.is_none() {
                return Ok(());
            } else if auto.disk && !node.writes.is_empty() {
                self.persist(id, None)?;
            } else if auto.apply && !node.batches.is_empty() {
                self.apply(id)?;
            } else if auto.fetch && !node.fetches.is_empty() {
                self.fetch(id)?;
            } else if auto.snapshot && node.snapshot_wanted {
                self.take_snapshot(id, true)?;
            } else {
                return Ok(());
            }
        }
    }

    /// Performs the writes up to `up_to` and reports them.
    pub(crate) fn persist(&mut self, id: NodeId, up_to: Option<WriteSeq>) -> Outcome {
        self.node(id)?.perform(up_to);
        let performed = self.node(id)?.performed;
        self.step_quietly(id, Event::Persisted(performed))
    }

    /// Applies the oldest batch and reports it.
    pub(crate) fn apply(&mut self, id: NodeId) -> Outcome {
        match self.node(id)?.apply_one() {
            Some(index) => self.step_quietly(id, Event::Applied(index)),
            None => Err(format!("{id} has nothing to apply")),
        }
    }

    /// Completes the oldest fetch.
    pub(crate) fn fetch(&mut self, id: NodeId) -> Outcome {
        match self.node(id)?.read() {
            Some(event) => self.step_quietly(id, event),
            None => Err(format!("{id} has nothing to fetch")),
        }
    }

    /// Takes the snapshot that the core requested, or fails it.
    pub(crate) fn take_snapshot(&mut self, id: NodeId, succeeds: bool) -> Outcome {
        let node = self.node(id)?;
        if !node.snapshot_wanted {
            return Err(format!("no snapshot was requested on {id}"));
        }
        // A snapshot that is older than an installed one is discarded.
        if succeeds && node.state.index() >= node.snapshot.0.position.index {
            let meta = node.take_snapshot();
            self.step_quietly(id, Event::SnapshotTaken(meta))
        } else {
            node.snapshot_wanted = false;
            self.step_quietly(id, Event::SnapshotFailed)
        }
    }

    /// Delivers packets until there are none. Work that waits for commands continues to wait.
    pub(crate) fn stabilize(&mut self) -> Outcome {
        for _ in 0..MAX_ROUNDS {
            if !self.deliver_some(None, None, usize::MAX)? {
                return Ok(());
            }
        }
        Err(format!("there are still messages after {MAX_ROUNDS} rounds"))
    }

    /// Delivers the packets in flight. Returns whether there were any.
    pub(crate) fn deliver_some(
        &mut self,
        from: Option<NodeId>,
        to: Option<NodeId>,
        count: usize,
    ) -> Result<bool, String> {
        let packets = self.network.take(from, to, count);
        let any = !packets.is_empty();
        for (link, packet) in packets {
            self.deliver(link, packet)?;
        }
        Ok(any)
    }

    /// Advances the time. Timers fire when they are due; network and disks take no time.
    pub(crate) fn elapse_until(&mut self, end: Time) -> Outcome {
        self.stabilize()?;
        let mut wakeups_at_now = 0;
        loop {
            let wakeups = self
                .nodes
                .iter()
                .filter_map(|(id, node)| node.raft.as_ref().map(|raft| (raft.next_wakeup(), *id)));
            match wakeups.min() {
                Some((at, id)) if at <= end => {
                    wakeups_at_now = if at > self.now { 0 } else { wakeups_at_now + 1 };
                    if wakeups_at_now > MAX_ROUNDS {
                        return Err(format!("the timers of {id} never settle"));
                    }
                    self.now = self.now.max(at);
                    self.step(id, Event::Wakeup)?;
                    self.stabilize()?;
                }
                _ => {
                    self.now = end;
                    return Ok(());
                }
            }
        }
    }

    /// The nodes that are up.
    pub(crate) fn running(&self) -> Vec<NodeId> {
        let up = self.nodes.iter().filter(|(_, node)| node.raft.is_some());
        up.map(|(id, _)| *id).collect()
    }

    fn check(&mut self) -> Outcome {
        let views: Vec<View> = self.nodes.values().map(view).collect();
        self.checker.observe(&views).map_err(|what| format!("{what}\n{}", self.output))
    }
}

fn view(node: &Node) -> View<'_> {
    let core = node.status().map(|status| CoreStatus {
        role: status.role,
        term: status.hard_state.term,
        commit: status.commit,
        membership: status.membership,
    });
    View {
        id: node.config.id,
        boots: node.boots,
        core,
        memory: &node.memory,
        disk: &node.disk,
        snapshot: &node.snapshot.0,
        state: &node.state,
    }
}
