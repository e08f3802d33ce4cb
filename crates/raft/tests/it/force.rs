//! Tests of forcing a new cluster.

use std::sync::mpsc;

use balsa_raft::error::ForceError;
use balsa_raft::{DataDir, StartError};
use balsa_raft_net::local::LocalNetwork;
use tokio::sync::oneshot;

use crate::support::hosts::{Counter, NAMES, host, members};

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
