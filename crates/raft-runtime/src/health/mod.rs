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
//! The monitor only collects and publishes. The decisions are in [`diagnosis`], [`incarnations`] and
//! [`balsa_raft_driver::disk_pressure`].
//!
//! A report is a frame on the lane of the heartbeats, and the receiver's next report echoes its time.
//! So a round trip takes the same path as Raft's messages.
//!
//! Nothing of this is replicated or stored. So disk pressure ends by itself, whether its member has
//! space again or has died.

mod diagnosis;
mod incarnations;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_panics::lock;
use balsa_raft_core::{Incarnation, NodeId, Raft, Random, Status};
use balsa_raft_driver::disk_pressure::find_disk_pressure;
use balsa_raft_net::{DiskPressure, EventSink, Frame, FrameBody, HealthReport, TransportEvent};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

pub use diagnosis::{Cause, Condition, Diagnosis};
use diagnosis::{Reports, Symptoms, diagnose, fitness};
use incarnations::Incarnations;

use crate::damage::Part;
use crate::environment::watch;
use crate::membership;
use crate::replica::{Links, NodeObserver};
use crate::settings::Settings;
use crate::workers::WorkerHandle;

/// The range of the time between two reports, in milliseconds. It varies, so that the reports do
/// not fall into step with the period of a CPU quota.
const MIN_INTERVAL_MS: u64 = 200;
pub(crate) const MAX_INTERVAL_MS: u64 = 300;
/// A member is out of reach once five of its reports are missing.
pub(crate) const MAX_REPORT_AGE: Duration = Duration::from_millis(5 * MAX_INTERVAL_MS);
/// How many of the latest measurements make up a delay.
const SAMPLES: usize = 12;
/// The rank of the sample that counts, for round trips and scheduling delays. It leaves out one
/// outlier, and no more: packet loss that makes calls fail delays only a fifth of the reports.
const HIGH_RANK: usize = SAMPLES - 2;

/// What a member knows about its own health and that of its cluster. It is updated at least three
/// times a second, but its receivers are woken only when the [`Condition`] changes.
#[derive(Clone, Debug, Default)]
pub struct ClusterHealth {
    /// The health of this member.
    pub diagnosis: Diagnosis,
    /// The disk pressure that the leader has found, if no majority of the voters has
    /// [room](crate::space). Writes must then be rejected, unless they free space.
    pub disk_pressure: Option<DiskPressure>,
    /// The report of this member, and those of the others that still arrive.
    pub reports: BTreeMap<NodeId, HealthReport>,
    /// Whether another member leads, and has reported an intact state and room for a snapshot. That
    /// report may be of any age: one that a snapshot has delayed must not interrupt a repair.
    pub(crate) has_intact_leader: bool,
}

/// Publishes the [`ClusterHealth`].
pub(crate) struct HealthMonitor<R> {
    workers: WorkerHandle<R>,
    /// Has the monitors of space and damage, and the times of the log's writes.
    observer: Arc<NodeObserver>,
    links: Links,
    member: NodeId,
    /// The peer URLs in the settings.
    advertised_urls: Vec<String>,
    /// Where this node's clock begins.
    start: Instant,
    /// Locked until an update is published, so that an older one never replaces a newer one.
    known: Mutex<Known>,
    /// Makes the next report due at once.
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
    sync_delays: Samples,
    /// When each of those was added, on this node's clock.
    sync_times: Samples,
    /// How late this node's reports were.
    scheduling_delays: Samples,
}

/// What another member has reported.
#[derive(Default)]
struct Peer {
    report: HealthReport,
    /// When that has arrived, on this node's clock.
    received_at: Duration,
    round_trips: Samples,
}

/// The latest measurements of a delay.
#[derive(Default)]
struct Samples {
    latest: VecDeque<Duration>,
    /// The same, from the shortest to the longest. They are read more often than they change.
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

    /// The health as of now, for a decision that cannot be undone. After a pause of the process, the
    /// published value may have reports that have since expired.
    pub(crate) fn check(&self) -> ClusterHealth {
        self.update();
        self.published.borrow().clone()
    }

    /// Records whether this read replica is [lagging](Condition::Lagging).
    pub(crate) fn set_lagging(&self, is_lagging: bool) {
        lock(&self.known).is_lagging = is_lagging;
        self.update();
    }

    /// Evaluates all inputs again, and publishes the result.
    pub(crate) fn update(&self) {
        let known = lock(&self.known);
        let status = self.workers.status();
        let now = self.start.elapsed();
        let own = self.own_report(&status, &known);
        let voters = self.connected_voters(&status, &known, &own);
        let current = known.peers.iter().filter(|(_, peer)| peer.is_current(now));
        let mut reports: Reports = current.map(|(id, peer)| (*id, peer.report.clone())).collect();

        let other_leader = status.leader.filter(|leader| *leader != self.member);
        let leader_report = other_leader.and_then(|id| Some(&known.peers.get(&id)?.report));
        // The only voter knows that it will lead.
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

    /// The sink for the transport's events. It takes the reports of other members, and passes all
    /// other events on to `workers`. The node owns the transport, so the reference to it is weak.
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
            // A log whose files are gone would forget its votes and acknowledgements, so the core
            // must not hear of any request. Nobody relies on the promises of the only voter.
            TransportEvent::Frame { .. }
                if damage.has(Part::LogFiles)
                    && monitor.upgrade().is_some_and(|own| !own.workers.is_sole_voter()) => {}
            event => workers(event),
        })
    }

    /// Replaces the published value, and logs what has changed. The others must hear at once of a
    /// change in this member's space, and of the disk pressure if this member `decides` on that.
    fn publish(&self, new: ClusterHealth, decides: bool) {
        let old = self.published.borrow();
        if old.diagnosis.causes != new.diagnosis.causes {
            log_diagnosis(&new.diagnosis);
        }
        let has_pressure_changed = old.disk_pressure != new.disk_pressure;
        if has_pressure_changed {
            log_disk_pressure(new.disk_pressure.as_ref());
        }

        let lacks_space = |health: &ClusterHealth| health.diagnosis.causes.contains(&Cause::Space);
        let is_news = lacks_space(&old) != lacks_space(&new) || decides && has_pressure_changed;
        let has_condition_changed = old.diagnosis.condition != new.diagnosis.condition;
        drop(old);

        // Each stream of a client waits on this channel, so new figures must not wake them.
        self.published.send_if_modified(|published| {
            *published = new;
            has_condition_changed
        });
        if is_news {
            self.has_news.notify_one();
        }
    }

    /// Tells the core of a leader what the voters have reported.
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

    /// The report for each other member to which there is a connection. It is stamped with the time
    /// at which it was `due`, so that a round trip includes the time for which this process did not
    /// run.
    fn outgoing_reports(&self, due: Instant) -> Vec<(NodeId, HealthReport)> {
        let mut known = lock(&self.known);
        let now = self.start.elapsed();
        known.scheduling_delays.add(due.elapsed());
        if let Some(took) = lock(&self.observer.longest_sync).take() {
            // A write that outlasts several reports counts for each, or the slowest disks would take
            // longest to find. But no single one decides the median.
            let reports = (took.as_millis() / u128::from(MAX_INTERVAL_MS)) as usize;
            for _ in 0..reports.clamp(1, SAMPLES / 4) {
                known.sync_delays.add(took);
                known.sync_times.add(now);
            }
        }

        let status = self.workers.status();
        let membership = &status.membership;
        known.peers.retain(|id, _| membership.members.contains_key(id));
        // A clone of a read replica cannot vote, and listing all of them to all of them would grow
        // with the square of their number.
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

    /// A node that was started without an address listens at its recorded ones.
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
        let is_reached = |id: &NodeId| {
            let peer = known.peers.get(id);
            peer.is_some_and(|peer| peer.is_current(now) && peer.report.echo.is_some())
        };
        let disk_pressure = self.published.borrow().disk_pressure.clone();

        HealthReport {
            is_damaged: damage.is_damaged(),
            is_state_damaged: damage.is_state_suspect() || damage.has(Part::Snapshot),
            is_repairing: damage.has_replaced_member && !status.membership.is_voter(self.member),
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

    /// The round trip within which this node reaches a majority; `None` if that is unknown.
    fn quorum_delay(&self, status: &Status, known: &Known) -> Option<Duration> {
        // Packet loss delays only some round trips. Without this hysteresis, such a leader would
        // seem healthy every few seconds, and would never hand over.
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

    /// The last reports of the voters to which this node has a connection, and its own if it votes.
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
            // An echo from the future is meant for an earlier run of this process.
            if let Some(round_trip) = report.echo.and_then(|echo| now.checked_sub(echo)) {
                peer.round_trips.add(round_trip);
                // The metric is about the link, so it leaves out how late the report was sent.
                let lateness = scheduling_delays.latest.back().copied().unwrap_or_default();
                self.observer.event_metrics.round_trip(sender, round_trip.saturating_sub(lateness));
            }
            // These lists are of no further use, and each update would copy them.
            peer.report = HealthReport { peer_urls: Vec::new(), heard: Vec::new(), ..report };
            peer.received_at = now;
        }
        if !is_read_replica {
            self.update();
        }
    }
}

impl Peer {
    /// Whether its reports still arrive.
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

    /// The sample that has `rank` shorter ones; `None` until there are enough measurements.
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
