//! Tests of forcing a new cluster.

use std::process::Command;
use std::sync::mpsc;

use balsa_raft::error::ForceError;
use balsa_raft::{DataDir, StartError};
use balsa_raft_net::local::LocalNetwork;
use tokio::sync::oneshot;

use crate::support::hosts::{Counter, NAMES, host, members, single};

#[tokio::test(flavor = "multi_thread")]
async fn a_majority_that_returns_while_the_state_is_opened_prevents_the_force() {
    let network = LocalNetwork::default();
    let directories = NAMES.map(|_| DataDir::in_memory());
    let member = |number: usize| {
        let node = host(&network, NAMES[number]).initial_members(members(&NAMES));
        node.data_dir(directories[number].clone())
    };
    member(0).start().await.expect("start").stop().await.expect("stop");

    let (opening, is_opening) = oneshot::channel();
    let (resume, may_resume) = mpsc::channel();
    let forced = tokio::spawn(
        member(0).cluster(|cluster| cluster.force_new_cluster = true).start_with(move |_| {
            opening.send(()).expect("the test waits");
            may_resume.recv().expect("the test goes on");
            Ok(Counter(0))
        }),
    );
    is_opening.await.expect("nobody has objected so far");

    let others = [member(1).start().await.expect("start"), member(2).start().await.expect("start")];
    others[0].write(1).await.expect("the majority writes");
    resume.send(()).expect("the start waits");
    let error = forced.await.expect("no panic").expect_err("the force is needless");
    assert!(matches!(error, StartError::NotForced(ForceError::MajorityRunning { .. })), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_member_needs_a_force_to_start_with_an_older_log() {
    let home = tempfile::tempdir().expect("create a directory");
    let shell = |script| {
        let status = Command::new("sh").args(["-ec", script]).current_dir(&home).status();
        assert!(status.expect("run sh").success(), "{script}");
    };
    let member = || single::<Counter>().data_dir(home.path());
    for script in ["cp -a member/log old", "rm -r member/log; mv old member/log"] {
        let node = member().start().await.expect("start");
        node.write(1).await.expect("write");
        node.stop().await.expect("stop");
        drop(node);
        shell(script);
    }

    let error = member().start().await.expect_err("the log has lost a write");
    assert!(matches!(error, StartError::LostTail { .. }) && error.needs_operator(), "{error}");
    assert!(error.to_string().contains("`ClusterConfig::force_new_cluster`"), "{error}");

    // The snapshot that the node took when it stopped has both writes.
    let forced = member().cluster(|cluster| cluster.force_new_cluster = true);
    assert_eq!(forced.start().await.expect("start").write(1).await.expect("write"), 3);
}
