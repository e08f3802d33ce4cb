//! Combines the recordings of all members into the response of `Monitor.Timeline`.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use balsa_proto::balsa::monitor::v1::{self as wire, Event, Load, SlowRequest, event::Kind};

use super::{RETENTION_MS, Records, SAMPLE_MS, Timeline};

/// The maximum number of intervals in a response.
const MAX_INTERVALS: i64 = 180;
/// How long another member's load sample may take to arrive. A summary ends at least this long
/// before the present. Otherwise its last interval would often lack the samples that are still in
/// transit.
const DELIVERY_MS: i64 = 500;
/// Identical events that different members record within this time are merged into one event.
const SAME_EVENT_MS: u64 = 10_000;

/// Whether a summary includes the slow requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    WithoutRequests,
}

impl Timeline {
    /// Summarizes the timeline of all members. The load covers the last `seconds`, or the last hour
    /// if `seconds` is 0.
    pub(crate) fn summary(&self, seconds: u32, scope: Scope) -> wire::TimelineResponse {
        let window_ms = match seconds {
            0 => RETENTION_MS,
            seconds => RETENTION_MS.min(i64::from(seconds) * 1000),
        };

        let records = self.records();
        let unix_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let unix_ms = i64::try_from(unix_time.as_millis()).unwrap_or(i64::MAX);
        records.summary(self.now_ms(), unix_ms, window_ms, scope)
    }
}

impl Records {
    /// Builds the summary. `now_ms` is the current time since this process started, and `unix_ms`
    /// is the same moment as a Unix timestamp.
    pub(super) fn summary(
        &self,
        now_ms: i64,
        unix_ms: i64,
        window_ms: i64,
        scope: Scope,
    ) -> wire::TimelineResponse {
        let to_unix = |time_ms: i64| time_ms.saturating_add(unix_ms - now_ms);

        let mut load = self.total_load(now_ms, window_ms);
        for interval in &mut load {
            interval.time_ms = to_unix(interval.time_ms);
        }

        let mut events = Vec::new();
        let mut slow_requests = Vec::new();
        let mut names = BTreeMap::new();
        for recording in self.recordings.values() {
            let member = recording.member;
            let time = |time_ms: i64| to_unix(recording.start_ms.saturating_add(time_ms));

            events.extend(recording.events.values().map(|event| Event {
                time_ms: time(event.time_ms),
                reporters: vec![member],
                ..event.clone()
            }));
            if scope == Scope::All {
                slow_requests.extend(recording.slow_requests.values().map(|request| SlowRequest {
                    time_ms: time(request.time_ms),
                    member,
                    ..request.clone()
                }));
            }
            if !recording.name.is_empty() {
                names.insert(member, recording.name.clone());
            }
        }
        events.sort_by_key(|event| event.time_ms);
        slow_requests.sort_by_key(|request| request.time_ms);

        wire::TimelineResponse {
            now_ms: unix_ms,
            load,
            events: merge_repeats(events),
            slow_requests,
            names: names.into_iter().map(|(id, name)| wire::MemberName { id, name }).collect(),
        }
    }

    /// Splits the last `window_ms` into intervals, and returns the total load of all members in
    /// each interval. Time before the oldest known process started is left out.
    fn total_load(&self, now_ms: i64, window_ms: i64) -> Vec<Load> {
        let end_ms = round_down(now_ms - DELIVERY_MS, SAMPLE_MS);
        let known_since_ms =
            self.recordings.values().map(|recording| recording.start_ms).min().unwrap_or(0);
        let begin_ms = known_since_ms.max(end_ms - window_ms);
        if begin_ms >= end_ms {
            return Vec::new();
        }

        // Intervals begin at multiples of their length, so that they stay the same from one
        // response to the next. The last one may be shorter.
        let step_ms = round_up(end_ms - begin_ms, MAX_INTERVALS * SAMPLE_MS) / MAX_INTERVALS;
        let begin_ms = round_up(begin_ms, step_ms);
        let count = round_up(end_ms - begin_ms, step_ms) / step_ms;
        let interval = |number: i64| Load {
            time_ms: end_ms.min(begin_ms + number * step_ms),
            ..Load::default()
        };
        let mut intervals: Vec<Load> = (1..=count).map(interval).collect();

        for recording in self.recordings.values() {
            for sample in recording.load.values() {
                // A sample is taken a little after the end of its interval.
                let time_ms = round_down(sample.time_ms.max(0), SAMPLE_MS);
                let time_ms = recording.start_ms.saturating_add(time_ms);
                if time_ms <= begin_ms || time_ms > end_ms {
                    continue;
                }

                let index = (time_ms - begin_ms - 1) / step_ms;
                let total = &mut intervals[index as usize];
                let length_ms = total.time_ms - (begin_ms + index * step_ms);
                add_sample(total, sample, SAMPLE_MS as f32 / length_ms as f32);
            }
        }
        intervals
    }
}

/// Adds a sample to the total of an interval. `share` is the fraction of that interval which the
/// sample covers.
fn add_sample(total: &mut Load, sample: &Load, share: f32) {
    total.reads_per_second += share * sample.reads_per_second;
    total.writes_per_second += share * sample.writes_per_second;
    total.received_bytes_per_second += share * sample.received_bytes_per_second;
    total.sent_bytes_per_second += share * sample.sent_bytes_per_second;

    total.read_p99_us = total.read_p99_us.max(sample.read_p99_us);
    total.write_p99_us = total.write_p99_us.max(sample.write_p99_us);
    total.sync_p50_us = total.sync_p50_us.max(sample.sync_p50_us);
    total.sync_p99_us = total.sync_p99_us.max(sample.sync_p99_us);
}

/// Merges duplicates, which arise when several members record the same event. `events` must be
/// sorted by time.
fn merge_repeats(events: Vec<Event>) -> Vec<Event> {
    let mut merged: Vec<Event> = Vec::new();
    for event in events {
        let is_about_reporter =
            matches!(event.kind(), Kind::Started | Kind::Elected | Kind::SteppedDown);
        let is_recent = |other: &&mut Event| other.time_ms.abs_diff(event.time_ms) <= SAME_EVENT_MS;
        let is_same = |other: &&mut Event| {
            (other.kind, other.subject, &other.detail) == (event.kind, event.subject, &event.detail)
        };

        match merged.iter_mut().rev().take_while(is_recent).find(is_same) {
            Some(first) if !is_about_reporter && !first.reporters.contains(&event.reporters[0]) => {
                first.reporters.extend(event.reporters);
            }
            _ => merged.push(event),
        }
    }
    merged
}

fn round_down(value: i64, unit: i64) -> i64 {
    value.div_euclid(unit) * unit
}

fn round_up(value: i64, unit: i64) -> i64 {
    round_down(value + unit - 1, unit)
}
