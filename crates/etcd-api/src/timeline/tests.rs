use balsa_raft_core::{StepDownReason, Term};

use super::*;

/// The records of a process of this member.
fn process(id: u64, member: u64) -> Records {
    let mut records = Records::new(id);
    records.own().member = member;
    records
}

fn writes(per_second: f32, p99_us: u32) -> Load {
    Load { writes_per_second: per_second, write_p99_us: p99_us, ..Load::default() }
}

/// With times that count from the start of the process.
fn summary(records: &Records, now_ms: i64) -> wire::TimelineResponse {
    records.summary(now_ms, now_ms, RETENTION_MS, Scope::All)
}

fn write_rates(records: &Records, now_ms: i64) -> Vec<f32> {
    summary(records, now_ms).load.iter().map(|load| load.writes_per_second).collect()
}

#[test]
fn rates_are_added_and_the_highest_latency_counts() {
    let mut first = process(1, 1);
    first.record_load(2001, writes(10.0, 500));
    first.record_load(4001, writes(20.0, 900));

    // It started 1.5 s later.
    let mut second = process(2, 2);
    second.record_load(2003, writes(1.0, 700));
    for _ in 0..2 {
        first.receive(4500, second.report(3000, 0));
    }

    let load = summary(&first, 6600).load;
    let load: Vec<_> =
        load.iter().map(|load| (load.time_ms, load.writes_per_second, load.write_p99_us)).collect();
    assert_eq!(load, [(2000, 10.0, 500), (4000, 21.0, 900), (6000, 0.0, 0)]);
    assert_eq!(write_rates(&first, 6100).len(), 2, "samples may still be on their way");
    assert!(write_rates(&first, 0).is_empty());
}

#[test]
fn a_member_that_restarts_gets_its_past_back() {
    let mut killed = process(1, 1);
    killed.record_load(2000, writes(10.0, 500));
    let mut survivor = process(2, 2);
    survivor.receive(2000, killed.report(2000, 0));

    // It starts at 6 s. A new record of the survivor arrives before the older ones.
    let mut restarted = process(3, 1);
    survivor.record_load(4000, writes(1.0, 500));
    survivor.record_load(6000, writes(2.0, 500));
    restarted.receive(0, survivor.report(6000, 4000));
    restarted.record_load(2000, writes(30.0, 500));

    let request = wire::TimelineReport { wants_all: true, ..restarted.report(2000, 0) };
    restarted.receive(2000, survivor.receive(8000, request));
    assert_eq!(write_rates(&restarted, 2500), [10.0, 1.0, 2.0, 30.0]);
    assert_eq!(write_rates(&survivor, 8500), [10.0, 1.0, 2.0, 30.0]);
}

#[test]
fn an_idle_member_has_nothing_to_report() {
    let mut records = process(1, 1);
    records.record_load(2000, Load::default());
    assert_eq!(records.latest_ms, 0);
    assert!(records.own().is_empty());
}

#[test]
fn a_steady_load_is_kept_for_an_hour_and_stays_level() {
    let mut records = process(1, 1);
    let end_ms = RETENTION_MS + 103 * SAMPLE_MS;
    for number in 1..=end_ms / SAMPLE_MS {
        records.record_load(number * SAMPLE_MS, writes(10.0, 500));
    }
    assert_eq!(records.own().load.len(), 1801);

    let rates = write_rates(&records, end_ms + 1000);
    assert_eq!(rates.len(), 180);
    assert!(rates.iter().all(|rate| (rate - 10.0).abs() < 0.01), "{rates:?}");
    assert_eq!(records.summary(end_ms + 1000, 0, 300_000, Scope::All).load.len(), 150);
}

#[test]
fn a_member_that_keeps_crashing_takes_bounded_memory() {
    let mut survivor = process(0, 2);
    for id in 1..=500 {
        let mut crashing = process(id, 1);
        crashing.record_event(1, event(Kind::Started, None, ""));
        survivor.receive(1000 * id as i64, crashing.report(1, 0));
    }

    assert_eq!(survivor.recordings.len(), MAX_EVENTS + 1);
    let events = summary(&survivor, 500_000).events;
    assert_eq!((events.len(), events[0].time_ms), (MAX_EVENTS, 201_000));
}

#[test]
fn slow_requests_replace_faster_and_old_ones_but_no_event() {
    let took = |took_us| SlowRequest { took_us, ..SlowRequest::default() };
    let mut records = process(1, 1);
    records.record_event(1, event(Kind::Elected, None, ""));
    records.record_slow_request(2, took(9000));
    records.record_slow_request(RETENTION_MS, took(5000));
    for _ in 0..2 * MAX_EVENTS {
        records.record_slow_request(RETENTION_MS + 1000, took(300));
    }

    let summary = summary(&records, RETENTION_MS + 2000);
    assert_eq!((summary.events.len(), summary.slow_requests.len()), (1, MAX_SLOW_REQUESTS));
    assert_eq!(summary.slow_requests.iter().map(|request| request.took_us).max(), Some(5000));
}

#[test]
fn what_several_members_see_is_one_event() {
    let alarm = |kind| event(kind, Some(NodeId(3)), "NOSPACE");
    let mut members = [process(1, 1), process(2, 2)];
    for (records, delay_ms) in members.iter_mut().zip([0, 500]) {
        records.record_event(1 + delay_ms, event(Kind::Started, None, "1.0"));
        records.record_event(2000 + delay_ms, alarm(Kind::AlarmRaised));
        records.record_event(4000 + delay_ms, alarm(Kind::AlarmCleared));
        records.record_event(6000 + delay_ms, alarm(Kind::AlarmRaised));
    }
    let [mut first, mut second] = members;
    first.record_event(8000, alarm(Kind::AlarmCleared));
    second.record_event(30_000, alarm(Kind::AlarmCleared));
    first.receive(30_000, second.report(30_000, 0));

    let events = summary(&first, 30_000).events;
    let events: Vec<_> =
        events.iter().map(|event| (event.kind(), event.reporters.clone())).collect();
    let expected = [
        (Kind::Started, vec![1]),
        (Kind::Started, vec![2]),
        (Kind::AlarmRaised, vec![1, 2]),
        (Kind::AlarmCleared, vec![1, 2]),
        (Kind::AlarmRaised, vec![1, 2]),
        (Kind::AlarmCleared, vec![1]),
        (Kind::AlarmCleared, vec![2]),
    ];
    assert_eq!(events, expected);
}

#[test]
fn an_election_names_the_previous_leader() {
    let timeline = Timeline::default();
    for (role, term, leader) in [
        (RoleName::Follower, 1, Some(NodeId(1))),
        (RoleName::Candidate, 2, None),
        (RoleName::Leader, 2, Some(NodeId(2))),
    ] {
        timeline.notice(&Notice::RoleChanged { role, term: Term(term), leader });
    }
    timeline.notice(&Notice::SteppedDown { reason: StepDownReason::QuorumLost, other: None });

    let events = timeline.summary(0, Scope::All).events;
    let events: Vec<_> =
        events.iter().map(|event| (event.kind(), event.subject, event.term)).collect();
    assert_eq!(events, [(Kind::Started, 0, 0), (Kind::Elected, 1, 2), (Kind::SteppedDown, 0, 0)]);
}

#[test]
fn absurd_times_in_a_report_cause_no_panic() {
    for age_ms in [i64::MIN, 0, i64::MAX] {
        let times = [i64::MIN, 0, i64::MAX];
        let own = wire::Recording {
            id: 2,
            age_ms,
            load: times.map(|time_ms| Load { time_ms, ..writes(1.0, 1) }).into(),
            events: times.map(|time_ms| Event { time_ms, ..Event::default() }).into(),
            ..wire::Recording::default()
        };

        let mut records = process(1, 1);
        let report = wire::TimelineReport { own: Some(own), relayed: Vec::new(), wants_all: true };
        records.receive(5000, report);
        assert_eq!(
            records.summary(5000, 1 << 40, RETENTION_MS, Scope::All).events.len(),
            times.len()
        );
    }
}
