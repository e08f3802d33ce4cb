//! Runs any state machine as a member of a Raft cluster: threads, a data directory, a transport,
//! bootstrapping and joining, membership changes and retries.
//!
//! ```no_run
//! use raft_replica::{Replicated, ReplicatedNode};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Counter(u64);
//!
//! impl Replicated for Counter {
//!     type Command = u64;
//!     type Reply = u64;
//!
//!     fn apply(&mut self, amount: u64) -> u64 {
//!         self.0 += amount;
//!         self.0
//!     }
//! }
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let node = ReplicatedNode::<Counter>::builder().data_dir("./data").start().await?;
//! println!("{}", node.write(5).await?);
//! # Ok(())
//! # }
//! ```
//!
//! There are three levels, each built on the next:
//!
//! | Use | For |
//! |---|---|
//! | [`ReplicatedNode`] | a state that fits in memory and implements [`Replicated`] |
//! | [`Builder::open`] | any [`RawStateMachine`](raft_storage::RawStateMachine) |
//! | [`Replica`] | only the [driver](raft_driver) on threads, with your stores and transport |

mod builder;
pub mod directory;
mod error;
pub mod membership;
mod node;
mod replica;
mod replicated;
mod runtime;
mod settings;
mod start;

pub use builder::Builder;
pub use error::StartError;
pub use node::{
    MemberRecords, NodeHandle, NodeObserver, RETRY_BACKOFF, RunningNode, SnapshotOffer,
    lacks_leader,
};
pub use replica::{
    CallError, Ending, EventSink, Guard, Leadership, Observer, Replica, ReplicaHandle, Span,
    TRACE_TARGET, Threads, Trace, Unobserved,
};
pub use replicated::{Replicated, ReplicatedNode, ReplicationError};
pub use runtime::{NodeRuntime, OwnedRuntime};
pub use settings::{SettingNames, Settings, TransportFactory};
pub use start::{Opened, StartReport, Started, random};

// The crates whose types appear in this crate's signatures.
pub use {bytes, raft_core, raft_driver, raft_net, raft_storage, tokio_util};
