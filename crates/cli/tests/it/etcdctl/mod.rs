//! Checks that `kvctl` prints the same as `etcdctl`.
//!
//! Two lists of invocations are run in order, first by `etcdctl` on a new node, then by `kvctl` on
//! another new node with the same address, so that ids, revisions and counts are equal too.
//! Standard output, standard error and the exit code must be equal, except for the differences that
//! [`differences`] lists with reasons.
//!
//! The first list is shared with the tests of the node ([`script`] describes its format). The
//! second one has invocations that concern only the client.

mod differences;
mod tls;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use testkit::etcd::script::{self, Invocation};
use testkit::etcd::{self, SHARED_SCRIPT};

use self::differences::Outcome;
use crate::node::{self, Node};

/// The list for clients only.
const CLIENT_ONLY: &str = include_str!("table.txt");

/// The maximum number of differences in the failure message.
const SHOWN: usize = 30;

/// The time limit of an invocation, even if its timeout flags are longer.
const LIMIT: Duration = Duration::from_secs(60);

/// How often an invocation is polled for exit.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

#[test]
fn kvctl_matches_etcdctl_on_the_shared_commands() {
    compare("crates/testkit/src/etcd/table.txt", SHARED_SCRIPT);
}

#[test]
fn kvctl_matches_etcdctl_on_the_client_only_commands() {
    compare("crates/cli/tests/it/etcdctl/table.txt", CLIENT_ONLY);
}

fn compare(name: &str, list: &str) {
    let invocations = script::read(list);
    let etcdctl = etcd::tools().join("etcdctl");
    let kvctl = PathBuf::from(env!("CARGO_BIN_EXE_kvctl"));
    // The two nodes use the same address, one after the other, since the address is part of the
    // output.
    let host = node::address();
    let expected = run_all(&etcdctl, &host, &invocations);
    let actual = run_all(&kvctl, &host, &invocations);

    let mut found = Vec::new();
    for ((invocation, etcdctl), kvctl) in invocations.iter().zip(&expected).zip(&actual) {
        if let Err(difference) = differences::check(invocation, etcdctl, kvctl) {
            found.push(format!("{name}:{} {}\n{difference}", invocation.line, invocation.text));
        }
    }
    assert!(
        found.is_empty(),
        "{} of {} invocations differ:\n{}",
        found.len(),
        invocations.len(),
        found[..found.len().min(SHOWN)].join("\n")
    );
}

/// Runs all invocations with one client on a new node.
fn run_all(client: &Path, host: &str, invocations: &[Invocation]) -> Vec<Outcome> {
    let mut node = Node::start(host);
    let mut lease = "0".to_owned();
    let mut outcomes = Vec::new();
    for invocation in invocations {
        let outcome = run(client, host, &lease, invocation);
        if let Some(granted) = differences::granted_lease(invocation, &outcome) {
            lease = granted;
        }
        outcomes.push(differences::without_lease(&lease, outcome));
    }
    node.check();
    outcomes
}

/// Runs an invocation. `lease` replaces `$LEASE`.
fn run(client: &Path, host: &str, lease: &str, invocation: &Invocation) -> Outcome {
    let endpoint = format!("{host}:{}", node::CLIENT_PORT);
    // No server listens on this port.
    let nowhere = format!("{host}:2399");
    let fill = |word: &String| {
        let word = word.replace("$ENDPOINT", &endpoint).replace("$NOWHERE", &nowhere);
        word.replace("$LEASE", lease)
    };
    let mut command = Command::new(client);
    command.env_clear();
    command.envs(invocation.env.iter().map(|(name, value)| (name, fill(value))));
    if !invocation.text.contains("ENDPOINT") && !invocation.text.contains("NOWHERE") {
        command.args(["--endpoints", &endpoint]);
    }
    command.args(invocation.words.iter().map(fill));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("start client");
    let mut stdin = child.stdin.take().expect("piped stdin");
    // A client may exit without reading its input, which breaks the pipe.
    let _ = stdin.write_all(invocation.stdin.as_bytes());
    drop(stdin);
    let id = child.id();
    let waiting = thread::spawn(move || child.wait_with_output());
    let began = Instant::now();
    while !waiting.is_finished() {
        assert!(
            began.elapsed() < LIMIT,
            "process {id} did not exit: {} {}",
            client.display(),
            invocation.text
        );
        thread::sleep(POLL_INTERVAL);
    }
    let output: Output = waiting.join().expect("join thread").expect("wait for client");
    Outcome::from(output)
}
