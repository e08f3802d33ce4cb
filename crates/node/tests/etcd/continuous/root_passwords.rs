//! Every way to create a cluster, with and without a root password, from every kind of source.

use std::path::PathBuf;

use balsa_proto::etcdserverpb::RangeRequest;
use balsa_testkit::binaries::balsa;
use balsa_testkit::process::joining::{set, unset, use_join};
use balsa_testkit::process::{CALL_TIMEOUT, Cluster, cli};
use balsa_testkit::wait::{until, until_blocking};

use super::{Archive, outcome, put, restore_members};
use crate::programs::{QUICK, etcd, stop, use_dirs};

const PASSWORD: &str = "--root-password=secret --bcrypt-cost=4";

/// The users in the data from which a cluster is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// Authentication is disabled, and there is no user `root`.
    NoRoot,
    /// Authentication is disabled, and `root` has the configured password.
    SameRoot,
    /// Authentication is disabled, and `root` has another password.
    OtherRoot,
    /// Authentication is enabled, and `root` has the configured password.
    Enabled,
}

/// What an anonymous client gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Open,
    Protected,
    /// The node runs, serves no clients, and logs what it needs.
    Waits,
    /// The node exits, and names the root password as the cause.
    Exits,
}

use Outcome::{Exits, Open, Protected, Waits};

const SOURCES: [Source; 4] = [Source::NoRoot, Source::SameRoot, Source::OtherRoot, Source::Enabled];

/// The outcomes for [`SOURCES`] without a root password.
const LIKE_THE_SOURCE: [Outcome; 4] = [Open, Open, Open, Protected];

#[tokio::test(flavor = "multi_thread")]
async fn new() {
    for (flags, expected) in [("", Open), (PASSWORD, Protected)] {
        let mut cluster = unstarted(flags);
        cluster.spawn().expect("start the node");
        assert_eq!(observe(&mut cluster, 0).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn joined() {
    let join = async |source: Source, flags: &str| {
        let mut cluster = unstarted("");
        use_join(&mut cluster, 1);
        source.start(&mut cluster).await;
        let node = cluster.join(&[]);
        let url = cluster.peer_url(0);
        for flag in ["--initial-cluster", "--initial-cluster-state", "--initial-cluster-token"] {
            unset(&mut cluster, node, flag);
        }
        set(&mut cluster, node, "--join", &url);
        cluster.add_flags(node, flags);
        cluster.process(node).start().expect("start the node");
        observe(&mut cluster, node).await
    };
    check([Open, Open, Open, Waits], [Waits, Waits, Waits, Protected], join).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_from_a_file_before_the_start() {
    let restore = async |source: Source, flags: &str| {
        let (_source, file) = source.snapshot().await;
        let mut cluster = unstarted(flags);
        restore_members(&mut cluster, &file, &[]);
        cluster.spawn().expect("start the node");
        observe(&mut cluster, 0).await
    };
    check(LIKE_THE_SOURCE, [Protected, Protected, Waits, Protected], restore).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_from_a_file_at_the_start() {
    let restore = async |source: Source, flags: &str| {
        let (_source, file) = source.snapshot().await;
        let mut cluster = unstarted(&format!("{flags} --restore-from={}", file.display()));
        cluster.spawn().expect("start the node");
        let outcome = observe(&mut cluster, 0).await;
        assert_eq!(cluster.directory().join("n1/member/snapshots").exists(), outcome != Exits);
        outcome
    };
    check(LIKE_THE_SOURCE, [Protected, Protected, Exits, Protected], restore).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_from_an_archive() {
    let restore = async |source: Source, flags: &str| {
        let (_source, archive) = source.archive().await;
        let mut cluster = unstarted(flags);
        let file = cluster.directory().join("restored.db");
        archive.run(&format!("backup restore ARCHIVE {}", file.display())).expect("restore");
        restore_members(&mut cluster, &file, &[]);
        cluster.spawn().expect("start the node");
        observe(&mut cluster, 0).await
    };
    check(LIKE_THE_SOURCE, [Protected, Protected, Waits, Protected], restore).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rebuilt() {
    let rebuild = async |source: Source, flags: &str| {
        let (_source, archive) = source.archive().await;
        let mut cluster = unstarted(&format!("{flags} --restore-from={}", archive.location));
        use_join(&mut cluster, 1);
        cluster.spawn().expect("start the node");

        let id = until_blocking("the id to approve", || {
            Some(cluster.log(0).rsplit_once("--approve ")?.1.get(..16)?.to_owned())
        });
        archive.run(&format!("backup rebuild ARCHIVE --approve {id}")).expect("approve");
        observe(&mut cluster, 0).await
    };
    check(LIKE_THE_SOURCE, [Protected, Protected, Exits, Protected], rebuild).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn adopted() {
    let adopt = async |source: Source, flags: &str| {
        let mut cluster = Cluster::unstarted_on(&etcd(), 1, &QUICK, &[]);
        source.start(&mut cluster).await;
        stop(&mut cluster);
        use_dirs(&mut cluster, &balsa(), "n");
        cluster.add_flags(0, flags);
        cluster.spawn().expect("start the node");

        let outcome = observe(&mut cluster, 0).await;
        assert_eq!(cluster.directory().join("n1/member/snap/db").exists(), outcome == Exits);
        outcome
    };
    check(LIKE_THE_SOURCE, [Exits, Exits, Exits, Protected], adopt).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_or_restarted() {
    for force in ["--force-new-cluster", ""] {
        let restart = async |source: Source, flags: &str| {
            let mut cluster = unstarted("");
            source.start(&mut cluster).await;
            stop(&mut cluster);
            cluster.add_flags(0, &format!("{flags} {force}"));
            cluster.spawn().expect("start the node");
            observe(&mut cluster, 0).await
        };
        check(LIKE_THE_SOURCE, [Waits, Waits, Waits, Protected], restart).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn promoted() {
    let promote = async |source: Source, flags: &str| {
        let (stopped, archive) = source.archive().await;
        let mut standby = unstarted(flags);
        let file = standby.directory().join("snapshot.db");
        archive.run(&format!("backup download ARCHIVE {}", file.display())).expect("download");
        restore_members(&mut standby, &file, &["--standby"]);
        standby.spawn().expect("start the standby");

        if source != Source::OtherRoot || flags.is_empty() {
            let line = format!(
                "standby promote --force --archive ARCHIVE --timeout=100ms --source-endpoints={} {}",
                stopped.endpoints()[0],
                source.login()
            );
            standby.wait_for_log(0, &["name and client URLs are published"]).await;
            let endpoint = &standby.endpoints()[0];
            let follower =
                archive.start(endpoint, &format!("standby follow ARCHIVE {}", source.login()));
            until("a replay", async || {
                standby.metric(0, "balsa_standby_lag_seconds").await.is_finite()
            })
            .await;
            until_blocking("the promotion", || outcome(archive.start(endpoint, &line)));
            outcome(follower).expect("the follower exits");
        }
        observe(&mut standby, 0).await
    };
    check(LIKE_THE_SOURCE, [Protected, Protected, Waits, Protected], promote).await;
}

/// Calls `create` with each source and the flags for the new node, and compares the outcomes.
async fn check(
    without_password: [Outcome; 4],
    with_password: [Outcome; 4],
    create: impl AsyncFn(Source, &str) -> Outcome,
) {
    for (flags, expected) in [("", without_password), (PASSWORD, with_password)] {
        for (source, expected) in SOURCES.into_iter().zip(expected) {
            assert_eq!(create(source, flags).await, expected, "{source:?} {flags}");
        }
    }
}

fn unstarted(flags: &str) -> Cluster {
    let mut cluster = Cluster::unstarted(1, &QUICK, &[]);
    cluster.add_flags(0, flags);
    cluster
}

/// Reads anonymously, from the node's first moment until the outcome is clear.
async fn observe(cluster: &mut Cluster, node: usize) -> Outcome {
    let outcome = until("an outcome", async || {
        let has_exited = cluster.process(node).check().is_err();
        let log = cluster.log(node);
        if has_exited {
            assert!(log.contains("root password"), "{log}");
            return Some(Exits);
        }

        let is_waiting = log.contains("serves no clients") || log.contains("no valid credential");
        let read = RangeRequest { key: "key".into(), serializable: true, ..Default::default() };
        match cluster.connection(node).range(read, CALL_TIMEOUT / 20).await {
            Ok(_) => Some(Open),
            Err(status) if status.message().contains("user name is empty") => Some(Protected),
            Err(_) => is_waiting.then_some(Waits),
        }
    })
    .await;

    if outcome == Protected {
        cli::run(&cluster.endpoints()[node], "--user root:secret get key");
    }
    outcome
}

impl Source {
    /// Starts a cluster, gives it these users, and returns its revision.
    async fn start(self, cluster: &mut Cluster) -> i64 {
        cluster.add_flags(0, "--bcrypt-cost=4");
        cluster.start_all().await;
        let revision = put(cluster, "key", "value").await;

        let commands: &[&str] = match self {
            Source::NoRoot => &[],
            Source::SameRoot => &["user add root:secret"],
            Source::OtherRoot => &["user add root:other"],
            Source::Enabled => &["user add root:secret", "auth enable"],
        };
        for command in commands {
            cli::run(&cluster.endpoints()[0], command);
        }
        revision
    }

    fn login(self) -> &'static str {
        if self == Source::Enabled { "--user=root:secret" } else { "" }
    }

    /// A stopped cluster, and a snapshot in its directory.
    async fn snapshot(self) -> (Cluster, PathBuf) {
        let mut cluster = unstarted("");
        self.start(&mut cluster).await;
        let file = cluster.directory().join("snapshot.db");
        let line = format!("snapshot save {} {}", file.display(), self.login());
        cli::run(&cluster.endpoints()[0], line.trim_end());
        stop(&mut cluster);
        (cluster, file)
    }

    /// A stopped cluster, and its archive.
    async fn archive(self) -> (Cluster, Archive) {
        let mut cluster = unstarted("");
        let revision = self.start(&mut cluster).await;
        let archive = Archive::beside(&cluster, "archive");
        let recorder = archive.record(&cluster, self.login());
        archive.wait_for(revision);
        drop(recorder);
        stop(&mut cluster);
        (cluster, archive)
    }
}
