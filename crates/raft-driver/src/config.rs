//! The driver's configuration and limits.

use std::time::Duration;

use balsa_raft_core::Config;
use balsa_raft_net::codec::{MAX_CHUNK_BYTES, MAX_CONTENT_BYTES, MAX_ENTRIES};

use crate::recovery::Loss;

/// The driver's configuration, which is fixed while it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriverConfig {
    /// The protocol's configuration, including the node's id and incarnation.
    pub raft: Config,
    /// The random id of this node's data directory, which is recorded in the membership
    /// (docs/rules.md, rule 13); `None` if the node has no directory.
    pub storage_id: Option<u64>,
    /// Removes all other members at startup, without their votes, to recover a cluster that has
    /// permanently lost quorum. The other members must be stopped first.
    pub force_new_cluster: bool,
    /// What the node starts without, because the caller has found it damaged and will repair it.
    pub loss: Option<Loss>,
    /// Limits.
    pub limits: DriverLimits,
}

impl DriverConfig {
    /// The given protocol configuration, with default limits.
    pub fn new(raft: Config) -> DriverConfig {
        DriverConfig {
            raft,
            storage_id: None,
            force_new_cluster: false,
            loss: None,
            limits: DriverLimits::default(),
        }
    }

    /// Checks the limits that could make messages too large for other nodes.
    ///
    /// # Errors
    ///
    /// [`InvalidLimit`], which names the first limit that is out of range.
    pub(crate) fn check_messages(&self) -> Result<(), InvalidLimit> {
        let raft = &self.raft.limits;
        let driver = &self.limits;
        let bounds = [
            ("message_entries", raft.message_entries, MAX_ENTRIES),
            ("message_bytes", raft.message_bytes, MAX_CONTENT_BYTES),
            ("snapshot_chunk_bytes", driver.snapshot_chunk_bytes as u64, MAX_CHUNK_BYTES),
        ];

        let mut bounds = bounds.into_iter().map(|(name, value, max)| (name, value, max as u64));
        match bounds.find(|(_, value, max)| !(1..=*max).contains(value)) {
            Some((name, value, max)) => Err(InvalidLimit { name, value, max }),
            None => Ok(()),
        }
    }
}

/// A limit that would make messages too large for other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid configuration: {name} must be from 1 to {max}, not {value}")]
pub struct InvalidLimit {
    /// The limit's name.
    pub name: &'static str,
    /// The configured value.
    pub value: u64,
    /// The highest valid value.
    pub max: u64,
}

/// The driver's limits. The workers' inboxes need none, since these and [`balsa_raft_core::Limits`] bound
/// their contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriverLimits {
    /// Concurrently pending client requests.
    pub admitted_requests: u64,
    /// Bytes of the commands in all pending requests. A single request is admitted whatever its
    /// size.
    pub admitted_bytes: u64,
    /// Bytes in one chunk of a snapshot, from 1 to [`MAX_CHUNK_BYTES`].
    pub snapshot_chunk_bytes: usize,
    /// Unacknowledged chunks in flight to one receiver, at least 1.
    pub snapshot_window: usize,
    /// If the connection breaks during a snapshot transfer, the sender polls the receiver's
    /// progress at this interval until it has reconnected.
    pub snapshot_retry: Duration,
    /// If a receiver reports no progress for this long, the sender polls it.
    pub snapshot_stall: Duration,
    /// The number of consecutive polls after which the transfer fails.
    pub snapshot_stalls: u32,
    /// Each time this many bytes of entries have been written to the log, the state is flushed, unless
    /// that has happened since the last time. So a restart replays at most about twice as much.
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
