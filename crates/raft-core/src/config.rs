//! A node's configuration and limits.

use std::fmt;
use std::time::Duration;

use crate::types::{Incarnation, NodeId};

/// A node's configuration, which is fixed while it runs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Config {
    /// This node.
    pub id: NodeId,
    /// A random number drawn at each start. It also seeds the election timeouts.
    pub incarnation: Incarnation,
    /// A follower campaigns after 1 to 1.5 times this duration without hearing from a leader. A
    /// leader steps down after this duration without hearing from a quorum.
    pub election_timeout: Duration,
    /// The interval between a leader's heartbeats.
    pub heartbeat_interval: Duration,
    /// How long the state machine may take to apply one batch of committed entries. A leader that
    /// takes longer transfers leadership to a healthier voter, if there is one.
    ///
    /// Choose a value above the time needed to apply [`Limits::applying_bytes`] of entries. Values
    /// below two election timeouts are raised to that minimum.
    pub apply_timeout: Duration,
    /// The write latency at which the log's disk counts as slow. While the disk is slow, committed
    /// entries are applied before they are on this node's disk
    /// ([`Effect::ApplyAhead`](crate::Effect::ApplyAhead)). With `None`, the default, entries are
    /// applied only after they are on disk.
    pub apply_ahead_after: Option<Duration>,
    /// Whether a node runs a pre-vote before it campaigns (thesis, section 9.6).
    pub pre_vote: bool,
    /// Whether the leader transfers leadership to a voter that has a much lower latency. Latency
    /// here is the round-trip time to a majority
    /// ([`Fitness::quorum_delay`](crate::Fitness::quorum_delay)).
    pub transfer_slow_leader: bool,
    /// The limits on messages, memory and the size of the log.
    pub limits: Limits,
}

/// The core's limits (docs/rules.md, rule 16).
///
/// Entries in memory and in messages are measured with [`Entry::size`](crate::Entry::size). The log
/// on disk is measured with [`LogSizes`](crate::LogSizes).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Limits {
    /// The maximum number of entries in one append message.
    pub message_entries: u64,
    /// The maximum bytes of entries in one append message. An entry that exceeds the limit is sent
    /// in a message of its own.
    pub message_bytes: u64,
    /// The maximum number of append messages in transit to one follower. Messages without entries
    /// do not count.
    pub inflight_messages: u64,
    /// The maximum bytes of entries that the leader sends to one follower before it waits for the
    /// follower to sync them. A single append message may exceed the limit.
    pub inflight_bytes: u64,
    /// The maximum bytes of entries that the leader has not applied yet, committed or not.
    ///
    /// The leader rejects proposals that would exceed this limit. If nothing is pending, it accepts
    /// one proposal of any size.
    ///
    /// The limit also applies to followers. A follower whose state machine or disk lags ignores
    /// appends while its entry cache is larger than this limit plus [`Limits::cached_bytes`].
    pub pending_bytes: u64,
    /// The maximum bytes of entries that are queued for the state machine and not applied yet.
    ///
    /// The same limit applies separately to entries that were passed to the state machine before
    /// they were synced to this node's disk. Those entries count until they are synced.
    pub applying_bytes: u64,
    /// How many durable, applied entries stay cached for followers that lag slightly.
    pub cached_entries: u64,
    /// How many bytes of durable, applied entries stay cached.
    pub cached_bytes: u64,
    /// The maximum number of reads that wait for a heartbeat round. Further reads are rejected.
    pub waiting_reads: u64,
    /// A snapshot is taken after this many applied entries.
    pub snapshot_entries: u64,
    /// A snapshot is taken after this many applied bytes.
    pub snapshot_bytes: u64,
    /// How many bytes of the newest entries stay in the log when it is purged. They let a follower
    /// catch up after a short outage without a snapshot.
    pub trailing_bytes: u64,
    /// The maximum bytes of log that are retained for members that are catching up from a snapshot.
    ///
    /// A member that installs a snapshot needs the entries after it. If the log grows by more than
    /// this limit during the installation, the member needs another snapshot. With a limit of 0, no
    /// extra entries are retained.
    pub catch_up_bytes: u64,
}

impl Limits {
    /// The bytes of entries that a follower holds in memory before it applies backpressure.
    pub(crate) fn unapplied_bytes(&self) -> u64 {
        self.cached_bytes.saturating_add(self.pending_bytes)
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            message_entries: 1024,
            message_bytes: 1 << 20,
            inflight_messages: 256,
            inflight_bytes: 16 << 20,
            pending_bytes: 64 << 20,
            applying_bytes: 16 << 20,
            cached_entries: 8192,
            cached_bytes: 16 << 20,
            waiting_reads: 65_536,
            snapshot_entries: 10_000,
            snapshot_bytes: 256 << 20,
            trailing_bytes: 4 << 20,
            catch_up_bytes: 8 << 30,
        }
    }
}

impl Config {
    /// A configuration with etcd's default timeouts: heartbeats every 100 ms, and elections after 1
    /// to 1.5 s. `apply_timeout` is 10 s.
    pub fn new(id: NodeId, incarnation: Incarnation) -> Config {
        Config {
            id,
            incarnation,
            election_timeout: Duration::from_millis(1000),
            heartbeat_interval: Duration::from_millis(100),
            apply_timeout: Duration::from_secs(10),
            apply_ahead_after: None,
            pre_vote: true,
            transfer_slow_leader: true,
            limits: Limits::default(),
        }
    }

    /// Validates the configuration.
    ///
    /// # Errors
    ///
    /// [`InvalidConfig`], which names the first invalid setting.
    pub fn validate(&self) -> Result<(), InvalidConfig> {
        if self.id == NodeId(0) {
            return Err(InvalidConfig("id must not be 0"));
        }
        if self.heartbeat_interval < Duration::from_millis(1) {
            return Err(InvalidConfig("heartbeat_interval must be at least 1 ms"));
        }
        if self.heartbeat_interval > self.election_timeout / 2 {
            return Err(InvalidConfig("election_timeout must be at least two heartbeat intervals"));
        }
        if self.election_timeout > Duration::from_secs(50) {
            return Err(InvalidConfig("election_timeout must be at most 50 s"));
        }

        let limits = &self.limits;
        let positive = [
            (limits.message_entries, "message_entries must not be 0"),
            (limits.message_bytes, "message_bytes must not be 0"),
            (limits.inflight_messages, "inflight_messages must not be 0"),
            (limits.inflight_bytes, "inflight_bytes must not be 0"),
            (limits.pending_bytes, "pending_bytes must not be 0"),
            (limits.applying_bytes, "applying_bytes must not be 0"),
            (limits.waiting_reads, "waiting_reads must not be 0"),
            (limits.snapshot_entries, "snapshot_entries must not be 0"),
            (limits.snapshot_bytes, "snapshot_bytes must not be 0"),
        ];

        match positive.iter().find(|(value, _)| *value == 0) {
            Some((_, why)) => Err(InvalidConfig(why)),
            None => Ok(()),
        }
    }
}

/// An invalid setting, named in the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidConfig(pub &'static str);

impl fmt::Display for InvalidConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid configuration: {}", self.0)
    }
}

impl std::error::Error for InvalidConfig {}

#[cfg(test)]
mod tests {
    use super::*;

    fn validate_with(change: impl Fn(&mut Config)) -> Result<(), InvalidConfig> {
        let mut config = Config::new(NodeId(1), Incarnation(1));
        change(&mut config);
        config.validate()
    }

    fn with_timeouts(timeout: Duration, heartbeat: Duration) -> Result<(), InvalidConfig> {
        validate_with(|config| {
            config.election_timeout = timeout;
            config.heartbeat_interval = heartbeat;
        })
    }

    #[test]
    fn the_default_settings_are_valid() {
        assert_eq!(validate_with(|_| ()), Ok(()));
    }

    #[test]
    fn an_election_timeout_shorter_than_two_heartbeat_intervals_is_rejected() {
        let short = Err(InvalidConfig("election_timeout must be at least two heartbeat intervals"));
        let micros = Duration::from_micros;
        assert_eq!(with_timeouts(micros(2000), micros(1000)), Ok(()));
        assert_eq!(with_timeouts(micros(1999), micros(1000)), short);
        assert_eq!(with_timeouts(micros(2001), micros(1001)), short);
        assert_eq!(with_timeouts(micros(2000), Duration::MAX), short);
    }

    #[test]
    fn settings_that_are_zero_or_too_long_are_rejected() {
        let too_short = Err(InvalidConfig("heartbeat_interval must be at least 1 ms"));
        assert_eq!(with_timeouts(Duration::from_secs(1), Duration::from_micros(999)), too_short);
        let too_long = Err(InvalidConfig("election_timeout must be at most 50 s"));
        assert_eq!(with_timeouts(Duration::MAX, Duration::from_secs(1)), too_long);
        assert_eq!(with_timeouts(Duration::from_secs(50), Duration::from_secs(1)), Ok(()));
        let zero_id = Err(InvalidConfig("id must not be 0"));
        assert_eq!(validate_with(|config| config.id = NodeId(0)), zero_id);
        let zero_bytes = Err(InvalidConfig("message_bytes must not be 0"));
        assert_eq!(validate_with(|config| config.limits.message_bytes = 0), zero_bytes);
    }

    #[test]
    fn an_error_names_the_setting() {
        let error =
            validate_with(|config| config.limits.waiting_reads = 0).expect_err("zero limit");
        assert_eq!(error.to_string(), "invalid configuration: waiting_reads must not be 0");
    }
}
