//! How the build with RocksDB starts and stops, and what it shares with the small build.

use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::time::Instant;

use balsa_testkit::binaries::balsa;
use balsa_testkit::process::discovery::expect_rejection;
use balsa_testkit::process::{NO_ELECTIONS, STEP_TIMEOUT};
use rustix::process::Signal;

use super::clusters;

/// This must work even after the log has been purged.
#[tokio::test(flavor = "multi_thread")]
async fn a_state_moves_between_memory_and_disk() {
    let small = small_build();
    let full = balsa();
    let mut cluster = clusters::unstarted(1, &["--snapshot-count=20", NO_ELECTIONS]);
    let mut previous_hash = None;

    // Only the full build can read a snapshot of a state on disk.
    for (program, in_memory) in [(&small, true), (&full, false), (&full, true), (&full, false)] {
        let place = if in_memory { "in memory" } else { "on disk" };
        cluster.add_flags(0, &format!("--state-in-memory={in_memory}"));
        cluster.process(0).spec_mut().program = program.clone();
        cluster.start_all().await;

        let mut connection = cluster.connection(0);
        let mut hash = async || connection.hash_kv(0, STEP_TIMEOUT).await.expect("hash keys").hash;
        if let Some(expected) = previous_hash {
            assert_eq!(hash().await, expected, "{place}");
        }

        cluster.write_past_snapshots(&[0]).await;
        previous_hash = Some(hash().await);
        assert!(cluster.process(0).stop(STEP_TIMEOUT).expect("stop the node").success());

        let log = cluster.log(0);
        let build = log.lines().rfind(|line| line.contains(r#""build":"#));
        assert!(build.is_some_and(|line| line.contains(place)), "not {place}: {build:?}");
    }
}

/// The directory is rejected even before it has a snapshot that the small build could not read.
#[tokio::test(flavor = "multi_thread")]
async fn the_small_build_rejects_a_directory_that_the_full_build_has_taken_over() {
    let mut cluster = clusters::unstarted(1, &[NO_ELECTIONS]);
    for program in [small_build(), balsa()] {
        cluster.process(0).spec_mut().program = program;
        cluster.start_all().await;
        cluster.kill_node(0);
    }

    cluster.process(0).spec_mut().program = small_build();
    expect_rejection(&mut cluster, 0, "belongs to a build with RocksDB");

    cluster.process(0).spec_mut().program = balsa();
    cluster.start_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_of_the_other_build_does_not_start() {
    for (running, new) in [(balsa(), small_build()), (small_build(), balsa())] {
        let mut cluster = clusters::unstarted(2, &[NO_ELECTIONS]);
        cluster.process(0).spec_mut().program = running;
        cluster.process(1).spec_mut().program = new;
        let url = cluster.peer_url(0);
        cluster.add_flags(1, &format!("--join={url}"));

        cluster.start_until_live(0).await;
        expect_rejection(&mut cluster, 1, "balsa-kv-without-rocksdb");
    }
}

/// A process would abort if it exited while one of its threads was closing the store. The signal is
/// therefore sent at many points during and after startup.
#[tokio::test]
async fn a_node_that_is_stopped_at_any_moment_is_not_aborted() {
    const MOMENTS: u32 = 40;
    let mut cluster = clusters::unstarted(1, &[NO_ELECTIONS]);
    let start = Instant::now();
    cluster.start_all().await;
    let startup = start.elapsed();
    cluster.kill_node(0);

    let node = cluster.process(0);
    for step in 0..MOMENTS {
        let moment = startup * step / MOMENTS;
        node.start().expect("start the node");
        // This chooses the moment of the fault. It does not wait for a condition.
        tokio::time::sleep(moment).await;
        let status = node.stop(STEP_TIMEOUT).expect("the node exits");

        // SIGTERM kills the node until its signal handlers are installed.
        let is_expected = status.success() || status.signal() == Some(Signal::TERM.as_raw());
        assert!(is_expected, "stopped after {moment:?}: {status}");
    }
}

/// jemalloc would silently use its defaults if `build.rs` defined the wrong symbol.
#[cfg(target_os = "linux")]
#[test]
fn the_allocator_has_the_settings_that_the_memory_limit_relies_on() {
    let mut command = std::process::Command::new(balsa());
    command.arg("--version").env("MALLOC_CONF", "stats_print:true");
    let output = command.output().expect("run balsa");
    let report = String::from_utf8_lossy(&output.stderr);

    for setting in [
        "opt.background_thread: true",
        "opt.dirty_decay_ms: 250",
        "opt.narenas: 8",
        "opt.oversize_threshold: 262144",
    ] {
        // Some lines go on with the current value, in parentheses.
        let mut settings = report.lines().filter_map(|line| line.trim().split(" (").next());
        assert!(settings.any(|found| found == setting), "{setting} is missing in: {report}");
    }
}

/// The binary of this test's own build, which `make test-full` compiles without RocksDB.
fn small_build() -> PathBuf {
    PathBuf::from(env!("CARGO_BIN_EXE_balsa"))
}
