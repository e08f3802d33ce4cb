//! What the cluster has done recently: an hour of load, the latest events, and the slowest
//! requests (docs/adr/0023-observability.md).
//!
//! After a failure, the most useful records are those of the member that failed. Each member
//! therefore sends its records to the other members, and a member that starts asks the others for
//! all records that they have. The `recorder` module runs this exchange.
//!
//! ```text
//!   counters, every 2 s ─┐
//!   elections, alarms, … ├─▶ own recording ══ new records ══▶ the other members
//!   slow requests ───────┘         +
//!                          others' recordings ◀══════════════ the other members
//!                                  └─▶ summary: `Monitor.Timeline`
//! ```
//!
//! The members' clocks need not agree. A record's time is relative to the start of the process that
//! recorded it. When a member sends records, it includes how long that process has been running, so
//! that the receiver can convert the times to its own clock.

mod summary;

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use balsa_panics::lock;
use balsa_proto::balsa::monitor::v1::{self as wire, Event, Load, SlowRequest, event::Kind};
use balsa_raft_core::{NodeId, RoleName};
use balsa_raft_driver::queues::Notice;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::version::BALSA_VERSION;

pub(crate) use summary::Scope;

/// The interval that one sample of the load covers.
pub(crate) const SAMPLE_MS: i64 = 2000;
/// How long samples are kept.
const RETENTION_MS: i64 = 3_600_000;
/// How many events and slow requests are kept. Each limit applies to the total from all members.
const MAX_EVENTS: usize = 300;
const MAX_SLOW_REQUESTS: usize = 100;

/// The records that this process has made, and the records that it has received from other members.
/// Times are in milliseconds.
#[derive(Debug)]
pub(crate) struct Timeline {
    start: Instant,
    records: Mutex<Records>,
    /// Notified when new records should be sent to the other members.
    report_due: Notify,
}

#[derive(Debug)]
struct Records {
    /// The records of each known process, keyed by a random id that the process picks at startup.
    /// The entry for `own_id` always exists.
    recordings: BTreeMap<u64, Recording>,
    own_id: u64,
    /// The time of this process's latest record.
    latest_ms: i64,
    /// The last leader that this member knew.
    leader: Option<NodeId>,
}

/// The records of one process. They are keyed by the milliseconds since that process started.
#[derive(Debug, Default)]
struct Recording {
    member: u64,
    name: String,
    /// When the recorded process started, relative to the start of the local process.
    start_ms: i64,
    load: BTreeMap<i64, Load>,
    events: BTreeMap<i64, Event>,
    slow_requests: BTreeMap<i64, SlowRequest>,
}

impl Default for Timeline {
    fn default() -> Timeline {
        let id = getrandom::u64().expect("the system provides random numbers");
        let timeline = Timeline {
            start: Instant::now(),
            records: Mutex::new(Records::new(id)),
            report_due: Notify::new(),
        };
        timeline.record_event(event(Kind::Started, None, BALSA_VERSION));
        timeline
    }
}

/// Methods that add this member's own records.
impl Timeline {
    /// Sets the id and the name of the member that this process runs.
    pub(crate) fn set_member(&self, member: NodeId, name: &str) {
        let mut records = self.records();
        let own = records.own();
        own.member = member.0;
        name.clone_into(&mut own.name);
    }

    /// Waits until the next sample of the load is due.
    pub(crate) async fn sample_due(&self) {
        let end_ms = (self.now_ms() / SAMPLE_MS + 1) * SAMPLE_MS;
        sleep_until(self.start + Duration::from_millis(end_ms.unsigned_abs())).await;
    }

    /// Records the load of the interval that has just ended.
    pub(crate) fn record_load(&self, load: Load) {
        self.records().record_load(self.now_ms(), load);
        self.report_due.notify_one();
    }

    pub(crate) fn record_event(&self, event: Event) {
        self.records().record_event(self.now_ms(), event);
    }

    pub(crate) fn record_slow_request(&self, request: SlowRequest) {
        self.records().record_slow_request(self.now_ms(), request);
    }

    /// Records an event if this member has been elected as the leader, or has stepped down.
    pub(crate) fn notice(&self, notice: &Notice) {
        match *notice {
            Notice::RoleChanged { role, term, leader } => {
                let mut records = self.records();
                if role == RoleName::Leader {
                    let elected =
                        Event { term: term.0, ..event(Kind::Elected, records.leader, "") };
                    records.record_event(self.now_ms(), elected);
                }
                records.leader = leader.or(records.leader);
            }
            Notice::SteppedDown { reason, .. } => {
                self.record_event(event(Kind::SteppedDown, None, &reason.to_string()));
            }
            _ => return,
        }

        // Report at once. No other member records these events, and this member may crash before
        // its next sample.
        self.report_due.notify_one();
    }

    fn now_ms(&self) -> i64 {
        i64::try_from(self.start.elapsed().as_millis()).unwrap_or(i64::MAX)
    }

    fn records(&self) -> MutexGuard<'_, Records> {
        lock(&self.records)
    }
}

/// Methods for exchanging records with other members.
impl Timeline {
    /// Waits until records should be sent to the other members, which is after each load sample and
    /// each leadership change. Only one task may call this.
    pub(crate) async fn report_due(&self) {
        self.report_due.notified().await;
    }

    /// The time of this process's latest record.
    pub(crate) fn latest_ms(&self) -> i64 {
        self.records().latest_ms
    }

    /// Builds a report of this process's records that are later than `after_ms`.
    pub(crate) fn report(&self, after_ms: i64) -> wire::TimelineReport {
        self.records().report(self.now_ms(), after_ms)
    }

    /// Stores the records that another member has sent, and returns the reply to that member.
    /// Receiving the same records twice has no effect.
    pub(crate) fn receive(&self, report: wire::TimelineReport) -> wire::TimelineReport {
        self.records().receive(self.now_ms(), report)
    }
}

/// Creates an event. The timeline adds the time and the recording member later.
pub(crate) fn event(kind: Kind, subject: Option<NodeId>, detail: &str) -> Event {
    Event {
        kind: kind.into(),
        subject: subject.map_or(0, |member| member.0),
        detail: detail.to_owned(),
        ..Event::default()
    }
}

impl Records {
    fn new(own_id: u64) -> Records {
        let recordings = BTreeMap::from([(own_id, Recording::default())]);
        Records { recordings, own_id, latest_ms: 0, leader: None }
    }

    fn own(&mut self) -> &mut Recording {
        self.recordings.entry(self.own_id).or_default()
    }

    /// Returns the timestamp for a new record. Timestamps are unique, so they also identify
    /// records.
    fn next_time(&mut self, now_ms: i64) -> i64 {
        self.latest_ms = now_ms.max(self.latest_ms + 1);
        self.latest_ms
    }

    fn record_load(&mut self, now_ms: i64, load: Load) {
        // Skip empty samples, so that an idle member has nothing to store or to report.
        if load != Load::default() {
            let time_ms = self.next_time(now_ms);
            self.own().load.insert(time_ms, Load { time_ms, ..load });
        }
        self.trim(now_ms);
    }

    fn record_event(&mut self, now_ms: i64, event: Event) {
        let time_ms = self.next_time(now_ms);
        self.own().events.insert(time_ms, Event { time_ms, ..event });
        self.trim(now_ms);
    }

    fn record_slow_request(&mut self, now_ms: i64, request: SlowRequest) {
        let time_ms = self.next_time(now_ms);
        self.own().slow_requests.insert(time_ms, SlowRequest { time_ms, ..request });
        self.trim(now_ms);
    }

    fn report(&self, now_ms: i64, after_ms: i64) -> wire::TimelineReport {
        let own = self.recordings[&self.own_id].to_wire(self.own_id, now_ms, after_ms);
        wire::TimelineReport { own: Some(own), ..wire::TimelineReport::default() }
    }

    fn receive(&mut self, now_ms: i64, report: wire::TimelineReport) -> wire::TimelineReport {
        let sender = report.own.as_ref().map(|own| own.id);
        for received in report.own.into_iter().chain(report.relayed) {
            if received.id == self.own_id {
                continue;
            }

            // Clocks drift apart, so update a process's start time from every report that it sends
            // itself. A relayed copy may be outdated, and is used only for a process that is not
            // known yet.
            let is_new = !self.recordings.contains_key(&received.id);
            let recording = self.recordings.entry(received.id).or_default();
            if is_new || sender == Some(received.id) {
                recording.start_ms = now_ms.saturating_sub(received.age_ms);
                recording.member = received.member;
                recording.name = received.name;
            }

            recording.load.extend(received.load.into_iter().map(|load| (load.time_ms, load)));
            recording
                .events
                .extend(received.events.into_iter().map(|event| (event.time_ms, event)));
            let slow_requests = received.slow_requests.into_iter();
            recording.slow_requests.extend(slow_requests.map(|request| (request.time_ms, request)));
        }
        self.trim(now_ms);

        if !report.wants_all {
            return wire::TimelineReport::default();
        }
        let others = self.recordings.iter().filter(|(id, _)| **id != self.own_id);
        let relayed = others.map(|(id, recording)| recording.to_wire(*id, now_ms, 0)).collect();
        wire::TimelineReport { relayed, ..self.report(now_ms, 0) }
    }

    /// Removes samples that are too old, and events and slow requests beyond their limits.
    fn trim(&mut self, now_ms: i64) {
        let oldest_ms = now_ms - RETENTION_MS;
        for recording in self.recordings.values_mut() {
            while let Some(first) = recording.load.first_entry()
                && recording.start_ms.saturating_add(*first.key()) < oldest_ms
            {
                first.remove();
            }
        }

        self.keep_highest(MAX_EVENTS, |recording| &mut recording.events, |time_ms, _| time_ms);

        // Keep the slowest requests of the last hour, not the latest. Otherwise a steady flow of
        // slightly slow requests would soon replace the requests of an outage.
        let rank = |time_ms: i64, request: &SlowRequest| (time_ms >= oldest_ms, request.took_us);
        self.keep_highest(MAX_SLOW_REQUESTS, |recording| &mut recording.slow_requests, rank);

        self.recordings.retain(|id, recording| *id == self.own_id || !recording.is_empty());
    }

    /// Keeps the `limit` records with the highest `rank` across all recordings, and removes the
    /// rest.
    ///
    /// `select` chooses the kind of record. `rank` receives a record and its time relative to the
    /// start of the local process.
    fn keep_highest<T, R: Ord>(
        &mut self,
        limit: usize,
        select: fn(&mut Recording) -> &mut BTreeMap<i64, T>,
        rank: impl Fn(i64, &T) -> R,
    ) {
        let count: usize =
            self.recordings.values_mut().map(|recording| select(recording).len()).sum();
        if count <= limit {
            return;
        }

        let mut ranked = Vec::with_capacity(count);
        for (id, recording) in &mut self.recordings {
            let start_ms = recording.start_ms;
            for (time_ms, record) in select(recording).iter() {
                ranked.push((rank(start_ms.saturating_add(*time_ms), record), *id, *time_ms));
            }
        }

        let (lowest, ..) = ranked.select_nth_unstable(count - limit);
        for (_, id, time_ms) in &*lowest {
            if let Some(recording) = self.recordings.get_mut(id) {
                select(recording).remove(time_ms);
            }
        }
    }
}

impl Recording {
    fn is_empty(&self) -> bool {
        self.load.is_empty() && self.events.is_empty() && self.slow_requests.is_empty()
    }

    /// Converts the records that are later than `after_ms` to their protobuf form.
    fn to_wire(&self, id: u64, now_ms: i64, after_ms: i64) -> wire::Recording {
        fn later<T: Clone>(records: &BTreeMap<i64, T>, after_ms: i64) -> Vec<T> {
            records.range(after_ms + 1..).map(|(_, record)| record.clone()).collect()
        }

        wire::Recording {
            id,
            member: self.member,
            name: self.name.clone(),
            age_ms: now_ms.saturating_sub(self.start_ms),
            load: later(&self.load, after_ms),
            events: later(&self.events, after_ms),
            slow_requests: later(&self.slow_requests, after_ms),
        }
    }
}

#[cfg(test)]
mod tests;
