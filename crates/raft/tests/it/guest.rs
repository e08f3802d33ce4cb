//! A state machine that is slow or fails must not harm the program around it.

use std::io::{Read, Write};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use balsa_raft::{
    BoxError, Builder, NodeError, Replicated, ReplicatedNode, ReplicationError, Resolution,
};
use balsa_testkit::wait::{STEP_TIMEOUT, until};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::support::in_time;
use crate::support::machines::machine;

/// A counter whose `apply` waits while the gate is locked.
#[derive(Clone, Default, Serialize, Deserialize)]
struct GatedCounter {
    total: u64,
    #[serde(skip)]
    gate: Arc<tokio::sync::Mutex<()>>,
}

impl PartialEq for GatedCounter {
    fn eq(&self, other: &GatedCounter) -> bool {
        self.total == other.total
    }
}

impl Replicated for GatedCounter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        let _open = self.gate.blocking_lock();
        self.total = self.total.checked_add(amount).expect("the counter overflows");
        self.total
    }
}

fn builder() -> Builder<GatedCounter> {
    ReplicatedNode::builder().in_memory().request_timeout(STEP_TIMEOUT)
}

/// The runtime has one thread, so a call that blocked it would never see the gate open.
#[tokio::test]
async fn calls_time_out_and_do_not_block_while_a_command_hangs() {
    let builder = builder().request_timeout(Duration::from_millis(100));
    let node = builder.start().await.expect("start the node");
    node.wait_until_ready().await.expect("the node runs");
    let gate = until("the gate", async || node.read(|counter| counter.gate.clone()).await).await;
    let closed = gate.lock().await;

    // On a stalled machine, a write may time out before it reaches the log.
    let write = until("a write that hangs", async || match node.write(5).await {
        Err(ReplicationError::OutcomeUnknown(write)) => write,
        Err(ReplicationError::TimedOut) => None,
        other => panic!("{other:?}"),
    })
    .await;
    until("the command to begin", async || {
        node.read_local(|_| ()).await == Err(ReplicationError::TimedOut)
    })
    .await;
    assert_eq!(node.read(|_| ()).await, Err(ReplicationError::TimedOut));
    let mut waiting = pin!(node.wait_for(|counter| Some(counter.total)));
    assert!(waiting.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());

    drop(closed);
    assert_eq!(in_time("the wait ends", waiting).await, Ok(5));
    let resolution = until("the resolution", async || node.resolve(&write).await).await;
    assert_eq!(resolution, Resolution::Applied(vec![5]));
}

#[tokio::test(flavor = "multi_thread")]
async fn many_waiters_all_see_the_last_change_and_the_end_of_the_node() {
    let node = builder().start().await.expect("start the node");
    let mut waiters = JoinSet::new();
    for wanted in [20, 21].repeat(500) {
        let node = node.clone();
        waiters.spawn(
            async move { node.wait_for(|state| (state.total >= wanted).then_some(())).await },
        );
    }
    for _ in 0..20 {
        node.write(1).await.expect("write");
    }

    for _ in 0..500 {
        let result = in_time("a waiter returns", waiters.join_next()).await;
        assert_eq!(result.expect("a waiter is left").expect("join the task"), Ok(()));
    }
    node.stop().await.expect("stop the node");
    let results = in_time("the other waiters return", waiters.join_all()).await;
    assert_eq!(results, vec![Err(ReplicationError::Stopped); 500]);
}

#[tokio::test]
async fn a_panic_in_apply_ends_the_node_with_the_index_of_its_entry() {
    let node = builder().start().await.expect("start the node");
    node.write(1).await.expect("write");
    let error = node.write(u64::MAX).await.expect_err("the command panics");
    assert!(error.is_outcome_unknown(), "{error}");

    let error = node.wait().await.expect_err("the node has failed");
    // The node may have published its name in any entry before this one, or after it.
    let NodeError::Panicked(message) = &error else { panic!("{error}") };
    let index = message.strip_prefix("the counter overflows (while applying log entry ");
    let index: u64 = index.and_then(|text| text.strip_suffix(')')?.parse().ok()).expect(message);
    assert!((node.applied_index().0 + 1..=node.status().last.index.0).contains(&index));

    assert_eq!(node.read_local(|_| ()).await, Err(ReplicationError::Stopped));
    assert!(node.stop().await.is_err());
}

#[tokio::test]
async fn a_snapshot_that_fails_has_its_cause_in_the_error() {
    machine!(Fragile { is_written: bool }, |state, _: ()| -> () { state.is_written = true }
        fn snapshot(&self, _: &mut impl Write) -> Result<(), BoxError> {
            if self.is_written { Err("as the test wants".into()) } else { Ok(()) }
        }

        fn restore(_: &mut impl Read) -> Result<Fragile, BoxError> {
            Ok(Fragile::default())
        }
    );

    let builder = ReplicatedNode::<Fragile>::builder().in_memory().request_timeout(STEP_TIMEOUT);
    let node = builder.start().await.expect("start the node");
    node.write(()).await.expect("write");

    let error = node.take_snapshot().await.expect_err("the snapshot fails");
    assert!(error.to_string().contains("as the test wants"), "{error}");
    node.read(|_| ()).await.expect("the node keeps running");
}
