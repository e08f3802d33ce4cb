//! Tests that `etcdctl` prints the same output with Balsa as with etcd.
//!
//! The invocations in [`SHARED_SCRIPT`] run in order against a fresh etcd node, and against a fresh
//! Balsa node with the same flags, so ids, revisions and counts must match too.
//! Stdout, stderr and the exit code are compared byte for byte, except for the parts in [`masks`].

mod masks;
pub(crate) mod wire;

use std::io::Write;
use std::process::{Child, Command, Output, Stdio};
use std::thread;

use balsa_testkit::binaries::balsa;
use balsa_testkit::etcd::script::{self, Invocation};
use balsa_testkit::etcd::{SHARED_SCRIPT, tools as etcd_tools};
use balsa_testkit::ports;
use balsa_testkit::process::Cluster;

use crate::programs::{LONG_TIMEOUTS, default_member, etcd};

/// How many differences a failed test prints.
const MAX_SHOWN: usize = 30;

/// The output and the exit code of an invocation.
#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    stdout: String,
    stderr: String,
    code: Option<i32>,
}

#[tokio::test]
async fn etcdctl_prints_the_same_with_balsa_as_with_etcd() {
    let invocations = script::read(SHARED_SCRIPT);
    let mut nodes = [default_member(&etcd()).await, default_member(&balsa()).await];
    let nowhere = ports::address().to_string();
    let [etcd_outcomes, balsa_outcomes] = thread::scope(|scope| {
        let runs =
            nodes.each_mut().map(|node| scope.spawn(|| run_all(node, &nowhere, &invocations)));
        runs.map(|run| run.join().expect("run the script"))
    });

    let mut differences = Vec::new();
    for ((invocation, etcd), balsa) in invocations.iter().zip(etcd_outcomes).zip(balsa_outcomes) {
        if etcd != balsa {
            let place = format!("table.txt:{} etcdctl {}", invocation.line, invocation.text);
            differences.push(format!("{place}\n   etcd: {etcd:?}\n  balsa: {balsa:?}"));
        }
    }
    assert!(
        differences.is_empty(),
        "{} of {} invocations differ:\n{}",
        differences.len(),
        invocations.len(),
        differences[..differences.len().min(MAX_SHOWN)].join("\n")
    );
}

/// Runs all invocations against a node. Nothing listens at `nowhere`.
fn run_all(node: &mut Cluster, nowhere: &str, invocations: &[Invocation]) -> Vec<Outcome> {
    let endpoint = node.endpoints().swap_remove(0);
    let mut outcomes = Vec::new();

    // Invocations that wait for a timeout change nothing, so adjacent ones run together.
    let waits = |invocation: &Invocation| invocation.text.contains("NOWHERE");
    for group in invocations.chunk_by(|one, next| waits(one) && waits(next)) {
        let children: Vec<_> =
            group.iter().map(|invocation| start_etcdctl(&endpoint, nowhere, invocation)).collect();
        for (invocation, child) in group.iter().zip(children) {
            let output = child.wait_with_output().expect("wait for etcdctl");
            outcomes.push(outcome(&endpoint, invocation, &output));
        }
    }

    node.process(0).check().expect("node is still running");
    outcomes
}

fn start_etcdctl(endpoint: &str, nowhere: &str, invocation: &Invocation) -> Child {
    let mut command = Command::new(etcd_tools().join("etcdctl"));
    command.env_clear();
    if !invocation.text.to_lowercase().contains("timeout") {
        command.envs(LONG_TIMEOUTS);
    }
    for (name, value) in &invocation.env {
        command.env(name, value.replace("$ENDPOINT", endpoint));
    }
    if !invocation.text.contains("ENDPOINT") && !invocation.text.contains("NOWHERE") {
        command.args(["--endpoints", endpoint]);
    }
    let fill = |word: &String| word.replace("$ENDPOINT", endpoint).replace("$NOWHERE", nowhere);
    command.args(invocation.words.iter().map(fill));
    if invocation.text.contains("$ENDPOINT,$NOWHERE") {
        // One timeout must expire for the second endpoint, but not for the first.
        command.args(["--command-timeout=5s", "--dial-timeout=5s"]);
    }
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("start etcdctl");
    let mut stdin = child.stdin.take().expect("stdin is piped");
    // This fails, harmlessly, if `etcdctl` exits without reading its input.
    let _ = stdin.write_all(invocation.stdin.as_bytes());
    drop(stdin);
    child
}

fn outcome(endpoint: &str, invocation: &Invocation, output: &Output) -> Outcome {
    let masked =
        |bytes: &[u8]| masks::apply(&invocation.words, bytes).replace(endpoint, "ENDPOINT");
    Outcome {
        stdout: masked(&output.stdout),
        stderr: masked(&output.stderr),
        code: output.status.code(),
    }
}
