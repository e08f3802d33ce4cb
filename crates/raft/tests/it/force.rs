//! Tests of forcing a new cluster.

use std::sync::mpsc;

use balsa_raft::error::ForceError;
use balsa_raft::{DataDir, Replicated, ReplicatedNode, StartError};
use balsa_raft_net::local::LocalNetwork;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

const URLS: [&str; 3] = ["http://a:2380", "http://b:2380", "http://c:2380"];

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Nothing;

impl Replicated for Nothing {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn a_majority_that_returns_while_the_state_is_opened_prevents_the_force() {
    let network = LocalNetwork::default();
    let directories = URLS.map(|_| DataDir::in_memory());
    let member = |number: usize| {
        ReplicatedNode::<Nothing>::builder()
            .name(URLS[number])
            .initial_members(URLS.map(|url| (url, url)))
            .data_dir(directories[number].clone())
            .network(|config| config.transport = Some(network.transport(URLS[number])))
    };
    member(0).start().await.expect("start").stop().await.expect("stop");

    let (opening, is_opening) = oneshot::channel();
    let (resume, may_resume) = mpsc::channel();
    let forced = tokio::spawn(
        member(0).cluster(|cluster| cluster.force_new_cluster = true).start_with(move |_| {
            opening.send(()).expect("the test waits");
            may_resume.recv().expect("the test goes on");
            Ok(Nothing)
        }),
    );
    is_opening.await.expect("nobody has objected so far");

    let others = [member(1).start().await.expect("start"), member(2).start().await.expect("start")];
    others[0].write(()).await.expect("the majority writes");
    resume.send(()).expect("the start waits");
    let error = forced.await.expect("no panic").expect_err("the force is needless");
    assert!(matches!(error, StartError::NotForced(ForceError::MajorityRunning { .. })), "{error}");
}
