//! Tests that `etcdctl` prints the same output with Balsa as with etcd.
//!
//! The invocations in [`SHARED_SCRIPT`] run in order against a fresh etcd node, and then against a
//! fresh Balsa node with the same address and flags, so ids, revisions and counts must match too.
//! Stdout, stderr and the exit code are compared byte for byte, except for the parts in [`masks`].

mod masks;
pub mod wire;

use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use testkit::etcd::SHARED_SCRIPT;
use testkit::etcd::script::{self, Invocation};
use testkit::process::loopback;

use testkit::binaries::balsa;
use testkit::etcd::tools as etcd_tools;
use testkit::process::SingleNode;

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
    let tools = etcd_tools();
    let endpoint = format!("{}:2379", loopback());
    let etcd_outputs = run_all(&tools.join("etcd"), &endpoint, &invocations).await;
    let balsa_outputs = run_all(&balsa(), &endpoint, &invocations).await;

    let mut differences = Vec::new();
    for ((invocation, etcd), balsa) in invocations.iter().zip(etcd_outputs).zip(balsa_outputs) {
        let [etcd, balsa] = [etcd, balsa].map(|output| outcome(invocation, &output));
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

/// Runs all invocations against a fresh node of the given binary.
async fn run_all(program: &Path, endpoint: &str, invocations: &[Invocation]) -> Vec<Output> {
    let mut node = SingleNode::start(program, endpoint).await;
    let outputs = invocations.iter().map(|invocation| etcdctl(endpoint, invocation)).collect();
    node.check().expect("node is still running");
    outputs
}

fn etcdctl(endpoint: &str, invocation: &Invocation) -> Output {
    let (host, _) = endpoint.split_once(':').expect("endpoint is host:port");
    // Nothing listens on this address.
    let nowhere = format!("{host}:2399");
    let mut command = Command::new(etcd_tools().join("etcdctl"));
    command.env_clear();
    for (name, value) in &invocation.env {
        command.env(name, value.replace("$ENDPOINT", endpoint));
    }
    if !invocation.text.contains("ENDPOINT") && !invocation.text.contains("NOWHERE") {
        command.args(["--endpoints", endpoint]);
    }
    let fill = |word: &String| word.replace("$ENDPOINT", endpoint).replace("$NOWHERE", &nowhere);
    command.args(invocation.words.iter().map(fill));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("start etcdctl");
    let mut stdin = child.stdin.take().expect("stdin is piped");
    // This fails, harmlessly, if `etcdctl` exits without reading its input.
    let _ = stdin.write_all(invocation.stdin.as_bytes());
    drop(stdin);
    child.wait_with_output().expect("wait for etcdctl")
}

fn outcome(invocation: &Invocation, output: &Output) -> Outcome {
    let masked = |bytes: &[u8]| masks::apply(&invocation.words, bytes);
    Outcome {
        stdout: masked(&output.stdout),
        stderr: masked(&output.stderr),
        code: output.status.code(),
    }
}
