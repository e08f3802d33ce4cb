//! An exhaustive check of the Raft core, for small clusters.
//!
//! The simulator generates one long random history from a seed. This check visits *every* short
//! history: all orders of messages, writes, applied batches, timeouts and crashes, within bounds.
//! It runs the real core ([`raft_core::Raft`]). The core is a plain value: the search copies each
//! state of the cluster, compares it with others, and tries every possible next step.
//!
//! ```text
//!   start ───▶ ● ─┬─ n1→n2 arrives ─▶ ● ─┬─ …
//!                 ├─ n2's write ────▶ ●  └─ …        breadth-first, each state once
//!                 └─ n1 crashes ────▶ ● ──── …
//!                    after each step: do all properties hold?
//! ```
//!
//! The safety of Raft does not depend on time (there are no leader leases), so this check has no
//! clock. [`raft_core::Raft::normalize`] resets the times in the core after each step, and any
//! timeout may fire at any time. When a vote request arrives, the receiver has not heard from a
//! leader for long enough to vote. There are no separate steps for message loss and delay: a
//! message may stay in flight for ever, or arrive after later ones. Equal messages in flight count
//! as one.
//!
//! | module | content |
//! |---|---|
//! | [`scenarios`], [`scenario`] | what is explored, and within which bounds |
//! | [`model`] | states, and the steps between them |
//! | [`node`] | one node: the core, its disk and their work in progress |
//! | [`properties`] | what must hold in each state |
//! | [`search`], [`fingerprint`] | the search that visits each state once |
//! | [`cli`] | the command `sim explore` |
//!
//! Limits:
//!
//! - Each scenario has few events of each kind, so a failure that needs more is not found.
//! - In most scenarios, no voter rejects a vote because it has a leader. Such a rejection has the
//!   same effect as a lost vote request.
//! - By default, messages of old terms are dropped: a response if the receiver's disk has a later
//!   term, since the receiver ignores it, and a request if the sender's disk has a later term too.
//!   Some scenarios keep these messages, to prove that they have no effect.
//!
//! `sim explore` explores all scenarios completely. Built with `planted-bugs`,
//! `sim explore --bugs` plants the known bugs of the core one by one, and `--bug NAME` prints the
//! shortest path to a violation for one of them.

#[cfg(feature = "planted-bugs")]
pub mod bugs;
pub mod cli;
pub mod fingerprint;
pub mod model;
pub mod node;
pub mod properties;
pub mod scenario;
pub mod scenarios;
pub mod search;
