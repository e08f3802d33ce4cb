//! Tests of continuous backup and of standbys, with `kvctl` and with both servers as the source.

mod archives;
mod buckets;
mod faulty_buckets;
mod root_passwords;
mod standbys;
mod undelete;

use std::path::Path;
use std::process::Command;

use balsa_proto::etcdserverpb::{PutRequest, RangeRequest};
use balsa_proto::mvccpb::KeyValue;
use balsa_testkit::binaries::kvctl;
use balsa_testkit::etcd::tools as etcd_tools;
use balsa_testkit::process::cli::Running;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT};
use balsa_testkit::wait::until_blocking;
use serde_json::Value;

use crate::programs::{QUICK, etcd};

/// An archive, and the environment that reaches it.
struct Archive {
    location: String,
    variables: Vec<(&'static str, String)>,
}

impl Archive {
    /// A directory beside a cluster's data.
    fn beside(cluster: &Cluster, name: &str) -> Archive {
        let location = cluster.directory().join(name).display().to_string();
        Archive { location, variables: Vec::new() }
    }

    /// Starts `kvctl`. `ARCHIVE` in the line stands for the location.
    fn start(&self, endpoints: &str, line: &str) -> Running {
        let line = line.replace("ARCHIVE", &self.location);
        let words: Vec<&str> = line.split_whitespace().collect();
        Running::start_with_env(&kvctl(), endpoints, &words, &self.variables)
    }

    /// Runs a command that needs no server. Returns its output, or its errors.
    fn run(&self, line: &str) -> Result<String, String> {
        outcome(self.start("127.0.0.1:1", line))
    }

    fn record(&self, source: &Cluster, flags: &str) -> Running {
        let line = format!("backup record ARCHIVE --poll-interval=100ms {flags}");
        self.start(&source.endpoints().join(","), &line)
    }

    /// Records at the default rate of one segment a second. A standby commits each segment by itself,
    /// so on a busy machine it would fall ever further behind ten a second.
    fn record_for_standby(&self, source: &Cluster, flags: &str) -> Running {
        let line = format!("backup record ARCHIVE --poll-interval=1s {flags}");
        self.start(&source.endpoints().join(","), &line)
    }

    /// Waits until a revision can be restored from the newest snapshot, and returns all rows of the list.
    fn wait_for(&self, revision: i64) -> Vec<Value> {
        until_blocking(&format!("revision {revision} in the archive"), || {
            let list = self.run("backup list ARCHIVE -w json")?;
            let rows: Vec<Value> = serde_json::from_str(&list).expect("parse JSON");
            let last = rows.last().and_then(|row| row["to_revision"].as_i64());
            if last >= Some(revision) { Ok(rows) } else { Err(list) }
        })
    }

    /// Restores with these flags, and starts a member of `program` on the result.
    async fn restore(&self, program: &Path, flags: &str) -> Cluster {
        let mut cluster = Cluster::unstarted_on(program, 1, &QUICK, &[]);
        let file = cluster.directory().join("restored.db");
        self.run(&format!("backup restore ARCHIVE {} {flags}", file.display())).expect("restore");
        restore_members(&mut cluster, &file, &[]);
        cluster.start_all().await;
        cluster
    }
}

fn outcome(mut command: Running) -> Result<String, String> {
    if command.wait().success() { Ok(command.output()) } else { Err(command.errors()) }
}

#[track_caller]
fn assert_fails(outcome: Result<String, String>, why: &str) {
    assert!(outcome.as_ref().is_err_and(|errors| errors.contains(why)), "{why}: {outcome:?}");
}

/// Waits until a command has logged a text.
fn wait_for_log(command: &Running, text: &str) {
    until_blocking(&format!("{text:?} from {}", command.name), || {
        let log = command.errors();
        if log.contains(text) { Ok(()) } else { Err(log) }
    });
}

/// Creates the data directories of a cluster from a snapshot, with the tool of its server.
fn restore_members(cluster: &mut Cluster, file: &Path, flags: &[&str]) {
    let shared = [
        "--name",
        "--data-dir",
        "--initial-cluster",
        "--initial-cluster-token",
        "--initial-advertise-peer-urls",
    ];
    for node in 0..cluster.size() {
        let spec = cluster.process(node).spec();
        let mut command = if spec.program == etcd() {
            let mut etcdutl = Command::new(etcd_tools().join("etcdutl"));
            etcdutl.arg("snapshot");
            etcdutl
        } else {
            Command::new(&spec.program)
        };

        let pairs = spec.args.windows(2).filter(|pair| shared.iter().any(|flag| pair[0] == *flag));
        command.arg("restore").arg(file).args(pairs.flatten()).args(flags);
        let output = command.output().expect("run the restore");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}

/// Writes a key through the first member, and returns the revision.
async fn put(cluster: &Cluster, key: &str, value: &str) -> i64 {
    let key = key.to_owned().into();
    let request = PutRequest { key, value: value.to_owned().into(), ..PutRequest::default() };
    let response = cluster.connection(0).put(request, STEP_TIMEOUT).await.expect("put");
    response.header.expect("a response has a header").revision
}

/// All keys at a revision; 0 means the latest.
async fn keys_at(cluster: &Cluster, revision: i64) -> Vec<KeyValue> {
    let all =
        RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() };
    cluster.connection(0).range(all, STEP_TIMEOUT).await.expect("range").kvs
}
