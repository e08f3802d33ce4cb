//! Members report their health to each other, and each diagnoses itself
//! (docs/adr/0008-degraded-members.md).
//!
//! ```text
//!   the space monitor ──┐                   ┌─▶ ClusterHealth ─┬─▶ probes, metrics and the status
//!   the damage monitor ─┤                   │                  ├─▶ repairs and membership changes
//!   own delays ─────────┼─▶ HealthMonitor ──┤                  └─▶ the admission of writes
//!   the others' reports ┘                   ├─▶ its own report, for every other member
//!                                           ├─▶ Fitness: tells the core who would lead better
//!                                           └─▶ Trust: tells the transport where to tunnel
//! ```
//!
//! The monitor only collects and publishes. The decisions are in [`diagnosis`], [`stall`],
//! [`incarnations`] and [`crate::space::pressure`].
//!
//! Health reports are sent on the same connection as Raft's heartbeats, and the receiver echoes
//! each report's timestamp in its own next report. The measured round trip therefore takes the same
//! path as Raft's messages.
//!
//! Health information is neither replicated nor stored; it is recomputed from the latest reports.
//! Disk pressure (the rejection of writes for lack of space) therefore ends by itself, unlike an
//! alarm, which has to be cleared.

mod diagnosis;
mod incarnations;
mod mesh;
mod stall;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::space::pressure::find_disk_pressure;
use balsa_panics::lock;
use balsa_raft_core::{Incarnation, NodeId, Raft, Random, Status};
use balsa_raft_net::{DiskPressure, EventSink, Frame, FrameBody, HealthReport, TransportEvent};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

pub use diagnosis::{Cause, Condition, Diagnosis};
use diagnosis::{Reports, Symptoms, diagnose, fitness};
use incarnations::Incarnations;
use stall::{Progress, StallDetector};

use crate::damage::Part;
use crate::environment::watch;
use crate::membership;
use crate::replica::{Links, NodeObserver};
use crate::settings::Settings;
use crate::workers::WorkerHandle;

/// The bounds of the interval between two health reports, in milliseconds. The interval is random,
/// so that the reports do not synchronize with the period of a CPU quota.
const MIN_INTERVAL_MS: u64 = 200;
pub(crate) const MAX_INTERVAL_MS: u64 = 300;
/// A member counts as unreachable once it has sent no health report for this long: five intervals.
pub(crate) const MAX_REPORT_AGE: Duration = Duration::from_millis(5 * MAX_INTERVAL_MS);
/// The number of recent measurements from which each delay is computed.
const SAMPLES: usize = 12;
/// Round-trip times and scheduling delays are estimated by the second largest sample. This is its
/// index among the sorted samples.
///
/// The second largest sample ignores a single outlier. A median would ignore too much: packet loss
/// that is bad enough to fail requests delays only about one report in five.
const HIGH_RANK: usize = SAMPLES - 2;

/// What a member knows about its own health and that of its cluster.
///
/// The health monitor updates this information at least three times a second, but wakes the tasks
/// that watch it only when the [`Condition`] changes.
#[derive(Clone, Debug, Default)]
pub struct ClusterHealth {
    /// The health of this member.
    pub diagnosis: Diagnosis,
    /// Set if the leader has found that no majority of the voters has [enough disk
    /// space](crate::space). Writes must then be rejected, unless they free space.
    pub disk_pressure: Option<DiskPressure>,
    /// The health report of this member, and those of the other members that have reported
    /// recently.
    pub reports: BTreeMap<NodeId, HealthReport>,
    /// Whether another member is the leader, and has reported an intact state and room for a
    /// snapshot.
    ///
    /// The leader's report may be of any age. A snapshot transfer can delay reports, and that must
    /// not interrupt the repair that needs the snapshot.
    pub(crate) has_intact_leader: bool,
}

/// Publishes the [`ClusterHealth`].
pub(crate) struct HealthMonitor<R> {
    workers: WorkerHandle<R>,
    /// Provides the space monitor, the damage monitor and the durations of log writes.
    observer: Arc<NodeObserver>,
    links: Links,
    member: NodeId,
    /// The peer URLs in the settings.
    advertised_urls: Vec<String>,
    /// When the monitor was created. The times in its reports are measured from this instant.
    start: Instant,
    /// The monitor's measurements. The lock is held until an update is published, so that an older
    /// update never replaces a newer one.
    known: Mutex<Known>,
    /// Wakes the monitor's task to send the next report immediately.
    has_news: Notify,
    pub published: watch::Sender<ClusterHealth>,
}

/// What the monitor has measured and heard.
#[derive(Default)]
struct Known {
    /// The other members that have reported.
    peers: BTreeMap<NodeId, Peer>,
    incarnations: Incarnations,
    is_lagging: bool,
    /// Whether [`HealthMonitor::unreached_voters`] has once found none.
    has_reached_all: bool,
    stalls: StallDetector,
    /// The last result of `stalls`.
    is_stalled: bool,
    sync_delays: Samples,
    /// When each sample in `sync_delays` was taken, on this node's clock. The diagnosis ignores the
    /// sync delay once the oldest sample is too old.
    sync_times: Samples,
    /// How late this node has sent its own health reports. This measures how long it waits for a
    /// CPU.
    scheduling_delays: Samples,
}

/// What another member has reported.
#[derive(Default)]
struct Peer {
    report: HealthReport,
    /// When `report` arrived, on this node's clock.
    received_at: Duration,
    round_trips: Samples,
}

/// The latest measurements of a delay.
#[derive(Default)]
struct Samples {
    latest: VecDeque<Duration>,
    /// The same samples as in `latest`, sorted from shortest to longest. The sorted copy is kept
    /// because the samples are read more often than they change.
    sorted: Vec<Duration>,
}

impl<R: Send + 'static> HealthMonitor<R> {
    pub(crate) fn new(
        workers: WorkerHandle<R>,
        observer: Arc<NodeObserver>,
        links: Links,
        settings: &Settings,
    ) -> HealthMonitor<R> {
        HealthMonitor {
            workers,
            observer,
            member: links.own.sender.node,
            links,
            advertised_urls: settings.cluster.addresses.clone(),
            start: settings.runtime.environment.now(),
            known: Mutex::default(),
            has_news: Notify::new(),
            published: watch::Sender::new(ClusterHealth::default()),
        }
    }

    /// Reports to the other members at intervals and after each change, until the node has ended.
    pub(crate) async fn run(self: Arc<Self>, mut random: Random) {
        let mut leadership = self.workers.leadership();
        let mut space = self.observer.space.published.subscribe();
        let mut due = Instant::now();
        while !self.workers.has_ended() {
            self.update();
            self.update_fitness();
            self.update_trust();
            for (member, report) in self.outgoing_reports(due) {
                self.links.transport.send(member, Frame::new(FrameBody::Health(report)));
            }

            let interval = Duration::from_millis(random.between(MIN_INTERVAL_MS, MAX_INTERVAL_MS));
            let next = Instant::now() + interval;
            due = loop {
                tokio::select! {
                    biased;
                    () = sleep_until(next) => break next,
                    () = self.has_news.notified() => break Instant::now(),
                    Ok(()) = leadership.changed() => break Instant::now(),
                    Ok(()) = space.changed() => self.update(),
                }
            };
        }
    }

    /// Recomputes and returns the current health. Use this before a decision that cannot be undone.
    ///
    /// If the process was paused, the published value may still contain reports that have expired.
    pub(crate) fn check(&self) -> ClusterHealth {
        self.update();
        self.published.borrow().clone()
    }

    /// The running voters to which this member has had no connection since it started; see
    /// [`mesh`].
    pub(crate) fn unreached_voters(&self) -> BTreeSet<NodeId> {
        let mut known = lock(&self.known);
        let now = self.start.elapsed();
        let status = self.workers.status();
        if known.has_reached_all || !mesh::applies(&self.advertised_urls, now, &status, self.member)
        {
            return BTreeSet::new();
        }

        let heard = known.incarnations.heard_by_others(now);
        let is_running = |id: &NodeId| {
            status.leader == Some(*id) || heard.contains(id) || self.links.handshake(*id).is_some()
        };
        let others = status.membership.all_voters().filter(|id| *id != self.member);
        let unreached: BTreeSet<_> =
            others.filter(|id| is_running(id) && !known.is_reached(*id, now)).collect();
        known.has_reached_all = unreached.is_empty() && status.leader.is_some();
        unreached
    }

    /// Records whether this read replica is [lagging](Condition::Lagging).
    pub(crate) fn set_lagging(&self, is_lagging: bool) {
        lock(&self.known).is_lagging = is_lagging;
        self.update();
    }

    /// Evaluates all inputs again, and publishes the result.
    pub(crate) fn update(&self) {
        let mut known = lock(&self.known);
        let status = self.workers.status();
        let now = self.start.elapsed();
        let progress = self.progress(&status, &known, now);
        known.is_stalled = known.stalls.is_stalled(progress, now);
        let own = self.own_report(&status, &known);
        let voters = self.connected_voters(&status, &known, &own);
        let current = known.peers.iter().filter(|(_, peer)| peer.is_current(now));
        let mut reports: Reports = current.map(|(id, peer)| (*id, peer.report.clone())).collect();

        let other_leader = status.leader.filter(|leader| *leader != self.member);
        let leader_report = other_leader.and_then(|id| Some(&known.peers.get(&id)?.report));
        // A sole voter decides on disk pressure even before it is elected, because it is certain to
        // lead.
        let decides = status.leader == Some(self.member)
            || status.membership.voters.iter().eq([&self.member]);
        let disk_pressure = if decides {
            find_disk_pressure(&status, |id| voters.get(&id))
        } else {
            let is_connected = other_leader.and_then(|id| self.links.handshake(id)).is_some();
            leader_report.filter(|_| is_connected).and_then(|report| report.disk_pressure.clone())
        };

        let others = voters.iter().filter(|(id, _)| **id != self.member);
        let heard = known.incarnations.settled(now).filter(|id| known.peers.contains_key(id));
        let dial_error = |id| Some((id, self.links.transport.dial_error(id)?));
        let symptoms = Symptoms {
            own: own.clone(),
            sync_age: now.saturating_sub(known.sync_times.ranked(0).unwrap_or_default()),
            scheduling_delay: known.scheduling_delays.ranked(HIGH_RANK),
            is_read_replica: self.links.own.sender.is_read_replica,
            is_lagging: known.is_lagging,
            is_out_of_service: self.observer.damage.is_out_of_service(other_leader.is_some()),
            connected_voters: others.map(|(_, report)| report).collect(),
            dial_errors: heard.filter_map(dial_error).collect(),
        };
        let diagnosis = diagnose(symptoms, &status.membership, &reports);

        reports.insert(self.member, own);
        let has_intact_leader =
            leader_report.is_some_and(|leader| !leader.is_state_damaged && !leader.is_low_on_disk);
        self.publish(
            ClusterHealth { diagnosis, disk_pressure, reports, has_intact_leader },
            decides,
        );
    }

    /// Returns a sink for the transport's events, which consumes the health reports and forwards
    /// all other events to `workers`.
    ///
    /// The sink holds only a weak reference to the monitor, because the monitor owns the transport.
    pub(crate) fn events(self: &Arc<Self>, workers: EventSink) -> EventSink {
        let monitor = Arc::downgrade(self);
        let damage = Arc::clone(&self.observer.damage);
        Box::new(move |event| match event {
            TransportEvent::Frame {
                from,
                incarnation,
                frame: Frame { body: FrameBody::Health(report), .. },
            } => {
                if let Some(monitor) = monitor.upgrade() {
                    monitor.receive_report(from, incarnation, report);
                }
            }
            // If the log's files are lost, a restart would forget any vote or acknowledgement. The
            // log worker reports no further write, but the core would still repeat earlier
            // promises, so drop all frames. No other member relies on those of a sole voter.
            TransportEvent::Frame { .. }
                if damage.has(Part::LogFiles)
                    && monitor.upgrade().is_some_and(|own| !own.workers.is_sole_voter()) => {}
            event => workers(event),
        })
    }

    /// Publishes the new health, and logs what has changed.
    ///
    /// The other members get a report immediately if this member has run out of space or has
    /// regained it.
    ///
    /// `decides` is true on the leader or the only voter, which decides whether the cluster is
    /// under disk pressure. That node also sends a report immediately when the disk pressure
    /// changes.
    fn publish(&self, new: ClusterHealth, decides: bool) {
        let old = self.published.borrow();
        if old.diagnosis.causes != new.diagnosis.causes {
            log_diagnosis(&new.diagnosis);
        }
        match (old.diagnosis.is_stalled, new.diagnosis.is_stalled) {
            (false, true) => tracing::warn!("this member's writes do not commit"),
            (true, false) => tracing::info!("this member's writes are no longer stalled"),
            _ => {}
        }
        let has_pressure_changed = old.disk_pressure != new.disk_pressure;
        if has_pressure_changed {
            log_disk_pressure(new.disk_pressure.as_ref());
        }

        let lacks_space = |health: &ClusterHealth| health.diagnosis.causes.contains(&Cause::Space);
        let is_news = lacks_space(&old) != lacks_space(&new) || decides && has_pressure_changed;
        let has_condition_changed = old.diagnosis.condition != new.diagnosis.condition;
        drop(old);

        // Wake the receivers only if the condition has changed. Every client stream waits on this
        // channel, so waking them for each new measurement would be expensive.
        self.published.send_if_modified(|published| {
            *published = new;
            has_condition_changed
        });
        if is_news {
            self.has_news.notify_one();
        }
    }

    /// If this node is the leader, passes the voters' health to the Raft core, which may then
    /// transfer the leadership.
    fn update_fitness(&self) {
        let status = self.workers.status();
        if status.leader == Some(self.member) {
            let known = lock(&self.known);
            let voters = self.connected_voters(&status, &known, &self.own_report(&status, &known));
            drop(known);
            let priority = |id| self.links.handshake(id).map_or(0, |voter| voter.leader_priority);
            self.workers.report_fitness(fitness(&voters, priority));
        }
    }

    fn update_trust(&self) {
        let members = membership::peers(&self.workers.status().membership);
        let trust = {
            let incarnations = &mut lock(&self.known).incarnations;
            let now = self.start.elapsed();
            incarnations.forget_silent(&members, now);
            incarnations.trust(&members, now)
        };
        self.links.transport.set_trust(trust);
    }

    /// Builds a health report for each connected member.
    ///
    /// A report is stamped with the time at which it was `due`, not the current time. The measured
    /// round trip thus includes the time that this process spent waiting for a CPU.
    fn outgoing_reports(&self, due: Instant) -> Vec<(NodeId, HealthReport)> {
        let mut known = lock(&self.known);
        let now = self.start.elapsed();
        known.scheduling_delays.add(due.elapsed());
        if let Some(took) = lock(&self.observer.longest_sync).take() {
            // Count a slow write once for each report interval that it lasted. Otherwise the
            // slowest disks would produce the fewest samples, and take longest to detect. The count
            // is capped at a quarter of the samples, so that one write cannot decide the median.
            let reports = (took.as_millis() / u128::from(MAX_INTERVAL_MS)) as usize;
            for _ in 0..reports.clamp(1, SAMPLES / 4) {
                known.sync_delays.add(took);
                known.sync_times.add(now);
            }
        }

        let status = self.workers.status();
        let membership = &status.membership;
        known.peers.retain(|id, _| membership.members.contains_key(id));
        // Leave read replicas out of the list of processes that is used to detect clones. A cloned
        // replica cannot vote, and sending every replica to every replica would take quadratic
        // space.
        let mut heard = known.incarnations.heard(now);
        heard.retain(|(id, _)| !membership.is_read_replica(*id));
        let own = HealthReport {
            sent_at: due - self.start,
            peer_urls: self.own_urls(&status),
            heard,
            common_version: self.links.common_version(membership),
            ..self.own_report(&status, &known)
        };
        let report = |member: NodeId| {
            let peer = known.peers.get(&member).filter(|peer| peer.is_current(now));
            let echo = peer.map(|peer| peer.report.sent_at + now.saturating_sub(peer.received_at));
            (member, HealthReport { echo, ..own.clone() })
        };

        let mut others: BTreeSet<_> = membership.members.keys().copied().collect();
        others.extend(lock(&self.observer.contacts).iter().map(|contact| contact.id));
        others.remove(&self.member);
        others.into_iter().filter(|id| self.links.handshake(*id).is_some()).map(report).collect()
    }

    /// The peer URLs to put in this node's reports: the advertised URLs, or those in the membership
    /// if the node was started without an address.
    fn own_urls(&self, status: &Status) -> Vec<String> {
        if !self.advertised_urls.is_empty() {
            return self.advertised_urls.clone();
        }
        let own = membership::members(&status.membership).remove(&self.member);
        own.map(|own| own.peer_urls).unwrap_or_default()
    }

    fn own_report(&self, status: &Status, known: &Known) -> HealthReport {
        let damage = &self.observer.damage;
        let space = *self.observer.space.published.borrow();
        let now = self.start.elapsed();
        let is_reached = |id: &NodeId| known.is_reached(*id, now);
        let disk_pressure = self.published.borrow().disk_pressure.clone();

        HealthReport {
            is_damaged: damage.is_damaged(),
            is_state_damaged: damage.is_state_suspect() || damage.has(Part::Snapshot),
            is_repairing: damage.has_replaced_member && !status.membership.is_voter(self.member),
            is_stalled: known.is_stalled || damage.is_log_suspended(),
            is_low_on_disk: space.needs_space(),
            spare_bytes: space.spare_bytes_for_commands(),
            disk_pressure: disk_pressure.filter(|_| status.leader == Some(self.member)),
            sync_delay: known.sync_delays.ranked(SAMPLES / 2),
            quorum_delay: self.quorum_delay(status, known),
            reached_voters: status.membership.all_voters().filter(is_reached).count() as u32,
            pending_sync: self.workers.with_core(Raft::pending_work).sync,
            ..HealthReport::default()
        }
    }

    fn progress(&self, status: &Status, known: &Known, now: Duration) -> Progress {
        let leader = status.leader.and_then(|leader| known.peers.get(&leader));
        Progress {
            last: status.last.index,
            commit: status.commit,
            has_pending_writes: self.workers.has_pending_writes(),
            completed_writes: self.workers.completed_writes(),
            is_leader_stalled: leader
                .is_some_and(|peer| peer.is_current(now) && peer.report.is_stalled),
        }
    }

    /// The round trip within which this node reaches a majority; `None` if that is unknown.
    fn quorum_delay(&self, status: &Status, known: &Known) -> Option<Duration> {
        // Once the network counts as slow, use the worst sample instead of the second worst. Packet
        // loss delays only some round trips. Without this hysteresis, a leader with a lossy link
        // would seem healthy every few seconds, and would never hand over.
        let has_slow_links = self.published.borrow().diagnosis.causes.contains(&Cause::Network);
        let rank = if has_slow_links { SAMPLES - 1 } else { HIGH_RANK };
        let round_trip = |id: NodeId| {
            if id == self.member {
                return Some(Duration::ZERO);
            }
            self.links.handshake(id).and(known.peers.get(&id))?.round_trips.ranked(rank)
        };
        let voters = status.membership.all_voters();
        let delays: BTreeMap<_, _> = voters.filter_map(|id| Some((id, round_trip(id)?))).collect();
        let suffices = |limit: &Duration| {
            status.membership.has_quorum(|id| delays.get(&id).is_some_and(|delay| delay <= limit))
        };
        delays.values().copied().filter(suffices).min()
    }

    /// Returns the latest report of each connected voter, including this node if it is a voter.
    fn connected_voters(&self, status: &Status, known: &Known, own: &HealthReport) -> Reports {
        let report = |id: NodeId| {
            let last = known.peers.get(&id).map(|peer| &peer.report);
            let last = if id == self.member { Some(own) } else { last };
            (id, last.cloned().unwrap_or_default())
        };
        let voters = status.membership.all_voters();
        voters.filter(|id| self.links.handshake(*id).is_some()).map(report).collect()
    }

    fn receive_report(&self, sender: NodeId, incarnation: Incarnation, report: HealthReport) {
        let (is_member, is_read_replica) = self.workers.with_core(|core| {
            let membership = core.membership();
            (membership.members.contains_key(&sender), membership.is_read_replica(sender))
        });
        {
            let Known { peers, incarnations, scheduling_delays, .. } = &mut *lock(&self.known);
            let now = self.start.elapsed();
            incarnations.record((sender, incarnation), &report, now);
            if !is_member {
                return;
            }
            let peer = peers.entry(sender).or_default();
            // Ignore an echoed timestamp that lies in the future. It was sent before this node
            // restarted.
            if let Some(round_trip) = report.echo.and_then(|echo| now.checked_sub(echo)) {
                peer.round_trips.add(round_trip);
                // The metric measures the network only, so subtract the time that this node waited
                // for a CPU before it sent its report.
                let lateness = scheduling_delays.latest.back().copied().unwrap_or_default();
                self.observer.event_metrics.round_trip(sender, round_trip.saturating_sub(lateness));
            }
            // Drop the two lists: they have been recorded above, and every update would clone them.
            peer.report = HealthReport { peer_urls: Vec::new(), heard: Vec::new(), ..report };
            peer.received_at = now;
        }
        if !is_read_replica {
            self.update();
        }
    }
}

impl Known {
    /// Whether this node and a peer receive each other's reports.
    fn is_reached(&self, id: NodeId, now: Duration) -> bool {
        self.peers.get(&id).is_some_and(|peer| peer.is_current(now) && peer.report.echo.is_some())
    }
}

impl Peer {
    /// Whether the peer's last report is recent enough for the peer to count as reachable.
    fn is_current(&self, now: Duration) -> bool {
        now < self.received_at + MAX_REPORT_AGE
    }
}

impl Samples {
    fn add(&mut self, sample: Duration) {
        if self.latest.len() == SAMPLES {
            self.latest.pop_front();
        }
        self.latest.push_back(sample);
        self.sorted = Vec::from(self.latest.clone());
        self.sorted.sort();
    }

    /// Returns the sample at index `rank` in ascending order; `None` until [`SAMPLES`] measurements
    /// have been taken.
    fn ranked(&self, rank: usize) -> Option<Duration> {
        self.sorted.get(rank).copied().filter(|_| self.sorted.len() == SAMPLES)
    }
}

fn log_diagnosis(diagnosis: &Diagnosis) {
    if diagnosis.causes.is_empty() {
        tracing::info!("this member is no longer degraded");
        return;
    }

    let ms = |delay: Option<Duration>| delay.map(|delay| delay.as_millis() as u64);
    tracing::warn!(
        causes = ?diagnosis.causes,
        sync_ms = ms(diagnosis.sync_delay),
        usual_sync_ms = ms(diagnosis.usual_sync_delay),
        quorum_ms = ms(diagnosis.quorum_delay),
        usual_quorum_ms = ms(diagnosis.usual_quorum_delay),
        "this member is degraded"
    );
}

fn log_disk_pressure(disk_pressure: Option<&DiskPressure>) {
    match disk_pressure {
        Some(DiskPressure { voters }) => {
            let ids: Vec<_> = voters.iter().map(|id| format!("{id:x}")).collect();
            tracing::warn!(
                low_on_disk = ids.join(","),
                "no majority of the members has disk space: writes that add data are rejected"
            );
        }
        None => tracing::info!("writes are no longer rejected for lack of disk space"),
    }
}
