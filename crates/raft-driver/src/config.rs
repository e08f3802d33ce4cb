//! A driver's settings and limits.

use std::time::Duration;

use raft_core::Config;
use raft_net::codec::{MAX_CHUNK_BYTES, MAX_CONTENT_BYTES, MAX_ENTRIES};

/// The settings of a driver. They do not change while it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriverConfig {
    /// The settings of the protocol, with the node's id and its incarnation, which identifies this
    /// run of the process.
    pub raft: Config,
    /// The random id of this node's data directory, which is recorded in the membership
    /// (docs/rules.md, rule 13); `None` if the node has no directory.
    pub storage_id: Option<u64>,
    /// Removes all other members at the start, without their votes: for a cluster that has
    /// lost its majority permanently. The other members must have been stopped before.
    pub force_new_cluster: bool,
    /// Limits.
    pub limits: DriverLimits,
    /// A bug that is planted in the driver, to test that the checks find it.
    #[cfg(feature = "planted-bugs")]
    pub planted: Option<super::Bug>,
}

impl DriverConfig {
    /// The protocol's settings with default limits.
    pub fn new(raft: Config) -> DriverConfig {
        DriverConfig {
            raft,
            storage_id: None,
            force_new_cluster: false,
            limits: DriverLimits::default(),
            #[cfg(feature = "planted-bugs")]
            planted: None,
        }
    }

    /// Checks the limits with which messages could be too large for other nodes.
    ///
    /// # Errors
    ///
    /// The first limit that is out of its range.
    pub(crate) fn check_messages(&self) -> Result<(), InvalidLimit> {
        let (raft, driver) = (&self.raft.limits, &self.limits);
        let bounds = [
            ("message_entries", raft.message_entries, MAX_ENTRIES),
            ("message_bytes", raft.message_bytes, MAX_CONTENT_BYTES),
            ("snapshot_chunk_bytes", driver.snapshot_chunk_bytes as u64, MAX_CHUNK_BYTES),
        ];
        let mut bounds = bounds.into_iter().map(|(name, value, most)| (name, value, most as u64));
        match bounds.find(|(_, value, most)| !(1..=*most).contains(value)) {
            Some((name, value, most)) => Err(InvalidLimit { name, value, most }),
            None => Ok(()),
        }
    }
}

/// A limit with which messages would be too large for other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid configuration: {name} must be from 1 to {most}, not {value}")]
pub struct InvalidLimit {
    /// The limit's name.
    pub name: &'static str,
    /// What it was set to.
    pub value: u64,
    /// The highest valid value.
    pub most: u64,
}

/// All limits of the driver. The workers' inboxes have none of their own, since these and
/// [`raft_core::Limits`] bound what can be in them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriverLimits {
    /// Requests of clients that are pending at the same time.
    pub admitted_requests: u64,
    /// Bytes of the commands in all pending requests. A single request is admitted whatever its
    /// size.
    pub admitted_bytes: u64,
    /// Bytes in one chunk of a snapshot, from 1 to [`MAX_CHUNK_BYTES`].
    pub snapshot_chunk_bytes: usize,
    /// Chunks that were sent to one receiver and not acknowledged, at least 1.
    pub snapshot_window: usize,
    /// When the connection breaks during a transfer of a snapshot, the sender asks the receiver for
    /// its progress after this time, and then repeatedly at this interval until it is connected.
    pub snapshot_retry: Duration,
    /// If a receiver reports no progress for this time, the sender asks for it.
    pub snapshot_stall: Duration,
    /// How often the sender asks in a row before the transfer fails.
    pub snapshot_stalls: u32,
    /// The state is made durable each time this many bytes of entries were written to the log. So
    /// only few entries are applied again after a start, and a purge need not wait for the state.
    pub unflushed_bytes: u64,
}

impl Default for DriverLimits {
    fn default() -> DriverLimits {
        DriverLimits {
            admitted_requests: 10_000,
            admitted_bytes: 32 << 20,
            snapshot_chunk_bytes: 1 << 20,
            snapshot_window: 8,
            snapshot_retry: Duration::from_millis(200),
            snapshot_stall: Duration::from_secs(5),
            snapshot_stalls: 5,
            unflushed_bytes: 256 << 20,
        }
    }
}
