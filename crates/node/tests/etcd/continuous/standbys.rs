//! Following a source, and cutting over to the standby.

use std::fs;
use std::path::Path;

use balsa_proto::etcdserverpb::RangeRequest;
use balsa_testkit::binaries::{balsa, kvctl};
use balsa_testkit::client::{Connection, http_get};
use balsa_testkit::process::auth::{Caller, USERS};
use balsa_testkit::process::cli::{self, Running};
use balsa_testkit::process::{
    CALL_TIMEOUT, Cluster, FAST_ELECTIONS, Load, POLL_INTERVAL, STEP_TIMEOUT,
};
use balsa_testkit::wait::{until, until_blocking};
use serde_json::Value;

use super::{Archive, assert_fails, keys_at, outcome, put, restore_members};
use crate::programs::{QUICK, etcd, servers};

/// A source with its recorder, and a standby that follows it.
struct Pair {
    recorder: Running,
    follower: Running,
    archive: Archive,
    source: Cluster,
    standby: Cluster,
    /// More flags for every `kvctl`.
    flags: &'static str,
}

impl Pair {
    async fn start(source: Cluster, flags: &'static str) -> Pair {
        let archive = Archive::beside(&source, "archive");
        let recorder = archive.record_for_standby(&source, flags);
        archive.wait_for(1);

        let timing: Vec<&str> =
            if source.size() == 1 { QUICK.into() } else { FAST_ELECTIONS.split(' ').collect() };
        let mut standby = Cluster::unstarted(source.size(), &timing, &[]);
        let file = standby.directory().join("snapshot.db");
        archive.run(&format!("backup download ARCHIVE {}", file.display())).expect("download");
        restore_members(&mut standby, &file, &["--standby"]);

        standby.spawn().expect("start the standby");
        for node in 0..standby.size() {
            standby.wait_for_log(node, &["name and client URLs are published"]).await;
        }
        let line = format!("standby follow ARCHIVE {flags}");
        let follower = archive.start(&standby.endpoints().join(","), &line);
        Pair { recorder, follower, archive, source, standby, flags }
    }

    /// Starts `kvctl standby`. `SOURCE` in the line stands for the flag with the source's endpoints.
    fn command(&self, line: &str, more: &[&str]) -> Running {
        let source = format!("--source-endpoints={}", self.source.endpoints().join(","));
        let line = format!("standby {line} {}", self.flags).replace("SOURCE", &source);
        let words: Vec<&str> = line.split_whitespace().chain(more.iter().copied()).collect();
        Running::start_with(&kvctl(), &self.standby.endpoints().join(","), &words)
    }

    fn run(&self, line: &str) -> Result<String, String> {
        outcome(self.command(line, &[]))
    }

    fn wait_for_status(&self, field: &str, condition: impl Fn(&Value) -> bool) {
        until_blocking(&format!("the standby's {field}"), || {
            let status: Value = serde_json::from_str(&self.run("status -w json")?).expect("parse");
            if condition(&status[field]) { Ok(()) } else { Err(status.to_string()) }
        });
    }

    fn verify(&self) {
        until_blocking("equal hashes", || self.run("verify SOURCE"));
    }

    fn restart_follower(&mut self) {
        let line = format!("standby follow ARCHIVE {}", self.flags);
        self.follower = self.archive.start(&self.standby.endpoints().join(","), &line);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_sends_clients_away_and_compares_hashes_at_compactions() {
    for program in servers() {
        let pair = Pair::start(Cluster::start_on(&program, 1, &QUICK).await, "").await;
        let endpoint = pair.standby.endpoints().remove(0);

        let client = Caller::at(&pair.standby, 0).await;
        client.run("Status {}").await;
        client.is_rejected("Range {key: a}\nPut {key: a}\nMemberList {}", "for learner").await;
        client.is_rejected("Watch {create_request: {key: a}}", "Unavailable").await;
        for (path, is_healthy) in [("/livez", true), ("/readyz", false), ("/health", false)] {
            let page = http_get(&endpoint, path, STEP_TIMEOUT).await;
            assert_eq!(page.is_ok(), is_healthy, "{path}: {page:?}");
        }
        cli::run(&endpoint, "member list");
        assert_fails(outcome(Running::start(&kvctl(), &endpoint, "role add a")), "is a standby");

        until("a verified revision", async || {
            put(&pair.source, "deleted", "").await;
            cli::run(&pair.source.endpoints()[0], "del deleted");
            let revision = put(&pair.source, "key", "value").await;
            pair.archive.wait_for(revision);
            pair.source.connection(0).compact(revision - 1, STEP_TIMEOUT).await.expect("compact");
            pair.standby.metric(0, "balsa_standby_verified_revision").await > 0.0
        })
        .await;
        assert!(pair.standby.metric(0, "balsa_standby_lag_seconds").await.is_finite());

        // Users come only from snapshots.
        cli::run(&pair.source.endpoints()[0], "role add app");
        assert_fails(pair.run("cutover SOURCE --dry-run"), "was restored: the role app.");
        let revision = put(&pair.source, "key", "still replayed").await;
        pair.wait_for_status("revision", |found| *found == revision);
    }
}

/// Each restore leaves a row without a key in etcd's database, and etcd hashes the last one.
#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_was_restored_with_a_bump_has_the_hash_of_its_standby() {
    for program in servers() {
        let mut source = Cluster::start_on(&program, 1, &QUICK).await;
        let file = source.directory().join("bumped.db");
        for key in ["first", "second"] {
            put(&source, key, "").await;
            cli::run(&source.endpoints()[0], &format!("snapshot save {}", file.display()));
            source.kill_node(0);
            fs::remove_dir_all(source.directory().join("n1")).expect("remove the data");
            restore_members(&mut source, &file, &["--bump-revision=1000", "--mark-compacted"]);
            source.start_all().await;
        }

        let pair = Pair::start(source, "").await;
        pair.verify();
        put(&pair.source, "first", "again").await;
        let revision = put(&pair.source, "third", "").await;
        pair.archive.wait_for(revision);
        pair.source.connection(0).compact(revision, STEP_TIMEOUT).await.expect("compact");
        pair.verify();
    }
}

/// Only the hash shows a changed value.
#[tokio::test(flavor = "multi_thread")]
async fn a_planted_divergence_stops_the_standby() {
    let source = Cluster::start_on(&etcd(), 1, &QUICK).await;
    // The others keep this key out of the fingerprint, by which the source would have another history.
    for number in 0..20 {
        put(&source, &number.to_string(), "").await;
        if number == 10 {
            put(&source, "key", "the value of the source").await;
        }
    }
    let mut pair = Pair::start(source, "").await;
    pair.verify();

    // A bit flips in the source's database.
    pair.recorder.stop(cli::Signal::TERM);
    pair.source.process(0).stop(STEP_TIMEOUT).expect("stop etcd");
    let path = pair.source.directory().join("n1/member/snap/db");
    let mut database = fs::read(&path).expect("read the database");
    while let Some(at) = database.windows(9).position(|bytes| bytes == b"the value") {
        database[at] ^= 1;
    }
    fs::write(&path, database).expect("write the database");
    pair.source.start_all().await;

    until_blocking("different hashes", || {
        pair.run("verify SOURCE").is_err_and(|why| why.contains("the hash of"))
    });
    assert!(!pair.follower.wait().success());
    assert_eq!(pair.standby.metric(0, "balsa_standby_diverged").await, 1.0);
    pair.restart_follower();
    assert!(!pair.follower.wait().success());
    assert_fails(pair.run("cutover SOURCE --stop-source=true"), "has diverged");
    pair.source.kill_node(0);
    assert_fails(pair.run("promote --force SOURCE"), "has diverged");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_standby_of_a_lost_source_is_promoted_by_force() {
    let mut pair = Pair::start(Cluster::start(1, &QUICK).await, "").await;
    let revision = put(&pair.source, "key", "").await;
    pair.wait_for_status("revision", |found| *found == revision);
    pair.wait_for_status("lag_ms", Value::is_u64);

    assert_fails(pair.run("promote --force SOURCE"), "still listens");
    let mistyped = "promote --force --source-endpoints=127.0.0.1:1 --timeout=1h";
    assert_fails(pair.run(mistyped), "has heard from the source");

    pair.source.kill_node(0);
    until_blocking("the promotion", || pair.run("promote --force SOURCE --timeout=100ms"));
    assert_eq!(put(&pair.standby, "key", "").await, revision + 1_000_000_001);
    assert_fails(pair.run("cutover SOURCE --stop-source=true"), "promoted already");
}

#[tokio::test(flavor = "multi_thread")]
async fn mistakes_end_in_errors_and_leave_the_source_serving() {
    let mut pair = Pair::start(Cluster::start(1, &QUICK).await, "").await;
    pair.wait_for_status("lag_ms", Value::is_u64);
    assert_fails(pair.run("cutover SOURCE --dry-run"), "kvctl standby verify");
    pair.verify();
    pair.run("cutover SOURCE --dry-run").expect("a cutover is possible");

    // Another cluster, and its archive.
    let other = Cluster::start(1, &QUICK).await;
    put(&other, "other", "").await;
    let wrong = format!("--source-endpoints={}", other.endpoints()[0]);
    assert_fails(pair.run(&format!("cutover {wrong} --stop-source=true")), "follows the cluster");
    let foreign = Archive::beside(&other, "archive");
    let _recorder = foreign.record(&other, "");
    foreign.wait_for(2);
    assert_fails(pair.run(&format!("follow {}", foreign.location)), "another archive");
    let follow = pair.archive.start(&other.endpoints()[0], "standby follow ARCHIVE");
    assert_fails(outcome(follow), "not a standby");

    // The command does not stop the source.
    let cutover = pair.run("cutover SOURCE --stop-source=false");
    assert_fails(cutover, "The cutover is unfinished");
    assert_fails(pair.run("cutover SOURCE --stop-source=true --timeout=1s"), "still listens");
    let source = Caller::at(&pair.source, 0).await;
    source.is_rejected("Put {key: a}", "corrupt cluster").await;
    assert_eq!(source.call("Members {}").await.expect("list members")["isFenced"], true);
    pair.run("abort SOURCE").expect("abort");
    put(&pair.source, "key", "after the abort").await;

    // Nothing is replayed any more.
    pair.follower.stop(cli::Signal::TERM);
    put(&pair.source, "key", "not replayed").await;
    assert_fails(pair.run("cutover SOURCE --stop-source=true --timeout=200ms"), "has not reached");
    put(&pair.source, "key", "still serving").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cutover_keeps_users_leases_and_a_large_deletion() {
    let source = Cluster::start(1, &[QUICK[0], QUICK[1], "--bcrypt-cost=4"]).await;
    let key = |number| format!("big/{number}/{}", "x".repeat(100_000));
    for number in 0..40 {
        put(&source, &key(number), "").await;
    }
    Caller::at(&source, 0).await.run(USERS).await;

    let mut pair = Pair::start(source, "--user=root:pw").await;
    let root = Caller::at(&pair.source, 0).await.login("root").await;
    root.run("DeleteRange {key: big/, range_end: big0}\nPut {key: app/a, value: moved}").await;
    pair.verify();

    // Only the cutover itself can tell the standby about this lease.
    pair.recorder.stop(cli::Signal::TERM);
    root.run("LeaseGrant {ID: 7, TTL: 700}").await;

    let stop = format!("kill -9 {}", pair.source.pids()[0]);
    outcome(pair.command("cutover SOURCE", &["--stop-source", &stop])).expect("cut over");
    assert!(pair.follower.wait().success());

    let anonymous = Caller::at(&pair.standby, 0).await;
    anonymous.is_rejected("Range {key: app/a}", "user name is empty").await;
    let ann = anonymous.login("ann").await;
    assert_eq!(ann.call("Range {key: app/a}").await.expect("range")["count"], "1");
    assert_eq!(ann.call("LeaseKeepAlive {ID: 7}").await.expect("renew")["TTL"], "700");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fence_survives_restarts_and_a_snapshot_has_all_writes() {
    for program in servers() {
        let mut source = Cluster::start_on(&program, 1, &QUICK).await;
        let endpoint = source.endpoints().remove(0);
        let load = Load::start("load", &source.endpoints(), 4).paced();
        load.wait_for_writes(50).await;

        let fenced = cli::run(&endpoint, "fence");
        let file = source.directory().join("snapshot.db");
        cli::run(&endpoint, &format!("snapshot save {}", file.display()));
        source.kill_node(0);
        source.start_all().await;
        assert_eq!(fenced, format!("Fenced at revision {}\n", source.revision(0).await));

        let record = load.stop().await;
        let mut moved = Cluster::unstarted(1, &QUICK, &[]);
        restore_members(&mut moved, &file, &[]);
        moved.start_all().await;
        moved.verify(&record).await;
        assert!(keys_at(&moved, 0).await == keys_at(&source, 0).await);

        assert_eq!(cli::run(&endpoint, "unfence"), "Unfenced\n");
        put(&source, "key", "").await;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Cutover,
    Recorder,
    Follower,
    SourceLeader,
    StandbyLeader,
}

const VICTIMS: [Victim; 5] = [
    Victim::Cutover,
    Victim::Recorder,
    Victim::Follower,
    Victim::SourceLeader,
    Victim::StandbyLeader,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Started,
    Fenced,
    Prepared,
    OneMemberStopped,
    AllMembersStopped,
    Promoting,
}

#[tokio::test(flavor = "multi_thread")]
async fn all_processes_are_killed_at_each_step_of_a_cutover() {
    kill_at_each_step(&balsa(), &VICTIMS).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 3 minutes; run by `make test-long`"]
async fn each_process_is_killed_at_each_step_of_a_cutover() {
    for program in servers() {
        for victim in VICTIMS {
            kill_at_each_step(&program, &[victim]).await;
        }
    }
}

/// Clients of both clusters write throughout. The stop command only waits, while the test stops the
/// source's members one after the other.
async fn kill_at_each_step(program: &Path, victims: &[Victim]) {
    let timing: Vec<&str> = FAST_ELECTIONS.split(' ').collect();
    let mut pair = Pair::start(Cluster::start_on(program, 3, &timing).await, "").await;
    let endpoints = [pair.source.endpoints(), pair.standby.endpoints()].concat();
    let load = Load::start("load", &endpoints, 3).paced();
    load.wait_for_writes(50).await;
    pair.verify();

    let observer = tokio::spawn(assert_never_both_serve(endpoints));
    let hold = pair.source.directory().join("hold");
    fs::write(&hold, "").expect("create file");
    let stop = format!("echo stopping; while [ -e {} ]; do sleep 0.02; done", hold.display());
    let start = |pair: &Pair| pair.command("cutover SOURCE", &["--stop-source", &stop]);

    let mut cutover = start(&pair);
    for step in [
        Step::Started,
        Step::Fenced,
        Step::Prepared,
        Step::OneMemberStopped,
        Step::AllMembersStopped,
        Step::Promoting,
    ] {
        println!("{program:?}: killing {victims:?} at {step:?}");
        if step == Step::Promoting {
            fs::remove_file(&hold).expect("remove file");
        }
        until_blocking(&format!("the step {step:?}"), || {
            let has_arrived = match step {
                Step::Started => true,
                Step::Fenced => cutover.errors().contains("fenced the source"),
                Step::Promoting => cutover.errors().contains("the source is stopped"),
                _ => cutover.output().contains("stopping"),
            };
            let log = cutover.errors();
            if !has_arrived && cutover.has_exited() {
                cutover = start(&pair);
            }
            if has_arrived { Ok(()) } else { Err(log) }
        });

        match step {
            Step::OneMemberStopped => pair.source.kill_node(0),
            Step::AllMembersStopped => pair.source.kill().expect("kill the source"),
            _ => {}
        }
        for victim in victims {
            match victim {
                Victim::Cutover => cutover.kill(),
                Victim::Recorder => {
                    pair.recorder.kill();
                    pair.recorder = pair.archive.record_for_standby(&pair.source, "");
                }
                Victim::Follower => pair.restart_follower(),
                Victim::SourceLeader if step > Step::Prepared => {}
                Victim::SourceLeader => restart_leader(&mut pair.source).await,
                Victim::StandbyLeader => restart_leader(&mut pair.standby).await,
            }
        }
        if victims.contains(&Victim::Cutover) {
            cutover = start(&pair);
        }
    }

    cutover.wait();
    until_blocking("the promotion", || {
        outcome(start(&pair)).is_err_and(|why| why.contains("promoted already"))
    });
    observer.await.expect("the clusters never both served");
    load.wait_for_more_writes(50).await;
    let record = load.stop().await;
    pair.standby.verify(&record).await;
}

async fn restart_leader(cluster: &mut Cluster) {
    let leader = cluster.wait_leader().await;
    cluster.kill_node(leader);
    cluster.process(leader).start().expect("start the member");
}

/// Waits until a member of the standby, the last three endpoints, serves a read. No member of the
/// source may serve one after that.
async fn assert_never_both_serve(endpoints: Vec<String>) {
    let serves = async |endpoint: &String| {
        let request = RangeRequest { key: "key".into(), serializable: true, ..Default::default() };
        Connection::new(endpoint).range(request, CALL_TIMEOUT).await.is_ok()
    };

    let (source, standby) = endpoints.split_at(3);
    for endpoint in standby.iter().cycle() {
        if serves(endpoint).await {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    for endpoint in source {
        assert!(!serves(endpoint).await, "{endpoint} still serves");
    }
}
