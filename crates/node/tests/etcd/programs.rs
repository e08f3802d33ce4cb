//! Runs the servers and tools of Balsa and etcd.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use balsa_testkit::binaries::{balsa, kvctl};
use balsa_testkit::etcd::{Release, tools as etcd_tools};
use balsa_testkit::process::{Cluster, STEP_TIMEOUT};

/// For a single member, which cannot lose its leadership. etcd waits for an election at each start.
pub(crate) const QUICK: [&str; 2] = ["--heartbeat-interval=10", "--election-timeout=100"];

/// For several members of etcd. They wait for an election at each start, so they cannot use
/// `NO_ELECTIONS`.
pub(crate) const RARE_ELECTIONS: &str = "--election-timeout=5000";

/// The environment in which the timeouts of etcdctl and kvctl only catch hangs.
pub(crate) const LONG_TIMEOUTS: [(&str, &str); 2] =
    [("ETCDCTL_DIAL_TIMEOUT", "2m"), ("ETCDCTL_COMMAND_TIMEOUT", "2m")];

/// The path of etcd's server.
pub(crate) fn etcd() -> PathBuf {
    Release::V3_7.server()
}

/// Both servers.
pub(crate) fn servers() -> [PathBuf; 2] {
    [balsa(), etcd()]
}

/// Starts a single member with etcd's default name, ids and quota. Only its client URL differs from
/// that of another such member.
pub(crate) async fn default_member(program: &Path) -> Cluster {
    let flags = [
        "--name=default",
        "--initial-advertise-peer-urls=http://localhost:2380",
        "--initial-cluster=default=http://localhost:2380",
        "--initial-cluster-token=etcd-cluster",
        "--quota-backend-bytes=2147483648",
        "--bcrypt-cost=4",
        // This is the default only in etcd.
        "--cors=*",
    ];
    let mut cluster = Cluster::start_on(program, 1, &flags).await;
    let published = cluster.until("the client URL", STEP_TIMEOUT, async |cluster| {
        Ok(cluster.connection(0).members(STEP_TIMEOUT).await?[0].client_ur_ls.pop())
    });
    published.await.expect("the member publishes its client URL");
    cluster
}

/// A shell with the Balsa and etcd binaries on its `PATH`.
pub(crate) fn shell(directory: &Path, script: &str) -> Command {
    // The two may come from different builds, whose directories both have a `balsa` and a `kvctl`.
    let links = directory.join(".bin");
    if !links.exists() {
        fs::create_dir(&links).expect("create directory");
        symlink(balsa(), links.join("balsa")).expect("link balsa");
        symlink(kvctl(), links.join("kvctl")).expect("link kvctl");
    }

    let system = std::env::var("PATH").expect("read PATH");
    let path = format!("{}:{}:{system}", links.display(), etcd_tools().display());
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(directory).stdin(Stdio::null());
    command.env("PATH", path).envs(LONG_TIMEOUTS);
    command
}

/// The output of a script, or its errors.
pub(crate) fn run(directory: &Path, script: &str) -> Result<String, String> {
    let output = shell(directory, script).output().expect("run sh");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// The output of a script that must succeed.
pub(crate) fn succeed(directory: &Path, script: &str) -> String {
    run(directory, script).unwrap_or_else(|error| panic!("{script}: {error}"))
}

/// Stops all nodes cleanly.
pub(crate) fn stop(cluster: &mut Cluster) {
    for node in cluster.running() {
        cluster.process(node).stop(STEP_TIMEOUT).expect("stop node");
    }
}

/// Sets the binary and the data directories for the next start.
pub(crate) fn use_dirs(cluster: &mut Cluster, program: &Path, name: &str) {
    for node in 0..cluster.size() {
        let data_dir = cluster.directory().join(format!("{name}{}", node + 1));
        let spec = cluster.process(node).spec_mut();
        spec.program = program.to_owned();
        spec.args.extend(["--data-dir".into(), data_dir.into()]);
    }
}
