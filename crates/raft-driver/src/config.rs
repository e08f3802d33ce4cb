//! The driver's configuration and limits.

use std::time::Duration;

use balsa_raft_core::Config;
use balsa_raft_net::TermLeader;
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
    /// Which part of the node's data is damaged, if the caller has found damage. The node starts
    /// without that part, and the caller repairs it later.
    pub loss: Option<Loss>,
    /// The last [`Notice::LeadersLearned`](crate::queues::Notice::LeadersLearned) of the previous
    /// run. With `None`, the node does not check whether it has run apart from the other members.
    pub term_leaders: Option<Vec<TermLeader>>,
    /// The limits on pending requests, snapshot transfers and unflushed state.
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
            term_leaders: None,
            limits: DriverLimits::default(),
        }
    }

    /// Checks that no limit allows messages that are too large for other nodes to accept.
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

/// The error for a configured limit that is out of range. Too high a value would allow messages
/// that other nodes cannot accept.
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

/// The driver's limits. The workers' inboxes have no limits of their own, since these limits and
/// [`balsa_raft_core::Limits`] already bound their contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriverLimits {
    /// The maximum number of pending client requests.
    pub admitted_requests: u64,
    /// The maximum bytes of the commands in all pending requests. If no request is pending, a
    /// request of any size is admitted.
    pub admitted_bytes: u64,
    /// Bytes in one chunk of a snapshot, from 1 to [`MAX_CHUNK_BYTES`].
    pub snapshot_chunk_bytes: usize,
    /// The maximum number of unacknowledged chunks in flight to one receiver, at least 1.
    pub snapshot_window: usize,
    /// The retry interval of a snapshot transfer whose connection has broken. Each retry asks the
    /// receiver how many chunks have arrived, so that the sender can resume from there.
    pub snapshot_retry: Duration,
    /// If the receiver of a snapshot reports no progress for this long, the sender asks it how many
    /// chunks have arrived.
    pub snapshot_stall: Duration,
    /// How many consecutive stalls a snapshot transfer tolerates. One more stall fails the
    /// transfer. See [`DriverLimits::snapshot_stall`].
    pub snapshot_stalls: u32,
    /// How many bytes of entries may be written to the log before the state is flushed.
    ///
    /// The flush is skipped if the state machine has flushed by itself in the meantime. A restart
    /// therefore replays at most about twice this many bytes.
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
