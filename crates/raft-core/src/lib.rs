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

#[macro_use]
mod bug_switch;

mod apply;
mod commit;
mod config;
mod effect;
mod election;
mod entry;
mod event;
mod invariant;
mod leader;
mod log;
mod membership;
mod message;
mod normalize;
#[cfg(feature = "planted-bugs")]
mod planted;
mod raft;
mod reads;
mod reconfiguration;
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
    Effect, Effects, Ignored, Rejection, Reply, RoleName, StepDownReason, StopReason,
};
pub use entry::{Entry, EntryKind};
pub use event::{Delivery, Event, Proposal};
#[cfg(feature = "planted-bugs")]
pub use invariant::count_broken_invariants;
pub use log::{BrokenLog, LogSizes, LogSummary, RestoreError, Saved, SnapshotMeta, Write, WriteOp};
pub use membership::{
    Change, InvalidChange, Leave, Member, Membership, MembershipDecodeError, Step, quorum,
};
pub use message::{Body, Health, Message, Round};
#[cfg(feature = "planted-bugs")]
pub use planted::{Bug, with_durable_fetches};
pub use raft::Raft;
pub use status::{PeerState, PeerStatus, Status};
pub use types::{
    HardState, Incarnation, Index, NodeId, Position, RequestId, Term, Ticket, Time, TransferId,
    WriteSeq,
};

// The crates whose types appear in this crate's signatures.
pub use bytes;
