//! How much memory a snapshot needs.

use std::collections::BTreeMap;
use std::process::Command;
use std::{env, fs};

use balsa_raft::ReplicatedNode;

use crate::support::machines::machine;

const IS_CHILD: &str = "BALSA_TEST_MEASURES_MEMORY";

machine!(Texts { texts: BTreeMap<u32, String> }, |state, count: u32| -> () {
    state.texts.extend((0..count).map(|key| (key, format!("{key:010}").repeat(200))));
});

#[test]
fn a_snapshot_of_200_mb_needs_at_most_three_and_a_half_times_as_much() {
    // The peak is that of the process, so no other test may run in it.
    if env::var_os(IS_CHILD).is_none() {
        let test = std::thread::current().name().expect("a test has a name").to_owned();
        let mut child = Command::new(env::current_exe().expect("find the test binary"));
        // glibc keeps freed memory in the arena of its thread. With several arenas, a copy would
        // count twice whenever the second snapshot runs on another thread than the first.
        child.env("MALLOC_ARENA_MAX", "1");
        let status = child.args(["--exact", &test, "--nocapture"]).env(IS_CHILD, "1").status();
        return assert!(status.expect("run the test").success());
    }

    tokio::runtime::Runtime::new().expect("start a runtime").block_on(async {
        let directory = tempfile::tempdir().expect("create temp dir");
        let node = ReplicatedNode::<Texts>::builder().data_dir(directory.path());
        let node = node.request_timeout(balsa_testkit::wait::STEP_TIMEOUT);
        let node = node.start().await.expect("start");
        let empty = kilobytes("VmRSS");

        node.write(100_000).await.expect("write");
        for _ in 0..2 {
            node.take_snapshot().await.expect("take a snapshot");
            node.write(0).await.expect("write");
        }

        let factor = (kilobytes("VmHWM") - empty) as f64 * 1024.0 / 200e6;
        println!("the peak is {factor:.2} times the state");
        assert!((1.0..=3.5).contains(&factor));
    });
}

fn kilobytes(field: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").expect("read the status");
    let line = status.lines().find(|line| line.starts_with(field)).expect("find the field");
    line.split_whitespace().nth(1).and_then(|number| number.parse().ok()).expect("parse the size")
}
