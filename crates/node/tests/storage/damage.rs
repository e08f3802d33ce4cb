//! Damaged files: they are found, do not spread, and are repaired or left alone
//! (docs/operations/disk-failures.md).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use balsa_node::config::DataDir;
use balsa_proto::etcdserverpb::{PutRequest, RangeRequest};
use balsa_raft_core::Random;
use balsa_testkit::binaries::{balsa, library};
use balsa_testkit::client::http_get;
use balsa_testkit::process::joining::{use_join, wait_for_voters};
use balsa_testkit::process::snapshots::random_value;
use balsa_testkit::process::{CALL_TIMEOUT, Cluster, FAST_ELECTIONS, Load, STEP_TIMEOUT, cli};
use balsa_testkit::wait::until;
use bytes::Bytes;
use tonic::Status;

use crate::clusters;

/// For damage that only the scrub finds. The simulation of whole nodes covers the default rate.
const FAST_SCRUB: &str = "--scrub-bytes-per-second=200000000";
const DAMAGED: &str = r#"balsa_member_degraded{cause="damage"}"#;
const LAST_REPAIR: &str = "balsa_last_repair_timestamp_seconds";
const LEADER_CHANGES: &str = "etcd_server_leader_changes_seen_total";
const CLEAN_SCRUB: [&str; 2] = ["scrub finished", r#""is_damaged":false"#];
const REPAIRED: &[&str] = &["the repair is complete"];
/// What `bad_sectors.c` cannot read.
const BAD_SECTOR: &[u8] = b"!BADSECT";

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_bad_sector_is_repaired_in_place_but_not_twice_in_a_day() {
    let mut cluster = listed(&[FAST_ELECTIONS]).await;
    store_victim(&cluster).await;
    let leader = cluster.wait_leader().await;
    let id = cluster.id(leader).await;
    let state = member(&cluster, leader).join("state");
    overwrite(&state, &victim()[1000..1032], BAD_SECTOR);

    let error = get_victim(&cluster, leader).await.expect_err("the value is damaged");
    assert!(error.message().contains("the disk cannot read it"), "{error}");
    cluster.wait_for_log(leader, REPAIRED).await;
    until("the metric", async || cluster.metric(leader, LAST_REPAIR).await > 0.0).await;
    assert_eq!(until("a get", async || get_victim(&cluster, leader).await).await, victim());
    assert_eq!(cluster.id(leader).await, id);

    // kubeadm sets this flag, with which the start meets the damage.
    cluster.kill_node(leader);
    flip_victim(&cluster, leader);
    cluster.add_flags(leader, "--feature-gates=InitialCorruptCheck=true");
    cluster.start_node(leader).await;
    cluster.wait_for_log(leader, &["cannot repair itself", "delete member/repaired"]).await;
    cluster.wait_for_metric(leader, DAMAGED, 1.0).await;
    let next = cluster.wait_other_leader(leader).await;
    let status = cli::run(&cluster.endpoints()[next], "status");
    assert!(status.contains("  damaged"), "{status}");
    until("a failed probe", async || !passes(&cluster, leader, "/readyz").await).await;
    assert!(passes(&cluster, leader, "/livez").await);

    // Now the cluster needs this member.
    cluster.kill_node(next);
    until("a passed probe", async || passes(&cluster, leader, "/readyz").await).await;
    fs::remove_file(member(&cluster, leader).join("repaired")).expect("follow the remedy");
    cluster.wait_for_log_lines(leader, REPAIRED, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compaction_that_meets_a_bad_sector_sends_clients_away_until_the_repair() {
    let mut cluster = listed(&[FAST_ELECTIONS]).await;
    put(&cluster, 0, "small", victim().slice(..100)).await;

    // A defragmentation rewrites a small table only if it has a deleted key.
    let endpoint = cluster.endpoints().swap_remove(2);
    let delete_a_key = || {
        cli::run(&endpoint, "put temporary x");
        cli::run(&endpoint, "del temporary");
    };
    delete_a_key();
    store_victim(&cluster).await;
    delete_a_key();

    let data_dir = DataDir::from(cluster.directory().join("n3"));
    data_dir.write_metadata("repaired", &u32::MAX).expect("postpone the repair");
    overwrite_in(tables_of_latest(&cluster, 2), &victim()[50..80], BAD_SECTOR);

    let _ = cluster.connection(2).defragment(STEP_TIMEOUT).await;
    let local = RangeRequest { key: "none".into(), serializable: true, ..RangeRequest::default() };
    until("the member to leave the service", async || {
        put(&cluster, 0, "other", Bytes::new()).await;
        cluster.connection(2).range(local.clone(), CALL_TIMEOUT).await.is_err()
    })
    .await;
    assert!(passes(&cluster, 2, "/livez").await);

    // It still acknowledges entries.
    cluster.kill_node(1);
    put(&cluster, 0, "other", Bytes::new()).await;
    fs::remove_file(data_dir.metadata_path("repaired")).expect("allow the repair");
    assert_eq!(until("a get", async || get_victim(&cluster, 2).await).await, victim());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_sector_in_the_log_is_purged_or_else_skipped_by_an_export() {
    let mut cluster = listed(&[FAST_ELECTIONS, FAST_SCRUB]).await;
    put(&cluster, 0, "victim", victim()).await;
    for node in [1, 2] {
        until("the value", async || get_victim(&cluster, node).await).await;
    }
    cluster.process(1).stop(STEP_TIMEOUT).expect("stop the node");
    for node in [1, 2] {
        overwrite(&member(&cluster, node).join("log"), &victim()[1000..1032], BAD_SECTOR);
    }

    cluster.wait_for_log(2, REPAIRED).await;
    put(&cluster, 2, "other", Bytes::new()).await;
    cluster.kill_node(2);
    cluster.start_node(2).await;
    assert_eq!(until("a get", async || get_victim(&cluster, 2).await).await, victim());

    let report = run(&cluster, "export db --data-dir n2");
    assert!(cluster.directory().join("db").exists(), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_survive_the_deletion_of_the_log_files_on_all_members() {
    for store in ["--log-store=segments", "--log-store=rocksdb"] {
        let mut cluster = listed(&[store]).await;
        put(&cluster, 0, "before", Bytes::new()).await;
        for node in 0..3 {
            let is_log =
                |path: &PathBuf| path.extension().is_some_and(|end| end == "seg" || end == "log");
            for path in files_below(&member(&cluster, node).join("log")).into_iter().filter(is_log)
            {
                fs::remove_file(path).expect("delete a file of the log");
            }
        }

        put(&cluster, 0, "victim", victim()).await;
        for node in 0..3 {
            cluster.wait_for_log(node, &["is written again"]).await;
        }
        (0..3).for_each(|node| cluster.kill_node(node));
        cluster.start_all().await;
        assert_eq!(until("a get", async || get_victim(&cluster, 0).await).await, victim());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_member_is_intact_again_soon_after_a_wrong_read() {
    let mut cluster = clusters::start(1, &[]).await;
    store_victim(&cluster).await;
    flip_victim(&cluster, 0);
    get_victim(&cluster, 0).await.expect_err("the value is damaged");
    cluster.wait_for_metric(0, DAMAGED, 1.0).await;

    let mut flipped = victim()[1000..1032].to_vec();
    flipped[0] ^= 1;
    flip(&member(&cluster, 0).join("state"), &flipped);
    cluster.wait_for_metric(0, DAMAGED, 0.0).await;
    assert_eq!(get_victim(&cluster, 0).await.expect("get"), victim());
}

#[tokio::test(flavor = "multi_thread")]
async fn members_survive_a_cleanup_of_logs_and_serve_a_backup_without_their_files() {
    let mut cluster = joined(&[FAST_ELECTIONS]).await;
    store_victim(&cluster).await;
    for node in 0..3 {
        let is_log =
            |path: &PathBuf| path.extension().is_some_and(|end| end == "log" || end == "wal");
        files_below(&member(&cluster, node))
            .into_iter()
            .filter(is_log)
            .for_each(|path| drop(fs::remove_file(path)));
    }
    store_victim(&cluster).await;
    cluster.kill_node(0);
    cluster.start_node(0).await;
    assert!((0..3).all(|node| !cluster.log(node).contains("this member is damaged")));

    for node in 0..3 {
        fs::remove_dir_all(member(&cluster, node).join("log")).expect("delete the log");
    }
    for node in 0..3 {
        cluster.wait_for_log(node, &["take a backup now"]).await;
    }
    let backup = cluster.directory().join("backup.db");
    cli::run(&cluster.endpoints()[1], &format!("snapshot save {}", backup.display()));
    assert!(backup.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_without_the_log_leaves_the_data_for_an_export() {
    let mut cluster = clusters::start(1, &[]).await;
    store_victim(&cluster).await;
    cluster.kill_node(0);
    fs::remove_dir_all(member(&cluster, 0).join("log")).expect("delete the log");

    let urls = "--listen-client-urls http://127.0.0.1:0 --advertise-client-urls http://127.0.0.1:1";
    let failure = run(&cluster, &format!("--data-dir n1 {urls}"));
    assert!(failure.contains("the log or its identity is missing"), "{failure}");
    let report = run(&cluster, "export db --data-dir n1");
    assert!(cluster.directory().join("db").exists(), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_of_a_copy_does_not_read_the_log_of_the_original() {
    let mut cluster = clusters::unstarted(1, &[]);
    cluster.add_flags(0, "--wal-dir=@/wal");
    cluster.start_all().await;
    cluster.kill_node(0);
    let copied =
        Command::new("cp").args(["-a", "n1", "copy"]).current_dir(cluster.directory()).status();
    assert!(copied.expect("run cp").success());

    let report = run(&cluster, "export db --data-dir copy");
    assert!(report.contains("links to the log of the original"), "{report}");

    // A directory that was moved has no original.
    fs::rename(member(&cluster, 0), cluster.directory().join("n1/member.old"))
        .expect("move it aside");
    let report = run(&cluster, "export db --data-dir copy");
    assert!(cluster.directory().join("db").exists(), "{report}");
    cluster.add_flags(0, "--restore-from=@/db");
    cluster.start_node(0).await;

    fs::create_dir(cluster.directory().join("etcd")).expect("create a directory");
    fs::write(cluster.directory().join("etcd/0.wal"), "").expect("create etcd's log");
    assert!(run(&cluster, "--data-dir unmounted --wal-dir etcd").contains("holds etcd's log"));
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_from_before_a_snapshot_does_not_travel_in_it() {
    let mut cluster = joined(&[FAST_ELECTIONS]).await;
    put(&cluster, 0, "victim", victim()).await;
    // The stop writes a table that no snapshot has yet.
    cluster.process(0).stop(STEP_TIMEOUT).expect("stop the node");
    flip_victim(&cluster, 0);
    cluster.add_flags(0, "--snapshot-count=20");
    cluster.process(0).start().expect("start the node");

    let load = Load::start("travel", &cluster.endpoints()[1..], 2);
    cluster.wait_for_log(0, &["this member is damaged", "the state's file"]).await;
    let record = load.stop().await;
    cluster.wait_for_log(0, REPAIRED).await;
    cluster.verify(&record).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_wal_directory_is_replaced_but_not_twice_in_a_day() {
    let mut cluster = joined(&[FAST_ELECTIONS]).await;
    cluster.kill_node(2);
    cluster.add_flags(2, "--wal-dir=@/wal");
    cluster.start_node(2).await;
    store_victim(&cluster).await;
    fs::remove_file(member(&cluster, 2).join("record")).expect("delete a file");
    cluster.wait_for_log(2, REPAIRED).await;
    until("the metric", async || cluster.metric(2, LAST_REPAIR).await > 0.0).await;
    assert_eq!(get_victim(&cluster, 2).await.expect("get"), victim());
    assert!(member(&cluster, 2).join("log").is_symlink());
    assert_eq!(fs::read_dir(cluster.directory().join("wal")).expect("list").count(), 1);

    fs::remove_file(member(&cluster, 2).join("record")).expect("delete a file");
    cluster.wait_for_log(2, &["cannot repair itself", "delete member/repaired"]).await;
    fs::remove_file(member(&cluster, 2).join("repaired")).expect("follow the remedy");
    cluster.wait_for_log_lines(2, REPAIRED, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_keeps_the_name_under_which_the_program_was_started() {
    let mut cluster = joined(&[FAST_ELECTIONS]).await;
    cluster.kill_node(2);
    let link = cluster.directory().join("etcd");
    std::os::unix::fs::symlink(balsa(), &link).expect("link the program");
    cluster.process(2).spec_mut().program = link;
    cluster.start_node(2).await;
    let pid = cluster.process(2).pid().expect("the node is running");
    let command_line = || fs::read_to_string(format!("/proc/{pid}/cmdline")).expect("read");
    let before = command_line();

    fs::remove_file(member(&cluster, 2).join("record")).expect("delete a file");
    cluster.wait_for_log(2, REPAIRED).await;
    assert_eq!(command_line(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_members_that_cannot_open_their_states_are_repaired_from_the_third() {
    let mut cluster = listed(&[FAST_ELECTIONS]).await;
    cluster.write_large_values(0, 6).await;
    store_victim(&cluster).await;
    let members = wait_for_voters(&mut cluster, 3).await;
    (0..3).for_each(|node| cluster.kill_node(node));

    let tables = |cluster: &Cluster, node| {
        let files = files_below(&member(cluster, node)).into_iter();
        Vec::from_iter(files.filter(|path| path.extension().is_some_and(|end| end == "sst")))
    };
    let before = tables(&cluster, 1);
    for node in [1, 2] {
        for table in tables(&cluster, node) {
            fs::write(table, "").expect("truncate a table of the state or its snapshot");
        }
        cluster.process(node).start().expect("start the node");
        cluster.wait_for_log(node, &["no leader with intact data"]).await;
    }
    assert_eq!(tables(&cluster, 1), before, "nothing is deleted without an intact copy");

    cluster.start_node(0).await;
    for node in [1, 2] {
        cluster.wait_for_log(node, REPAIRED).await;
        assert_eq!(until("a get", async || get_victim(&cluster, node).await).await, victim());
    }
    assert_eq!(wait_for_voters(&mut cluster, 3).await, members);
    until("the deletion of the old files", async || before.iter().all(|table| !table.exists()))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_member_serves_what_it_can_and_exports_the_rest() {
    let mut cluster = clusters::unstarted(1, &["--snapshot-count=100"]);
    use_join(&mut cluster, 1);
    cluster.start_all().await;
    let endpoint = cluster.endpoints().swap_remove(0);
    cli::run(&endpoint, "user add alice --no-password");
    put(&cluster, 0, "victim", "an old value".into()).await;
    let mut random = Random::new(1);
    let mut expected = BTreeMap::new();
    for number in 0..200 {
        let key = format!("key/{number:03}");
        expected.insert(key.clone(), random_value(&mut random, 200));
        put(&cluster, 0, &key, expected[&key].clone()).await;
    }
    store_victim(&cluster).await;

    // One block with a large value, and one with several keys.
    flip_victim(&cluster, 0);
    let wanted = &expected["key/100"][50..80];
    overwrite_in(tables_of_latest(&cluster, 0), wanted, &[wanted[0] ^ 1]);
    get_victim(&cluster, 0).await.expect_err("the value is damaged");
    cluster.wait_for_log(0, &["cannot repair itself"]).await;
    // Whether a compaction can go around the damage depends on the levels of the files.
    if let Err(status) = cluster.connection(0).defragment(STEP_TIMEOUT).await {
        assert!(status.message().contains("would read a damaged file"), "{status}");
    }
    put(&cluster, 0, "later", "x".into()).await;
    expected.extend([("victim".into(), victim()), ("later".into(), "x".into())]);
    assert!(passes(&cluster, 0, "/readyz").await);
    cluster.kill_node(0);

    // A larger store would have purged these entries.
    flip(&member(&cluster, 0).join("log"), b"an old value");
    let export = "export db --data-dir n1";
    assert!(run(&cluster, export).contains("--skip-damaged"));
    let report = run(&cluster, &format!("{export} --skip-damaged"));
    assert!(report.contains("\"victim\"") && report.contains("\"key/100\""), "{report}");
    expected.retain(|key, _| !report.contains(&format!("\"{key}\"")));
    assert!(expected.len() > 170 && !report.contains("unknown keys"), "{report}");

    fs::rename(member(&cluster, 0), cluster.directory().join("old")).expect("move it aside");
    cluster.add_flags(0, "--restore-from=@/db");
    cluster.start_node(0).await;
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let found = cluster.connection(0).range(all, STEP_TIMEOUT).await.expect("list").kvs;
    let found = found.into_iter().map(|kv| (kv.key.escape_ascii().to_string(), kv.value));
    assert!(found.eq(expected), "{report}");
    assert_eq!(cli::run(&endpoint, "user list"), "alice\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn any_damaged_file_is_survived() {
    for (seed, setup) in [(1, Setup::Join), (13, Setup::Static)] {
        trial(seed, setup).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 40 minutes; run by `make test-long`"]
async fn any_damaged_file_is_survived_long() {
    let seeds = std::env::var("DAMAGE_SEEDS").unwrap_or("1-100".to_owned());
    let (first, last) = seeds.split_once('-').expect("DAMAGE_SEEDS is FIRST-LAST");
    for seed in first.parse().expect("a seed")..=last.parse().expect("a seed") {
        for setup in [Setup::Join, Setup::Static, Setup::BadSectors] {
            let leader_changes = trial(seed, setup).await;
            assert!(leader_changes <= 1.0, "seed {seed}: {leader_changes} changes of the leader");
        }
    }
}

/// How a trial runs its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setup {
    Join,
    /// With etcd's flags and a quota.
    Static,
    /// With a quota and either kind of flags. The damage is an unreadable sector.
    BadSectors,
}

/// Damages one file of one member under load. Returns how many new leaders another member has seen.
async fn trial(seed: u64, setup: Setup) -> f64 {
    println!("to repeat this trial, set DAMAGE_SEEDS={seed}-{seed} and run the long test");
    let mut random = Random::new(seed);
    let joins = setup == Setup::Join || (setup == Setup::BadSectors && random.percent(50));
    let flags: &[_] = if setup == Setup::Join {
        &[FAST_SCRUB]
    } else {
        &[FAST_SCRUB, "--quota-backend-bytes=33554432"]
    };
    let mut cluster = if joins { joined(flags).await } else { listed(flags).await };
    let leader = cluster.wait_leader().await;
    let node = if random.percent(50) { leader } else { cluster.others(leader)[0] };
    let others = cluster.others(node);
    let endpoints: Vec<_> =
        others.iter().map(|other| cluster.endpoints()[*other].clone()).collect();

    // The log is purged, so a repair needs a snapshot.
    cluster.write_large_values(leader, 6).await;
    let load = Load::start("trial", &endpoints, 4).paced();
    load.wait_for_writes(50).await;
    store_victim(&cluster).await;
    load.wait_for_more_writes(20).await;

    let id = cluster.id(node).await;
    let leaders = cluster.metric(others[0], LEADER_CHANGES).await;
    let failed_before = load.failed();
    let state = *random.pick(&["running", "running", "stopped", "killed"]).expect("a state");
    match state {
        "stopped" => drop(cluster.process(node).stop(STEP_TIMEOUT).expect("stop the node")),
        "killed" => cluster.kill_node(node),
        _ => {}
    }
    let (harm, kind) =
        until("a file", async || harm_a_file(&member(&cluster, node), seed, setup, &mut random))
            .await;
    println!(
        "seed {seed}, {setup:?}: {harm} {kind} of a {state} {}",
        if node == leader { "leader" } else { "follower" }
    );

    let mut is_intact = wait_until_intact(&mut cluster, node, joins).await;
    // Some bytes matter only to a start.
    if is_intact && state == "running" && !cluster.log(node).contains(REPAIRED[0]) {
        cluster.kill_node(node);
        is_intact = wait_until_intact(&mut cluster, node, joins).await;
    }

    let leader_changes = cluster.metric(others[0], LEADER_CHANGES).await - leaders;
    let failed = load.failed() - failed_before;
    assert!(failed as f64 <= 4.0 * leader_changes, "{:?}", load.failures());
    let has_same_id = is_intact && cluster.id(node).await == id;
    assert!(has_same_id || kind.starts_with("log/") || kind == "record", "no repair in place");
    let outcome = match (is_intact, has_same_id) {
        (false, _) => "the operator is told to replace it",
        (true, false) => "replaced",
        (true, true) if cluster.log(node).contains(REPAIRED[0]) => "repaired in place",
        (true, true) => "harmless",
    };
    if !is_intact {
        cluster.kill_node(node);
    }
    println!(
        "seed {seed}, {setup:?}: {outcome}; {leader_changes} new leaders, {failed} failed writes"
    );

    cluster.verify(&load.stop().await).await;
    assert!(others.iter().all(|other| !cluster.log(*other).contains("this member is damaged")));
    leader_changes
}

/// Starts a node if necessary, and reads from it until it is a voter that has passed a whole scrub.
/// Returns false if it cannot join by itself, and asks the operator for a replacement.
async fn wait_until_intact(cluster: &mut Cluster, node: usize, joins: bool) -> bool {
    let scrubs = |cluster: &Cluster| {
        let is_clean = |line: &&str| CLEAN_SCRUB.iter().all(|word| line.contains(word));
        cluster.log(node).lines().filter(is_clean).count()
    };
    // The log is written asynchronously, and one scrub may have begun already.
    let wanted = scrubs(cluster) + 3;
    if !cluster.process(node).is_started() {
        cluster.process(node).start().expect("start the node");
    }

    let is_intact = until("an intact member", async || {
        let log = cluster.log(node);
        if !joins
            && ["the node is exiting", "the node failed to start", "it must be replaced: remove"]
                .iter()
                .any(|text| log.contains(text))
        {
            return Some(false);
        }
        assert!(get_victim(cluster, node).await.ok()? == victim(), "a client has got wrong data");
        let entries = fs::read_dir(member(cluster, node).join("..")).map_or(0, Iterator::count);
        (scrubs(cluster) >= wanted && entries == 1).then_some(true)
    })
    .await;
    if is_intact {
        wait_for_voters(cluster, 3).await;
    }
    is_intact
}

/// Damages or deletes a file, and returns how and which kind.
/// Consecutive seeds take each kind of file in turn.
fn harm_a_file(
    member: &Path,
    seed: u64,
    setup: Setup,
    random: &mut Random,
) -> io::Result<(&'static str, String)> {
    let mut kinds = BTreeMap::<String, Vec<PathBuf>>::new();
    for path in files_below(member) {
        let name = path.strip_prefix(member).expect("a file of the member").to_string_lossy();
        let is_number = |word: &str| word.contains(|letter: char| letter.is_ascii_digit());
        let words = name.split_inclusive(['/', '-', '.']).filter(|word| !is_number(word));
        kinds.entry(words.collect()).or_default().push(path.clone());
    }
    let (kind, paths) = kinds.iter().nth(seed as usize % kinds.len()).expect("there are files");
    let path = random.pick(paths).expect("a kind has a file");

    // Most of a segment is unused.
    let mut bytes = Vec::new();
    io::Read::read_to_end(&mut io::Read::take(File::open(path)?, 7 << 20), &mut bytes)?;
    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let offset = random.below(used.max(1) as u64);

    let file = File::options().write(true).open(path)?;
    let how = match random.below(4) {
        _ if setup == Setup::BadSectors && used > 0 => {
            file.write_all_at(BAD_SECTOR, offset.saturating_sub(BAD_SECTOR.len() as u64))?;
            "a bad sector in"
        }
        0 | 1 if used > 0 => {
            file.write_all_at(&[bytes[offset as usize] ^ (1 << random.below(8))], offset)?;
            "flipped a bit in"
        }
        2 if used > 0 => {
            file.set_len(offset)?;
            "truncated"
        }
        _ => {
            fs::remove_file(path)?;
            "deleted"
        }
    };
    Ok((how, kind.clone()))
}

/// Three voters that manage their own membership.
async fn joined(args: &[&str]) -> Cluster {
    let mut cluster = unstarted(args);
    use_join(&mut cluster, 3);
    cluster.start_all().await;
    wait_for_voters(&mut cluster, 3).await;
    cluster
}

/// Three voters with etcd's flags.
async fn listed(args: &[&str]) -> Cluster {
    let mut cluster = unstarted(args);
    cluster.start_all().await;
    cluster
}

fn unstarted(args: &[&str]) -> Cluster {
    let mut cluster = clusters::unstarted(3, args);
    for node in 0..3 {
        cluster.process(node).spec_mut().env.push(("LD_PRELOAD".into(), bad_sectors().into()));
    }
    cluster
}

fn bad_sectors() -> PathBuf {
    library("crates/node/tests/storage/bad_sectors.c")
}

fn member(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.directory().join(format!("n{}/member", node + 1))
}

/// An incompressible value that no other one contains.
fn victim() -> Bytes {
    let mut random = Random::new(7);
    (0..3000).map(|_| random.bits() as u8).collect()
}

/// Writes the value, and moves it into a table and a snapshot of each member.
async fn store_victim(cluster: &Cluster) {
    put(cluster, 0, "victim", victim()).await;
    for node in cluster.running() {
        until("the value", async || get_victim(cluster, node).await).await;
        cluster.connection(node).defragment(STEP_TIMEOUT).await.expect("defragment");
    }
}

async fn get_victim(cluster: &Cluster, node: usize) -> Result<Bytes, Status> {
    let get = RangeRequest { key: "victim".into(), ..RangeRequest::default() };
    Ok(cluster.connection(node).range(get, CALL_TIMEOUT).await?.kvs.remove(0).value)
}

fn flip_victim(cluster: &Cluster, node: usize) {
    flip(&member(cluster, node).join("state"), &victim()[1000..1032]);
}

fn flip(directory: &Path, wanted: &[u8]) {
    overwrite(directory, wanted, &[wanted[0] ^ 1]);
}

/// Overwrites the start of these bytes, in each file that has them within its first megabyte.
fn overwrite(directory: &Path, wanted: &[u8], with: &[u8]) {
    overwrite_in(files_below(directory), wanted, with);
}

fn overwrite_in(files: Vec<PathBuf>, wanted: &[u8], with: &[u8]) {
    let mut damaged = 0;
    for path in &files {
        let bytes = fs::read(path).unwrap_or_default();
        if let Some(at) =
            bytes.windows(wanted.len()).take(1 << 20).position(|found| found == wanted)
        {
            let file = File::options().write(true).open(path).expect("open the file");
            file.write_all_at(with, at as u64).expect("damage the file");
            damaged += 1;
        }
    }
    assert!(damaged > 0, "none of {files:?} has the bytes");
}

/// The tables with the current versions. The history has copies of their small values.
fn tables_of_latest(cluster: &Cluster, node: usize) -> Vec<PathBuf> {
    // The properties of a table name its keyspace.
    let is_of_latest = |path: &PathBuf| {
        fs::read(path).unwrap_or_default().windows(6).any(|found| found == b"latest")
    };
    let files = files_below(&member(cluster, node).join("state")).into_iter();
    files
        .filter(|path| path.extension().is_some_and(|end| end == "sst"))
        .filter(is_of_latest)
        .collect()
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<_> = paths
        .flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] })
        .collect();
    files.sort();
    files
}

async fn put(cluster: &Cluster, node: usize, key: &str, value: Bytes) {
    let put = PutRequest { key: key.to_owned().into(), value, ..PutRequest::default() };
    until("a put", async || cluster.connection(node).put(put.clone(), STEP_TIMEOUT).await).await;
}

async fn passes(cluster: &Cluster, node: usize, probe: &str) -> bool {
    http_get(&cluster.endpoints()[node], probe, STEP_TIMEOUT).await.is_ok()
}

/// Runs `balsa`, and returns all that it has printed.
fn run(cluster: &Cluster, line: &str) -> String {
    let mut command = Command::new(balsa());
    command.env("LD_PRELOAD", bad_sectors());
    let output = command.args(line.split(' ')).current_dir(cluster.directory()).output();
    let output = output.expect("run balsa");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}
