//! The harness for the process tests.
//!
//! A [`TestCluster`] runs nodes as processes, with their data in a temporary directory. On drop, it
//! kills the processes and removes the directory; if the test failed, it first prints the tail of
//! each log. A [`Load`] writes to the cluster from many clients and returns a [`Record`] of its
//! writes. [`TestCluster::verify`] checks that every node has all acknowledged writes. Tests run in
//! parallel unless they call [`run_alone`].

pub mod certificates;
mod cluster;
mod link;
mod load;
pub mod methods;
mod metrics;
pub mod namespaces;
pub mod network;
mod programs;
mod record;
mod resources;
mod restarts;
mod schedule;
mod single;
mod verify;
mod watches;

use std::time::Duration;

pub use cluster::TestCluster;
pub use link::Link;
pub use load::Load;
pub use network::Network;
pub use programs::{balsa, library, previous_balsa};
pub use record::Record;
pub use resources::{anonymous_memory, lower_priority, memory, peak_memory};
pub use restarts::Crash;
pub use schedule::run_alone;
pub use single::SingleNode;
pub use testkit::etcd::tools as etcd_tools;
pub use watches::{FIRST_REVISION, Watches, WatchingClient, connect};

/// Whether this is the full test suite (`make test-all`). The quick suite (`cargo test`) runs some
/// tests with fewer rounds.
pub const FULL_SUITE: bool = cfg!(feature = "rocksdb");

/// How often a waiting test checks its condition. Spinning would take a core from the nodes.
pub const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The timeout for one step of a test. It only catches hangs; no test measures speed with it.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The timeout for one client call. It exceeds the node's own timeout, so the client gets the
/// node's error, which tells whether a write took effect.
///
/// Hashes and large reads need [`STEP_TIMEOUT`]. They run at a low priority, and take up to forty
/// times as long while other tests keep the cores busy.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(10);
