//! Fills the [timeline](crate::timeline), and shares it with the other members.
//!
//! The recorder adds no work to requests. It measures the load by sampling the counters that the
//! metrics keep anyway. It detects events by comparing the current members, alarms and peer
//! connections with the previous ones. A member that has no new records sends nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use balsa_kv_service::server::Backend;
use balsa_kv_service::{Consistency, Error};
use balsa_kv_statemachine::Alarm;
use balsa_proto::balsa::monitor::v1::{Event, Load, TimelineReport, event::Kind};
use balsa_raft_core::NodeId;
use balsa_raft_net::{MemberStatus, PeerError};
use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message;

use crate::metrics::Metrics;
use crate::timeline::{SAMPLE_MS, Timeline, event};

/// How long another member may take to acknowledge the timeline records that are sent to it.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a future that samples the load, records events, and exchanges both with the other
/// members.
pub(crate) fn start(backend: Backend, metrics: Arc<Metrics>) -> impl Future<Output = ()> {
    let timeline = metrics.timeline();
    timeline.set_member(backend.header().member, "");
    if let Some(lost) = backend.cluster().replica().lost_tail {
        timeline.record_event(event(Kind::EntriesLost, None, &lost.to_string()));
    }

    // Run two separate loops, so that an unresponsive member cannot delay the sampling.
    async move {
        tokio::join!(sample_load(&backend, &metrics), follow_cluster(&backend, metrics.timeline()));
    }
}

async fn sample_load(backend: &Backend, metrics: &Metrics) {
    let mut previous = Counters::default();
    loop {
        metrics.sample_rates(backend.revision());
        metrics.timeline().sample_due().await;
        let current = Counters::from(metrics);
        metrics.timeline().record_load(current.load_since(&previous));
        previous = current;
    }
}

/// Records how the cluster changes, and sends all new records to the other members.
async fn follow_cluster(backend: &Backend, timeline: &Timeline) {
    // Wait until the node is ready. The changes that it applies while it replays its log or catches
    // up happened earlier, and must not be recorded as new events.
    if backend.wait_until_ready().await.is_err() {
        return;
    }

    let own_id = backend.header().member;
    let mut previous: Option<ClusterState> = None;
    let mut peers: BTreeMap<NodeId, Peer> = BTreeMap::new();

    loop {
        let connections = backend.peer_connections();
        peers.retain(|id, _| connections.contains_key(id));
        for (id, is_connected) in connections {
            if let Some(kind) = peers.entry(id).or_default().set_connected(is_connected) {
                timeline.record_event(event(kind, Some(id), ""));
            }
        }

        match ClusterState::read(backend).await {
            Ok(current) => {
                if let Some(own) = current.members.get(&own_id) {
                    timeline.set_member(own_id, &own.name);
                }
                for change in previous.iter().flat_map(|previous| current.changes_since(previous)) {
                    timeline.record_event(change);
                }
                previous = Some(current);
            }
            Err(error) => tracing::debug!(%error, "cannot read the members for the timeline"),
        }

        join_all(peers.iter_mut().map(|(id, peer)| peer.report(*id, backend, timeline))).await;
        timeline.report_due().await;
    }
}

/// A histogram, as [`LatencyHistogram::read`](crate::metrics::LatencyHistogram::read) returns it.
type Buckets = Vec<(u64, u64)>;

/// The totals of this member's requests, log syncs and client traffic since it started.
#[derive(Default)]
struct Counters {
    reads: Buckets,
    writes: Buckets,
    syncs: Buckets,
    received_bytes: u64,
    sent_bytes: u64,
}

impl From<&Metrics> for Counters {
    fn from(metrics: &Metrics) -> Counters {
        let (received_bytes, sent_bytes) = metrics.client_bytes().read();
        Counters {
            reads: metrics.methods().reads.read(),
            writes: metrics.methods().writes.read(),
            syncs: metrics.log_syncs().read(),
            received_bytes,
            sent_bytes,
        }
    }
}

impl Counters {
    fn load_since(&self, previous: &Counters) -> Load {
        let reads = difference(&self.reads, &previous.reads);
        let writes = difference(&self.writes, &previous.writes);
        let syncs = difference(&self.syncs, &previous.syncs);
        let rate = |count: u64| count as f32 * 1000.0 / SAMPLE_MS as f32;

        Load {
            time_ms: 0,
            reads_per_second: rate(total(&reads)),
            writes_per_second: rate(total(&writes)),
            received_bytes_per_second: rate(self.received_bytes - previous.received_bytes),
            sent_bytes_per_second: rate(self.sent_bytes - previous.sent_bytes),
            read_p99_us: percentile_us(&reads, 99),
            write_p99_us: percentile_us(&writes, 99),
            sync_p50_us: percentile_us(&syncs, 50),
            sync_p99_us: percentile_us(&syncs, 99),
        }
    }
}

fn difference(current: &Buckets, previous: &Buckets) -> Buckets {
    let count_before = |bound: u64| {
        let position = previous.binary_search_by_key(&bound, |(bound, _)| *bound);
        position.map_or(0, |position| previous[position].1)
    };
    current.iter().map(|&(bound, count)| (bound, count - count_before(bound))).collect()
}

fn total(buckets: &Buckets) -> u64 {
    buckets.iter().map(|(_, count)| count).sum()
}

/// Returns the upper bound of the bucket that contains the given percentile, or 0 if all buckets
/// are empty.
fn percentile_us(buckets: &Buckets, percent: u64) -> u32 {
    let rank = (total(buckets) * percent).div_ceil(100).max(1);
    let mut seen = 0;
    for &(bound, count) in buckets {
        seen += count;
        if seen >= rank {
            return u32::try_from(bound).unwrap_or(u32::MAX);
        }
    }
    0
}

/// The members and alarms that this member knows of.
struct ClusterState {
    members: BTreeMap<NodeId, MemberStatus>,
    alarms: BTreeSet<Alarm>,
}

impl ClusterState {
    async fn read(backend: &Backend) -> Result<ClusterState, Error> {
        let members = backend.cluster().known_members()?;
        let alarms = backend.maintenance().alarms(Consistency::Serializable).await?;
        Ok(ClusterState {
            members: members.into_iter().map(|member| (member.id, member)).collect(),
            alarms: alarms.into_iter().collect(),
        })
    }

    fn changes_since(&self, previous: &ClusterState) -> Vec<Event> {
        let mut changes = Vec::new();

        for id in previous.members.keys().filter(|id| !self.members.contains_key(id)) {
            changes.push(event(Kind::MemberRemoved, Some(*id), ""));
        }

        for (id, member) in &self.members {
            let with_urls = |kind| event(kind, Some(*id), &member.peer_urls.join(", "));
            let Some(before) = previous.members.get(id) else {
                changes.push(with_urls(Kind::MemberAdded));
                continue;
            };
            if before.peer_urls != member.peer_urls {
                changes.push(with_urls(Kind::MemberMoved));
            }
            if before.is_learner && !member.is_learner {
                changes.push(event(Kind::MemberPromoted, Some(*id), ""));
            }
        }

        for (kind, alarms) in [
            (Kind::AlarmCleared, previous.alarms.difference(&self.alarms)),
            (Kind::AlarmRaised, self.alarms.difference(&previous.alarms)),
        ] {
            changes.extend(alarms.map(|alarm| {
                let name =
                    if alarm.is_fence() { "FENCE".to_owned() } else { alarm.kind.to_string() };
                event(kind, Some(alarm.member), &name)
            }));
        }
        changes
    }
}

/// The state of the timeline exchange with one other member.
#[derive(Default)]
struct Peer {
    /// Whether the peer is connected, or `None` if it has never been connected.
    is_connected: Option<bool>,
    /// The timestamp of the latest of this member's records that the peer has acknowledged.
    confirmed_ms: i64,
    /// Whether the peer has sent its whole timeline, including the records of other members.
    has_sent_all: bool,
}

impl Peer {
    /// Updates the connection state. Returns an event if the connection was lost or restored.
    fn set_connected(&mut self, is_connected: bool) -> Option<Kind> {
        let Some(was_connected) = self.is_connected else {
            self.is_connected = is_connected.then_some(true);
            return None;
        };

        self.is_connected = Some(is_connected);
        let kind = if is_connected { Kind::Reconnected } else { Kind::Disconnected };
        (is_connected != was_connected).then_some(kind)
    }

    /// Sends the peer the records that it has not acknowledged. If that fails, the next report
    /// includes them again.
    async fn report(&mut self, id: NodeId, backend: &Backend, timeline: &Timeline) {
        // A record that is added after this line is sent twice, which is harmless.
        let latest_ms = timeline.latest_ms();
        if self.is_connected != Some(true) || self.confirmed_ms == latest_ms {
            return;
        }

        let wants_all = !self.has_sent_all;
        let report = TimelineReport { wants_all, ..timeline.report(self.confirmed_ms) };
        let reply =
            backend.report_timeline(id, report.encode_to_vec().into(), REPORT_TIMEOUT).await;

        match reply.and_then(decode) {
            Ok(reply) => {
                timeline.receive(reply);
                self.confirmed_ms = latest_ms;
                self.has_sent_all = true;
            }
            Err(error) => {
                tracing::debug!(peer = format!("{id:x}"), %error, "cannot report the timeline");
            }
        }
    }
}

pub(crate) fn decode(report: Bytes) -> Result<TimelineReport, PeerError> {
    TimelineReport::decode(report)
        .map_err(|error| PeerError::Failed(format!("invalid timeline: {error}")))
}

#[cfg(test)]
mod tests {
    use balsa_kv_statemachine::AlarmKind;

    use super::*;

    #[test]
    fn a_sample_has_only_the_requests_of_its_interval() {
        let metrics = Metrics::default();
        let write = |micros| metrics.methods().writes.record(Duration::from_micros(micros));
        write(1_000_000);
        let previous = Counters::from(&metrics);
        assert_eq!(Counters::from(&metrics).load_since(&previous), Load::default());

        for micros in [100; 98].into_iter().chain([1000, 4000]) {
            write(micros);
        }
        let expected = Load { writes_per_second: 50.0, write_p99_us: 1023, ..Load::default() };
        assert_eq!(Counters::from(&metrics).load_since(&previous), expected);
    }

    #[test]
    fn each_change_of_the_members_and_alarms_is_an_event() {
        let state = |members: [(u64, &str, bool); 4], alarm| {
            let members = members.map(|(id, url, is_learner)| MemberStatus {
                id: NodeId(id),
                name: String::new(),
                peer_urls: vec![url.to_owned()],
                client_urls: Vec::new(),
                is_learner,
                is_read_replica: false,
            });
            ClusterState {
                members: members.map(|member| (member.id, member)).into(),
                alarms: [Alarm { kind: alarm, member: NodeId(1) }].into(),
            }
        };
        let members = [(1, "a", false), (2, "b", false), (3, "c", true), (4, "d", false)];
        let previous = state(members, AlarmKind::NO_SPACE);
        let members = [(1, "a", false), (2, "x", false), (3, "c", false), (5, "e", true)];
        let current = state(members, AlarmKind::CORRUPT);

        let expected = [
            (Kind::MemberRemoved, 4, ""),
            (Kind::MemberMoved, 2, "x"),
            (Kind::MemberPromoted, 3, ""),
            (Kind::MemberAdded, 5, "e"),
            (Kind::AlarmCleared, 1, "NOSPACE"),
            (Kind::AlarmRaised, 1, "CORRUPT"),
        ];
        let expected = expected.map(|(kind, id, detail)| event(kind, Some(NodeId(id)), detail));
        assert_eq!(current.changes_since(&previous), expected);
    }

    #[test]
    fn the_first_connection_is_no_event() {
        let mut peer = Peer::default();
        let events =
            [false, true, true, false, false, true].map(|connected| peer.set_connected(connected));
        let expected = [None, None, None, Some(Kind::Disconnected), None, Some(Kind::Reconnected)];
        assert_eq!(events, expected);
    }
}
