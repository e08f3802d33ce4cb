//! Recording and restoring, and everything that can go wrong with an archive.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use balsa_proto::etcdserverpb::DeleteRangeRequest;
use balsa_testkit::binaries::balsa;
use balsa_testkit::client::http_get;
use balsa_testkit::ports;
use balsa_testkit::process::auth::{Caller, USERS};
use balsa_testkit::process::{Cluster, Load, STEP_TIMEOUT, cli};
use balsa_testkit::wait::{until, until_blocking};

use super::{Archive, assert_fails, keys_at, outcome, put, restore_members, wait_for_log};
use crate::programs::{QUICK, etcd, servers};

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_prefix_is_restored_from_both_servers() {
    for program in servers() {
        let source = Cluster::start_on(&program, 1, &QUICK).await;
        restore_deleted_prefix(&source, &Archive::beside(&source, "archive")).await;

        for entry in fs::read_dir(source.directory().join("archive/segments")).expect("list") {
            let mode = entry
                .and_then(|entry| entry.metadata())
                .map(|metadata| metadata.permissions().mode());
            // A temporary file may be gone by now.
            assert_eq!(mode.unwrap_or(0) & 0o077, 0);
        }
    }
}

/// Somebody deletes a prefix under load. Both servers then start from the revision before that.
pub(super) async fn restore_deleted_prefix(source: &Cluster, archive: &Archive) {
    let caller = Caller::at(source, 0).await;
    caller
        .run(
            "UserAdd {name: ann, options: {no_password: true}}
             LeaseGrant {ID: 1, TTL: 1000}
             Put {key: app/before, value: snapshot, lease: 1}",
        )
        .await;

    let load = Load::start("load", &source.endpoints(), 4).paced();
    let _recorder = archive.record(source, "");
    archive.wait_for(2);
    load.wait_for_more_writes(200).await;
    caller
        .run(
            "LeaseGrant {ID: 2, TTL: 2000}
             Put {key: app/after, value: first, lease: 2}
             Put {key: app/after, value: second, lease: 2}
             Put {key: app/gone, value: soon}
             DeleteRange {key: app/gone}",
        )
        .await;

    let prefix =
        DeleteRangeRequest { key: "app/".into(), range_end: "app0".into(), prev_kv: false };
    let deleted = source.connection(0).delete_range(prefix, STEP_TIMEOUT).await.expect("delete");
    let revision = deleted.header.expect("a response has a header").revision - 1;
    load.wait_for_more_writes(50).await;
    load.stop().await;
    archive.wait_for(revision + 50);

    let expected = keys_at(source, revision).await;
    assert_eq!(expected.iter().filter(|kv| kv.key.starts_with(b"app/")).count(), 2);
    for program in servers() {
        let restored = archive.restore(&program, &format!("--revision {revision}")).await;
        assert!(keys_at(&restored, 0).await == expected, "{program:?} has other keys");
        assert!(restored.revision(0).await >= revision + 50 + 1_000_000_000);

        let kvctl = |line| cli::run(&restored.endpoints()[0], line);
        assert_eq!(kvctl("user list"), "ann\n");
        for (line, ttl, key) in [
            ("lease timetolive 1 --keys", "TTL(1000s)", "[app/before]"),
            ("lease timetolive 2 --keys", "TTL(2000s)", "[app/after]"),
        ] {
            let lease = kvctl(line);
            assert!(lease.contains(ttl) && lease.contains(key), "{lease}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_is_restored_and_moments_outside_the_archive_are_rejected() {
    let source = Cluster::start(1, &QUICK).await;
    let archive = Archive::beside(&source, "archive");
    let file = source.directory().join("out.db").display().to_string();
    assert_fails(archive.run("backup list ARCHIVE"), "is not an archive");

    let first = put(&source, "key", "first").await;
    let _recorder = archive.record(&source, "");
    archive.wait_for(first);
    let second = put(&source, "key", "second").await;

    // Once the archive is complete up to a later time than before, that is after the put.
    let to_time = || archive.wait_for(second)[0]["to_time"].as_str().expect("a time").to_owned();
    let mut time = to_time();
    for _ in 0..2 {
        time = until_blocking("a later time", || Some(to_time()).filter(|later| *later > time));
    }
    let third = put(&source, "key", "third").await;
    archive.wait_for(third);

    let restored = archive.restore(&balsa(), &format!("--time {time} --bump-revision 0")).await;
    assert_eq!(keys_at(&restored, 0).await, keys_at(&source, second).await);
    assert_eq!(restored.revision(0).await, second);

    for (flags, why) in [
        ("--revision 1", "too early"),
        ("--time 2020-01-01T00:00:00Z", "too early"),
        ("--revision 99", "ends at revision 4"),
        ("--time 2999-01-01T00:00:00Z", "ends at revision 4"),
        ("--time yesterday", "write the time as in"),
        ("--snapshot 9999", "no snapshot 9999"),
    ] {
        assert_fails(archive.run(&format!("backup restore ARCHIVE {file} {flags}")), why);
    }
    assert!(!Path::new(&file).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_missing_or_foreign_segment_is_named() {
    let source = Cluster::start(1, &QUICK).await;
    let archives = ["archive", "other"].map(|name| Archive::beside(&source, name));
    let recorders = archives.each_ref().map(|archive| archive.record(&source, ""));
    let mut revision = 1;
    for value in ["first", "second", "third", "fourth"] {
        archives.iter().for_each(|archive| drop(archive.wait_for(revision)));
        revision = put(&source, "key", value).await;
    }

    let [archive, other] = &archives;
    let has_third = |path: &PathBuf| {
        let sealed = fs::read(path).expect("read");
        let segment = zstd::decode_all(&sealed[..sealed.len() - 32]).expect("decompress");
        segment.windows(5).any(|bytes| bytes == b"third")
    };
    archive.wait_for(revision);
    let path = files(archive, "segments").into_iter().find(has_third).expect("find the segment");
    let name = format!("segments/{}", path.file_name().expect("a name").display());
    let foreign = Path::new(&other.location).join(&name);
    until_blocking("the other archive's segment", || foreign.exists());
    drop(recorders);
    archive.run("backup verify ARCHIVE --source-is-gone").expect("the archive is intact");

    let mut flipped = fs::read(&path).expect("read");
    flipped[20] ^= 1;
    let restore = format!("backup restore ARCHIVE {}", source.directory().join("out").display());
    for (contents, problem) in [
        (Some(flipped), "is damaged"),
        (Some(Vec::new()), "is damaged"),
        (fs::read(&foreign).ok(), "belongs to another archive"),
        (fs::read(&files(archive, "segments")[0]).ok(), "is a copy of segment 1"),
        (None, "is missing"),
    ] {
        match contents {
            Some(contents) => fs::write(&path, contents).expect("write"),
            None => fs::remove_file(&path).expect("remove"),
        }
        for line in ["backup verify ARCHIVE", &restore] {
            assert_fails(archive.run(line), &format!("{name} {problem}"));
            assert_fails(archive.run(line), "that can be restored is 3");
        }
        archive.run(&format!("{restore} --revision 3")).expect("restore what precedes it");
    }

    fs::write(&files(archive, "parts")[0], "damaged").expect("write");
    assert_fails(archive.run("backup verify ARCHIVE"), "-000000 is damaged");
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_and_second_recorders_and_an_outage_leave_no_gap() {
    let source = Cluster::start_on(&etcd(), 1, &QUICK).await;
    let archive = Archive::beside(&source, "archive");
    let segments = Path::new(&archive.location).join("segments");
    let away = source.directory().join("away");
    let outage = async |is_down| {
        let (from, to) = if is_down { (&segments, &away) } else { (&away, &segments) };
        fs::rename(from, to).expect("rename");
    };
    interrupt_recording(&source, &archive, outage).await;
}

/// `outage` takes the archive's storage down, and brings it back.
pub(super) async fn interrupt_recording(
    source: &Cluster,
    archive: &Archive,
    mut outage: impl AsyncFnMut(bool),
) {
    let load = Load::start("load", &source.endpoints(), 2).paced();
    let mut recorder = archive.record(source, "");
    archive.wait_for(2);
    for _ in 0..3 {
        drop(recorder);
        load.wait_for_more_writes(50).await;
        recorder = archive.record(source, "");
        wait_for_log(&recorder, "resuming after revision");
    }

    let second = archive.record(source, "");
    let has_lost =
        |recorder: &cli::Running| recorder.errors().contains("another recorder has written");
    until_blocking("a recorder to give up", || has_lost(&recorder) || has_lost(&second));
    let (loser, winner) = if has_lost(&second) { (second, recorder) } else { (recorder, second) };
    assert_fails(outcome(loser), "run only one recorder");

    outage(true).await;
    wait_for_log(&winner, "cannot store a segment");
    load.wait_for_more_writes(100).await;
    outage(false).await;

    load.stop().await;
    let rows = archive.wait_for(source.revision(0).await);
    assert!(rows.iter().all(|row| row["generation"] == 1), "{rows:?}");
    archive.run("backup verify ARCHIVE").expect("the archive is intact");
    let restored = archive.restore(&balsa(), "").await;
    assert!(keys_at(&restored, 0).await == keys_at(source, 0).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recorder_with_wrong_settings_exits_and_leaves_the_archive_alone() {
    let source = Cluster::start(1, &QUICK).await;
    let archive = Archive::beside(&source, "archive");
    let mut recorder = archive.record(&source, "");
    archive.wait_for(1);

    let other = Cluster::start(1, &[QUICK[0], QUICK[1], "--bcrypt-cost=4"]).await;
    let intruder = archive.start(&other.endpoints()[0], "backup record ARCHIVE --poll-interval=1m");
    assert_fails(outcome(intruder), "of another source");
    assert!(!recorder.has_exited());

    Caller::at(&other, 0).await.run(USERS).await;
    for flags in ["", "--user=ann:pw", "--user=root:wrong"] {
        assert_fails(outcome(archive.record(&other, flags)), "with the role root");
    }
    let file = Archive::beside(&source, "n1.log");
    assert_fails(outcome(file.record(&source, "")), "Check the archive's location");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_be_recorded_begins_a_generation_and_says_why() {
    let mut source = Cluster::start_on(&etcd(), 1, &QUICK).await;
    let archive = Archive::beside(&source, "archive");
    let endpoint = source.endpoints().remove(0);
    let begins = |source: &Cluster, generation: u64, why: &str| {
        let recorder = archive.record(source, "--max-backlog 5");
        wait_for_log(&recorder, "is complete");
        let log = recorder.errors();
        assert!(
            log.contains(&format!("generation {generation} begins")) && log.contains(why),
            "{log}"
        );
        assert_eq!(archive.wait_for(0).last().expect("a row")["generation"], generation);
    };

    put(&source, "key", "").await;
    begins(&source, 1, "");
    put(&source, "key", "").await;
    let compacted = put(&source, "key", "").await;
    source.connection(0).compact(compacted, STEP_TIMEOUT).await.expect("compact");
    begins(&source, 2, "has compacted the revisions after 2");
    let restore = format!("backup restore ARCHIVE {}", source.directory().join("out").display());
    assert_fails(
        archive.run(&format!("{restore} --revision 3")),
        "because the source has compacted",
    );

    for _ in 0..6 {
        put(&source, "key", "").await;
    }
    begins(&source, 3, "the backlog of 6 revisions");

    // The source is restored with the same id, and reaches the recorded revision again.
    let snapshot = source.directory().join("snapshot.db");
    cli::run(&endpoint, &format!("snapshot save {}", snapshot.display()));
    let recorder = archive.record(&source, "");
    let revision = put(&source, "key", "lost").await;
    archive.wait_for(revision);
    drop(recorder);

    source.kill_node(0);
    fs::remove_dir_all(source.directory().join("n1")).expect("remove the data");
    restore_members(&mut source, &snapshot, &[]);
    source.start_all().await;
    assert_eq!(put(&source, "key", "instead").await, revision);
    let recorder = archive.record(&source, "");
    wait_for_log(&recorder, "halted, because the source has another history");
    assert_fails(archive.run("backup verify ARCHIVE"), "the recorder has halted");
    drop(recorder);

    let report = archive.run("backup accept ARCHIVE").expect_err("it needs the source's id");
    let id = report.split_whitespace().last().expect("the report ends with the id");
    archive.run(&format!("backup accept ARCHIVE --source {id}")).expect("accept");
    begins(&source, 4, &format!("contradicts revision {revision}"));
    assert_fails(archive.run(&format!("{restore} --revision {revision}")), "choose --snapshot");
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_keeps_a_restorable_archive_and_metrics_show_its_age() {
    let source = Cluster::start(1, &QUICK).await;
    let archive = Archive::beside(&source, "archive");
    let metrics = ports::address().to_string();
    let flags = format!("--snapshot-interval 200ms --retention 500ms --listen-metrics {metrics}");
    let mut recorder = archive.record(&source, &flags);

    let revision = put(&source, "key", "value").await;
    let first = archive.wait_for(revision)[0]["snapshot"].as_u64().expect("a number");
    let is_later = |path: &PathBuf| {
        let name = path.file_name().expect("a name").to_string_lossy();
        name[..12].parse::<u64>().expect("a number") > first
    };
    until_blocking("the first snapshot to expire", || {
        ["snapshots", "segments", "parts"]
            .iter()
            .all(|directory| files(&archive, directory).iter().all(is_later))
    });

    let page =
        until("the metrics", async || http_get(&metrics, "/metrics", STEP_TIMEOUT).await).await;
    assert!(page.contains(&format!("\nbalsa_backup_recorded_revision {revision}\n")), "{page}");
    assert!(!page.contains("timestamp_seconds 0\n"), "{page}");

    assert_eq!(recorder.stop(cli::Signal::TERM), Some(0));
    archive.run("backup prune ARCHIVE --retention 1ms").expect("prune");
    assert!(files(&archive, "snapshots").len() <= 2);
    archive.run("backup verify ARCHIVE --source-is-gone").expect("the archive is intact");
}

/// The files in a subdirectory of a local archive, in order.
fn files(archive: &Archive, directory: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(Path::new(&archive.location).join(directory)).expect("list");
    let entries = entries.map(|entry| entry.expect("list"));
    let stored = entries.filter(|entry| !entry.file_name().to_string_lossy().starts_with('.'));
    let mut paths: Vec<PathBuf> = stored.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}
