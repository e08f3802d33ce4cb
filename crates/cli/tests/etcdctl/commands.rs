//! Checks that `kvctl` prints the same as `etcdctl`.
//!
//! Each client runs two lists of invocations in order, each on a new etcd node. The nodes have the
//! same identity, so that ids, revisions and counts are equal too.
//!
//! Standard output, standard error and the exit code must be equal, except for the differences that
//! [`differences`] lists with reasons.
//!
//! The first list is shared with the tests of the node ([`script`] describes its format). The
//! second one has invocations that concern only the client.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;

use balsa_testkit::etcd::SHARED_SCRIPT;
use balsa_testkit::etcd::script::{self, Invocation};
use balsa_testkit::etcd::spellings::Speller;
use balsa_testkit::ports;
use balsa_testkit::wait::STEP_TIMEOUT;

use crate::differences::{self, Outcome};
use crate::{clients, start_etcd};

/// The list for clients only.
const CLIENT_ONLY: &str = include_str!("table.txt");

/// The maximum number of differences in the failure message.
const SHOWN: usize = 30;

#[tokio::test]
async fn kvctl_matches_etcdctl_on_the_shared_commands() {
    compare("tests/testkit/src/etcd/table.txt", SHARED_SCRIPT).await;
}

#[tokio::test]
async fn kvctl_matches_etcdctl_on_the_client_only_commands() {
    compare("crates/cli/tests/etcdctl/table.txt", CLIENT_ONLY).await;
}

#[tokio::test]
async fn kvctl_matches_etcdctl_on_generated_spellings() {
    let mut spell = Speller::seeded();
    let lines: Vec<String> = (0..120).map(|_| generated_invocation(&mut spell)).collect();
    compare("generated", &lines.join("\n")).await;
}

fn generated_invocation(spell: &mut Speller) -> String {
    let key = spell.pick(&["a", "a/1", "a/2", "b"]);
    let mut switch = |name: &str| {
        let is_on = spell.random.one_in(2);
        vec![format!("--{name}={}", spell.boolean(is_on))]
    };
    let (hex, previous, prefix) = (switch("hex"), switch("prev-kv"), switch("prefix"));
    let (limit, revision) = (spell.integer(2), spell.integer(0));
    let order = spell.pick(&["ASCEND", "descend", "Descend"]);
    let target = spell.pick(&["KEY", "modify", "Create"]);

    let (words, mut options) = match spell.random.below(6) {
        0 | 1 => (vec!["put", &key, "value"], vec![previous]),
        2 => (vec!["del", &key], vec![previous, prefix]),
        3 => (vec!["lease", "timetolive", "0aB"], vec![vec!["--keys".to_owned()]]),
        _ => {
            let values =
                [("limit", limit), ("rev", revision), ("order", order), ("sort-by", target)];
            let options = values.map(|(name, value)| spell.option(name, None, &value));
            (vec!["get", &key], [options.to_vec(), vec![hex, prefix]].concat())
        }
    };
    let (format, time) = (spell.pick(&["simple", "json", "fields"]), spell.minutes(1));
    options.push(spell.option("keepalive-time", None, &time));
    let mut line = Vec::new();
    if spell.random.one_in(3) {
        line.push(format!("ETCDCTL_WRITE_OUT={format}"));
    } else {
        options.push(spell.option("write-out", Some('w'), &format));
    }

    let first = if words[0] == "lease" { 2 } else { 1 };
    line.extend(spell.line(&words, first, options));
    Vec::from_iter(line.iter().map(|word| format!("'{word}'"))).join(" ")
}

async fn compare(name: &str, list: &str) {
    let invocations = script::read(list);
    let [etcdctl, kvctl] = clients();
    let (first, second) = tokio::join!(start_etcd(), start_etcd());
    let nowhere = ports::address().to_string();
    let (expected, actual) = thread::scope(|scope| {
        let expected =
            scope.spawn(|| run_all(&etcdctl, &first.endpoints()[0], &nowhere, &invocations));
        let actual = run_all(&kvctl, &second.endpoints()[0], &nowhere, &invocations);
        (expected.join().expect("run etcdctl"), actual)
    });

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

/// Runs all invocations with one client. No server listens at `nowhere`.
fn run_all(
    client: &Path,
    endpoint: &str,
    nowhere: &str,
    invocations: &[Invocation],
) -> Vec<Outcome> {
    let mut lease = "0".to_owned();
    let mut outcomes = Vec::new();
    for invocation in invocations {
        let outcome = run(client, endpoint, nowhere, &lease, invocation);
        if let Some(granted) = differences::granted_lease(invocation, &outcome) {
            lease = granted;
        }
        outcomes.push(differences::without_lease(&lease, outcome));
    }
    outcomes
}

/// Runs an invocation. `lease` replaces `$LEASE`.
fn run(
    client: &Path,
    endpoint: &str,
    nowhere: &str,
    lease: &str,
    invocation: &Invocation,
) -> Outcome {
    let fill = |word: &String| {
        let word = word.replace("$ENDPOINT", endpoint).replace("$NOWHERE", nowhere);
        word.replace("$LEASE", lease)
    };
    let mut command = Command::new(client);
    command.env_clear();
    command.envs(invocation.env.iter().map(|(name, value)| (name, fill(value))));
    if !invocation.text.contains("ENDPOINT") && !invocation.text.contains("NOWHERE") {
        command.args(["--endpoints", endpoint, "--dial-timeout=1h", "--command-timeout=1h"]);
    }
    command.args(invocation.words.iter().map(fill));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("start client");
    let mut stdin = child.stdin.take().expect("piped stdin");
    // A client may exit without reading its input, which breaks the pipe.
    let _ = stdin.write_all(invocation.stdin.as_bytes());
    drop(stdin);

    let id = child.id();
    let (sender, exited) = mpsc::channel();
    thread::spawn(move || sender.send(child.wait_with_output()));
    let Ok(output) = exited.recv_timeout(STEP_TIMEOUT) else {
        panic!("process {id} did not exit: {} {}", client.display(), invocation.text);
    };

    // All allocated ports have five digits, so the columns of tables have the same widths.
    let mut outcome = Outcome::from(output.expect("wait for client"));
    outcome.stdout = outcome.stdout.replace(endpoint, "$ENDPOINT");
    outcome.stderr = outcome.stderr.replace(endpoint, "$ENDPOINT");
    outcome
}
