//! What the clients of one run have noticed. All times are milliseconds.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::checks::Comparison;
use crate::rows::Row;

/// For how long a cluster may react to a fault, or to the kill of a member.
const REACTION_MS: i64 = 10_000;
/// A cluster has recovered once no call takes longer than this.
const RECOVERED_MS: i64 = 1000;

/// What `kubebench` prints.
#[derive(Debug, Deserialize)]
pub(crate) struct LoadReport {
    pub calls: Vec<Call>,
    #[serde(default)]
    lease_ended: bool,
    problems: Vec<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Call {
    pub kind: String,
    /// The member to which the client is pinned; `None` if the client knows all endpoints.
    pub member: Option<usize>,
    /// Since 1970.
    pub due_ms: i64,
    pub took_ms: i64,
    pub failed: bool,
}

/// The figures of some of the clients.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Figures {
    /// The calls that returned an error or timed out.
    pub failed: usize,
    /// The events that arrived too late, counted once for each member at which they did.
    pub late_events: usize,
    /// The failed calls and late events that were due after the time to react.
    pub failures_after_reaction: usize,
    /// The longest time for which a client completed none of its waiting calls of one kind. The
    /// lease renewals of the client that knows all endpoints do not count. They are so rare that
    /// a few in a row, sent by chance to a faulty member, would look like an outage.
    pub outage_ms: i64,
    /// Of the slowest kind of call, from the end of the time to react until the end of the faults.
    pub p99_ms: i64,
}

/// The figures of a run.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Outcome {
    /// The client that knows all endpoints.
    pub balanced: Figures,
    /// The clients that are pinned to the [healthy](Row::healthy) members, if there are any.
    pub healthy: Option<Figures>,
    /// All pinned clients.
    pub everywhere: Figures,
    /// From the end of the faults until the last slow or failed call at any member was due.
    pub recovery_ms: i64,
    /// The number of new terms.
    pub elections: u64,
    /// Whether a later term had a leader before the faults ended.
    pub has_new_leader: bool,
    /// Whether the dead client's lease ended during the load. It must end in any case.
    pub lease_ended: bool,
    /// The members that failed `/readyz`, and those whose metrics called them degraded.
    pub unready: BTreeSet<usize>,
    pub degraded: BTreeSet<usize>,
    /// Lost data, a lease that did not end, or a member that exited.
    pub problems: Vec<String>,
    #[serde(default)]
    pub checks: Comparison,
    /// How busy the machine's cores were during the faults.
    pub busy_percent: u64,
}

impl Figures {
    /// The failed calls and the late events together.
    pub(crate) fn failures(&self) -> usize {
        self.failed + self.late_events
    }

    /// `steady` is the time from the end of the time to react until the end of the faults.
    fn new(calls: &[&Call], steady: &Range<i64>) -> Figures {
        let calls = || calls.iter().copied();
        let failed = || calls().filter(|call| call.failed);
        let in_steady_state = calls().filter(|call| steady.contains(&call.due_ms));
        let showing_outages =
            calls().filter(|call| call.member.is_some() || call.kind != "renewal");
        Figures {
            failed: failed().filter(|call| call.kind != "event").count(),
            late_events: failed().filter(|call| call.kind == "event").count(),
            failures_after_reaction: failed().filter(|call| call.due_ms >= steady.start).count(),
            outage_ms: worst(showing_outages, |call| (call.member, &call.kind), longest_outage),
            p99_ms: worst(in_steady_state, |call| &call.kind, p99),
        }
    }
}

impl Outcome {
    /// The figures that follow from the calls. The faults began at `start_ms`.
    pub(crate) fn new(row: &Row, start_ms: i64, report: LoadReport) -> Outcome {
        let LoadReport { calls, lease_ended, problems } = report;
        let end_ms = start_ms + row.duration.as_millis() as i64;
        let kill_ms = row.kill.map_or(0, |_| row.kill_time().as_millis() as i64);
        let steady = start_ms + kill_ms + REACTION_MS..end_ms;
        let figures = |includes: &dyn Fn(Option<usize>) -> bool| {
            let calls: Vec<&Call> = calls.iter().filter(|call| includes(call.member)).collect();
            Figures::new(&calls, &steady)
        };

        let healthy = row.healthy();
        let is_healthy =
            |member: Option<usize>| member.is_some_and(|index| healthy.contains(&index));
        let bad = calls.iter().filter(|call| call.failed || call.took_ms > RECOVERED_MS);
        Outcome {
            balanced: figures(&|member| member.is_none()),
            healthy: (!healthy.is_empty()).then(|| figures(&is_healthy)),
            everywhere: figures(&|member| member.is_some()),
            recovery_ms: bad.map(|call| call.due_ms - end_ms).fold(0, i64::max),
            lease_ended,
            problems,
            ..Outcome::default()
        }
    }

    /// The figures by which the servers are compared.
    pub(crate) fn clients(&self) -> impl Iterator<Item = &Figures> {
        [&self.balanced].into_iter().chain(&self.healthy)
    }
}

/// Groups the calls by a key, and returns the highest figure of any group.
fn worst<'a, K: Ord>(
    calls: impl Iterator<Item = &'a Call>,
    key: impl Fn(&'a Call) -> K,
    figure: fn(Vec<&Call>) -> i64,
) -> i64 {
    let mut groups = BTreeMap::<K, Vec<&Call>>::new();
    for call in calls {
        groups.entry(key(call)).or_default().push(call);
    }
    groups.into_values().map(figure).fold(0, i64::max)
}

fn p99(mut calls: Vec<&Call>) -> i64 {
    calls.sort_by_key(|call| call.took_ms);
    calls[calls.len() * 99 / 100].took_ms
}

/// The longest time from a call until the next success of any call, or until the last one ended.
fn longest_outage(calls: Vec<&Call>) -> i64 {
    let end_ms = |call: &&Call| call.due_ms + call.took_ms;
    let mut ends: BTreeSet<i64> = calls.iter().filter(|call| !call.failed).map(end_ms).collect();
    ends.extend(calls.iter().map(end_ms).max());
    let waits =
        calls.iter().filter_map(|call| Some(ends.range(call.due_ms..).next()? - call.due_ms));
    waits.fold(0, i64::max)
}

#[test]
fn each_kind_of_client_has_its_own_figures() {
    let mut calls = Vec::new();
    for second in 0..36 {
        for (kind, member, outage) in [
            ("put", Some(0), 0..28),
            ("put", Some(1), 5..12),
            ("event", Some(2), 1..2),
            ("put", None, 0..3),
            ("renewal", None, 0..5),
        ] {
            let (due_ms, failed) = (second * 1000, outage.contains(&second));
            calls.push(Call { kind: kind.to_owned(), member, due_ms, took_ms: 5, failed });
        }
    }

    let row = Row::by_name("cut-leader").expect("find row");
    let report = LoadReport { calls, lease_ended: true, problems: Vec::new() };
    let Outcome { balanced, healthy, everywhere, recovery_ms, .. } = Outcome::new(&row, 0, report);
    let healthy = healthy.expect("two members are healthy");
    assert_eq!((balanced.failed, healthy.failed, everywhere.failed), (8, 7, 35));
    assert_eq!(balanced.outage_ms, 3005);
    assert_eq!((healthy.late_events, healthy.failures_after_reaction), (1, 2));
    assert_eq!((healthy.outage_ms, healthy.p99_ms, recovery_ms), (7005, 5, 3000));
}
