//! The health reports that members send each other several times a second
//! (docs/adr/0008-degraded-members.md).

use std::time::Duration;

use balsa_proto::balsa::raft::v1 as wire;
use balsa_raft_core::{Incarnation, NodeId};

use crate::codec::micros;

/// A disk counts as hung if a write to the log has been pending for this long. Clients' calls have
/// timed out by then.
pub const HUNG_AFTER: Duration = Duration::from_secs(5);

/// A member's measurements of its own health. The default value is used for a member that has not
/// reported yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthReport {
    /// Whether the member has found damage in its data.
    pub is_damaged: bool,
    /// Whether the member has found damage that may affect the snapshots that it sends.
    pub is_state_damaged: bool,
    /// Whether the member has replaced a damaged member, and is not a voter yet.
    pub is_repairing: bool,
    /// Whether the member knows that its writes do not commit.
    pub is_stalled: bool,
    /// Whether the member's disk is too full for more data.
    pub is_low_on_disk: bool,
    /// How many more bytes the member's state may write to disk; `None` if there is no limit.
    pub spare_bytes: Option<u64>,
    /// Set only by the leader, when fewer than a majority of the voters have free disk space.
    pub disk_pressure: Option<DiskPressure>,
    /// How long a write to the member's log typically takes; `None` until that was measured.
    pub sync_delay: Option<Duration>,
    /// How long the member takes to get responses from a majority, as a high percentile. This
    /// includes delays within the member's own process. `None` until it has been measured.
    pub quorum_delay: Option<Duration>,
    /// The number of other voters with which the member exchanges reports.
    pub reached_voters: u32,
    /// How long the oldest unfinished write to the member's log has been pending.
    pub pending_sync: Duration,
    /// When the report was scheduled to be sent, on the sender's clock.
    pub sent_at: Duration,
    /// Lets the receiver measure the round trip, as in NTP.
    ///
    /// Suppose that A sends this report to B. A takes the `sent_at` of B's last report, and adds
    /// the time that has passed since that report arrived. B subtracts the sum from its own clock,
    /// which leaves the round-trip time. The value is `None` if A has no recent report from B.
    pub echo: Option<Duration>,
    /// The peer URLs that the member's process was started with.
    pub peer_urls: Vec<String>,
    /// The peers from which the member receives health reports, each with the id of its process.
    /// Read replicas are left out.
    pub heard: Vec<(NodeId, Incarnation)>,
    /// The newest format version that the member and its peers all allow.
    pub common_version: u32,
}

/// The leader's finding that fewer than a majority of the voters have free disk space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskPressure {
    /// The voters that are up and low on disk. There is at least one.
    pub voters: Vec<NodeId>,
}

impl HealthReport {
    /// Whether a write to the member's log has been pending for five seconds.
    pub fn has_hung_disk(&self) -> bool {
        self.pending_sync >= HUNG_AFTER
    }

    /// Whether the member has neither damaged data nor a hung disk, so that the cluster can rely on
    /// it while a damaged member is replaced.
    pub fn is_sound(&self) -> bool {
        !self.is_damaged && !self.has_hung_disk()
    }

    pub(crate) fn to_wire(&self) -> wire::HealthReport {
        let disk_pressure =
            self.disk_pressure.as_ref().map(|disk_pressure| wire::health_report::DiskPressure {
                voters: disk_pressure.voters.iter().map(|voter| voter.0).collect(),
            });
        let heard = self.heard.iter().map(|(node, incarnation)| wire::health_report::Process {
            node: node.0,
            incarnation: incarnation.0,
        });
        wire::HealthReport {
            is_damaged: self.is_damaged,
            is_state_damaged: self.is_state_damaged,
            is_repairing: self.is_repairing,
            is_stalled: self.is_stalled,
            is_low_on_disk: self.is_low_on_disk,
            spare_bytes: self.spare_bytes,
            disk_pressure,
            sync_delay_us: self.sync_delay.map(micros),
            quorum_delay_us: self.quorum_delay.map(micros),
            reached_voters: self.reached_voters,
            pending_sync_us: micros(self.pending_sync),
            sent_at_us: micros(self.sent_at),
            echo_us: self.echo.map(micros),
            peer_urls: self.peer_urls.clone(),
            common_version: self.common_version,
            heard: heard.collect(),
        }
    }

    pub(crate) fn from_wire(health: wire::HealthReport) -> HealthReport {
        let disk_pressure =
            health.disk_pressure.filter(|disk_pressure| !disk_pressure.voters.is_empty());
        let heard = health.heard.iter();
        HealthReport {
            is_damaged: health.is_damaged,
            is_state_damaged: health.is_state_damaged,
            is_repairing: health.is_repairing,
            is_stalled: health.is_stalled,
            is_low_on_disk: health.is_low_on_disk,
            spare_bytes: health.spare_bytes,
            disk_pressure: disk_pressure.map(|disk_pressure| DiskPressure {
                voters: disk_pressure.voters.into_iter().map(NodeId).collect(),
            }),
            sync_delay: health.sync_delay_us.map(Duration::from_micros),
            quorum_delay: health.quorum_delay_us.map(Duration::from_micros),
            reached_voters: health.reached_voters,
            pending_sync: Duration::from_micros(health.pending_sync_us),
            sent_at: Duration::from_micros(health.sent_at_us),
            echo: health.echo_us.map(Duration::from_micros),
            peer_urls: health.peer_urls,
            common_version: health.common_version,
            heard: heard
                .map(|heard| (NodeId(heard.node), Incarnation(heard.incarnation)))
                .collect(),
        }
    }
}
