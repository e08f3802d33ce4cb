//! The Raft protocol as a pure state machine.
//!
//! The caller owns a [`Raft`]. It reports what happened as an [`Event`], and performs the
//! [`Effect`]s that it gets back:
//!
//! ```text
//!            messages, completed writes,            write, send, apply,
//!            proposals, reads, wake-ups             respond, take a snapshot
//!  caller ───────── Event ─────────▶ Raft::step ───────── Effect ────────▶ caller
//! ```
//!
//! The crate has no clock, I/O, threads, randomness or logging. The caller passes the current time
//! with each event. The same events in the same order produce the same effects on every machine.
//!
//! **An effect is a permission.** The core emits an effect only when it is safe to perform. A
//! message that makes a claim about this node's disk is held inside the core until
//! [`Event::Persisted`] reports the write. The caller must perform writes in order, and must report
//! a write only once it and all earlier writes are on stable storage.
//!
//! Most programs do not need this level: `balsa-raft` adds the threads, the disks and the
//! network, and `balsa-raft-driver` performs the effects without threads.
//!
//! # Tutorial: a cluster of three
//!
//! This program elects a leader, replicates a command, stops the leader, and replicates another
//! command through its successor. Vectors stand in for the disks, queues for the network, and a
//! counter for the clock. Any event loop around the core has the same four parts:
//!
//! 1. [`Raft::restore`] starts a node from its [`PersistentState`].
//! 2. [`Raft::step`] takes one event and returns effects.
//! 3. The caller performs each effect. Work on the disk or the state machine ends with an event
//!    that reports its completion; [`Event`] states the contract.
//! 4. When there are no events, the caller sleeps until [`Raft::next_wakeup`].
//!
//! ```
//! use std::collections::{BTreeMap, VecDeque};
//!
//! use balsa_raft_core::bytes::Bytes;
//! use balsa_raft_core::{
//!     Config, Effect, Effects, Entry, EntryKind, Event, HardState, Incarnation, Membership,
//!     Message, NodeId, Proposal, Raft, Reply, RoleName, PersistentState, SnapshotMeta, Ticket,
//!     Time, WriteOp,
//! };
//!
//! struct Node {
//!     raft: Raft,
//!     incarnation: Incarnation,
//!     inbox: VecDeque<Event>,
//!     // The disk.
//!     hard_state: HardState,
//!     log: Vec<Entry>,
//!     // The state machine: a list of the commands that it has applied.
//!     commands: Vec<Bytes>,
//! }
//!
//! impl Node {
//!     // Part 1. All initial members bootstrap with the same membership.
//!     fn start(id: NodeId, membership: Membership) -> Node {
//!         // A real node draws a random incarnation at each start.
//!         let incarnation = Incarnation(id.0);
//!         let saved = PersistentState::bootstrap(SnapshotMeta::bootstrap(membership));
//!         let raft = Raft::restore(Config::new(id, incarnation), saved, Time(0));
//!         Node {
//!             raft: raft.expect("the default configuration is valid"),
//!             incarnation,
//!             inbox: VecDeque::new(),
//!             hard_state: HardState::default(),
//!             log: Vec::new(),
//!             commands: Vec::new(),
//!         }
//!     }
//!
//!     // Part 2. Handles all events, and returns the messages to send.
//!     fn run(&mut self, now: Time) -> Vec<Message> {
//!         if self.raft.next_wakeup() <= now {
//!             self.inbox.push_back(Event::Wakeup);
//!         }
//!         let mut effects = Effects::new();
//!         let mut outbox = Vec::new();
//!         while let Some(event) = self.inbox.pop_front() {
//!             self.raft.step(now, event, &mut effects);
//!             for effect in effects.drain() {
//!                 self.perform(effect, &mut outbox);
//!             }
//!         }
//!         outbox
//!     }
//!
//!     // Part 3.
//!     fn perform(&mut self, effect: Effect, outbox: &mut Vec<Message>) {
//!         match effect {
//!             Effect::Persist(write) => {
//!                 match write.op {
//!                     WriteOp::HardState(hard_state) => self.hard_state = hard_state,
//!                     WriteOp::Append(entries) => {
//!                         // The new entries replace any that conflict. Indexes start at 1.
//!                         self.log.truncate(entries[0].index.0 as usize - 1);
//!                         self.log.extend(entries);
//!                     }
//!                     _ => unreachable!("no snapshots"),
//!                 }
//!                 // A real node reports this only after fsync has returned.
//!                 self.inbox.push_back(Event::Persisted(write.seq));
//!             }
//!             Effect::Send(message) => outbox.push(message),
//!             Effect::Apply(entries) => {
//!                 let last = entries.last().expect("a batch is not empty").index;
//!                 // The log also holds the core's own entries, such as a new leader's no-op.
//!                 let commands =
//!                     entries.into_iter().filter(|entry| entry.kind == EntryKind::COMMAND);
//!                 self.commands.extend(commands.map(|entry| entry.payload));
//!                 self.inbox.push_back(Event::Applied(last));
//!             }
//!             Effect::ApplyAhead(_) | Effect::Synced(_) => unreachable!("off by default"),
//!             // The core caches only recent entries. It accepts fewer than it asked for.
//!             Effect::Fetch { id, epoch, first, .. } => {
//!                 let entries = self.log.get(first.0 as usize - 1).map(|entry| vec![entry.clone()]);
//!                 self.inbox.push_back(Event::Fetched { id, epoch, entries });
//!             }
//!             // A proposal has succeeded once the entry at this position is applied.
//!             Effect::Respond { reply: Reply::Accepted(position), .. } => println!("at {position}"),
//!             Effect::Respond { reply, .. } => panic!("the proposal failed: {reply}"),
//!             // Without snapshots the log is never purged, so no peer needs one.
//!             Effect::TakeSnapshot => self.inbox.push_back(Event::SnapshotFailed),
//!             Effect::ApplySnapshot(_)
//!             | Effect::SendSnapshot { .. }
//!             | Effect::DiscardSnapshot { .. }
//!             | Effect::NeedsAnotherSnapshot(_) => unreachable!("no snapshots"),
//!             // For a transport with connections, and for logs.
//!             Effect::MembershipChanged { .. }
//!             | Effect::Probe(_)
//!             | Effect::RoleChanged { .. }
//!             | Effect::SteppedDown { .. }
//!             | Effect::TransferFailed { .. }
//!             | Effect::Ignored { .. } => {}
//!             Effect::Stop(reason) => panic!("{reason}"),
//!         }
//!     }
//! }
//!
//! struct Cluster {
//!     nodes: BTreeMap<NodeId, Node>,
//!     now: Time,
//! }
//!
//! impl Cluster {
//!     fn run_until(&mut self, is_done: impl Fn(&Cluster) -> bool) {
//!         while !is_done(self) {
//! #           assert!(self.now < Time(60_000_000), "no progress within a simulated minute");
//!             let mut in_flight = Vec::new();
//!             for node in self.nodes.values_mut() {
//!                 let incarnation = node.incarnation;
//!                 in_flight.extend(node.run(self.now).into_iter().map(|sent| (incarnation, sent)));
//!             }
//!             // Part 4. Nothing can happen before the next timer fires.
//!             if in_flight.is_empty() {
//!                 let wakeups = self.nodes.values().map(|node| node.raft.next_wakeup());
//!                 self.now = wakeups.fold(Time::NEVER, Time::min);
//!             }
//!             // Messages may be lost, like those to a stopped node.
//!             for (incarnation, message) in in_flight {
//!                 if let Some(node) = self.nodes.get_mut(&message.to) {
//!                     node.inbox.push_back(Event::Message { incarnation, message });
//!                 }
//!             }
//!         }
//!     }
//!
//!     fn leader(&self) -> Option<NodeId> {
//!         let mut statuses = self.nodes.values().map(|node| node.raft.status());
//!         statuses.find(|status| status.role == RoleName::Leader).map(|status| status.id)
//!     }
//!
//!     // Proposes a command on the leader, and waits until all nodes have applied it.
//!     fn replicate(&mut self, ticket: Ticket, command: &'static str) -> NodeId {
//!         self.run_until(|cluster| cluster.leader().is_some());
//!         let leader = self.leader().expect("a leader was elected");
//!         let payload = Bytes::from(command);
//!         let proposal = Proposal { ticket, format: 1, payload: payload.clone(), request: None };
//!         let node = self.nodes.get_mut(&leader).expect("the leader is running");
//!         node.inbox.push_back(Event::Propose(vec![proposal]));
//!         self.run_until(|cluster| {
//!             cluster.nodes.values().all(|node| node.commands.contains(&payload))
//!         });
//!         leader
//!     }
//! }
//!
//! let ids = [NodeId(1), NodeId(2), NodeId(3)];
//! let nodes = ids.map(|id| (id, Node::start(id, Membership::from_voters(ids))));
//! let mut cluster = Cluster { nodes: nodes.into(), now: Time(0) };
//!
//! let first_leader = cluster.replicate(Ticket(1), "x = 1");
//! cluster.nodes.remove(&first_leader);
//! cluster.replicate(Ticket(2), "x = 2");
//!
//! for node in cluster.nodes.values() {
//!     assert_eq!(node.commands, ["x = 1", "x = 2"]);
//! }
//! ```
//!
//! From here, [`Event::Read`] adds linearizable reads, [`Event::ChangeMembership`] adds and removes
//! nodes, and [`Effect::TakeSnapshot`] bounds the log.
//!
//! # Serde
//!
//! With the feature `serde`, [`Entry`], [`Message`] and [`HardState`] implement `Serialize` and
//! `Deserialize`, for your own transport or log. A deserialized message needs no further checks:
//! [`Raft::step`] ignores an invalid one. Add a checksum, though, since a corrupt message may be
//! valid. The serialized form follows the types, so it may change in a breaking release.
//!
//! # Reading the source
//!
//! Start reading at [`Raft::step`] in `raft.rs`. Each topic adds its own methods to [`Raft`]:
//!
//! | Topic | Source |
//! |---|---|
//! | leader election, pre-vote, leadership transfer | `election/` |
//! | log replication and flow control | `replication/` |
//! | the commit rule | `commit.rs` |
//! | election timeout, heartbeats, check-quorum | `timers.rs` |
//! | linearizable reads (ReadIndex) | `reads.rs` |
//! | membership changes | `reconfiguration.rs`, `membership/` |
//! | snapshots and log compaction | `snapshot.rs` |
//!
//! Lines that start with `planted!` are deliberate bugs for the simulator to catch. They expand to
//! nothing in a normal build, so skip them when you read.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

#[macro_use]
mod bug_switch;

mod apply;
mod commit;
mod config;
mod effect;
mod election;
mod entry;
mod event;
mod history;
mod invariant;
mod leader;
mod leadership;
mod log;
mod membership;
mod message;
mod normalize;
#[cfg(feature = "planted-bugs")]
mod planted;
mod raft;
mod random;
mod reads;
mod reconfiguration;
mod repair;
mod replication;
mod role;
mod snapshot;
mod status;
#[cfg(feature = "testing")]
pub mod testing;
mod timers;
mod types;

#[cfg(feature = "planted-bugs")]
pub use bug_switch::{PlantGuard, is_planted, plant};
pub use config::{Config, InvalidConfig, Limits};
pub use effect::{
    Effect, Effects, IgnoreReason, Rejection, Reply, RoleName, StepDownReason, StopReason,
};
pub use entry::{Entry, EntryKind};
pub use event::{Delivery, Event, Proposal};
pub use history::{HistoryMark, TermStart};
#[cfg(feature = "planted-bugs")]
pub use invariant::count_broken_invariants;
pub use leadership::{Fitness, PendingWork, RecentTransfers, is_much_longer};
pub use log::{
    BrokenLog, LogSizes, LogSummary, PersistentState, RestoreError, SnapshotMeta, Write, WriteOp,
};
pub use membership::{
    Change, ChangeRejection, InvalidChange, LeaveMode, Member, MemberStatus, Membership,
    MembershipDecodeError, Step, quorum,
};
pub use message::{Body, Message, Round, StateStatus};
#[cfg(feature = "planted-bugs")]
pub use planted::{Bug, with_durable_fetches};
pub use raft::Raft;
pub use random::Random;
pub use status::{PeerState, PeerStatus, Status};
pub use types::{
    HardState, Incarnation, Index, LogId, NodeId, RequestId, Term, Ticket, Time, TransferId,
    WriteSeq,
};

// The crates whose types appear in this crate's signatures.
pub use bytes;
