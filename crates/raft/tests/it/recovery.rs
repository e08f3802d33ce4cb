//! Follows the steps of docs/tutorials/recovery.md.

use std::collections::HashMap;
use std::sync::atomic::Ordering;

use balsa_raft::testing::TestCluster;
use balsa_raft::{Builder, CompareError, DataDir, Replicated};
use balsa_testkit::wait::until;
use serde_json::{Value, json};

use crate::support::file_counter::FileCounter;
use crate::support::hosts::{single, url};
use crate::support::in_time;
use crate::support::machines::{assert_fails, data, machine};
use crate::support::metrics::Values;

data! {
    enum OldCommand { Book(i64) }
    enum Command { Book(i64), BookIfCovered(i64) }
}

// It has a bug: the account can be overdrawn.
machine!(Account { balance: i64 }, |state, command: OldCommand| -> () {
    let OldCommand::Book(amount) = command;
    state.balance += amount;
});

// The wrong fix, which changes the effect of an old command.
machine!(Patched { balance: i64 }, |state, command: OldCommand| -> () {
    let OldCommand::Book(amount) = command;
    if state.balance + amount >= 0 {
        state.balance += amount;
    }
});

data! { #[derive(Default)] struct Fixed { balance: i64 } }

impl Replicated for Fixed {
    type Command = Command;
    type Reply = ();

    const VERSION: u32 = 2;

    fn apply(&mut self, command: Command) {
        match command {
            Command::BookIfCovered(amount) if self.balance + amount < 0 => {}
            Command::Book(amount) | Command::BookIfCovered(amount) => self.balance += amount,
        }
    }

    fn command_version(command: &Command) -> u32 {
        if matches!(command, Command::Book(_)) { 1 } else { 2 }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_damaged_databases_are_repaired_from_the_third() {
    let cluster = TestCluster::start_with(3, FileCounter::open, |builder| builder).await;
    let leader = cluster.leader().await;
    let damaged = [leader, (leader + 1) % 3].map(|number| cluster.node(number));
    for node in damaged {
        node.read(|counter| counter.is_damaged.store(true, Ordering::Relaxed)).await.expect("read");
    }

    assert_eq!(cluster.node((leader + 2) % 3).write(5).await.expect("write"), 5);
    for node in damaged {
        let changed =
            async || node.read_local(FileCounter::total).await.ok().filter(|total| *total > 0);
        assert_eq!(until("the repair", changed).await, 5, "no reader sees the failed batch");
    }
    assert_eq!(damaged[0].write(1).await.expect("write"), 6);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bug_is_fixed_by_a_new_command() {
    let mut cluster = once_overdrawn().await;
    for number in 0..3 {
        cluster.crash(number).await;
        cluster.restart_as::<Fixed>(number, Builder::start).await.expect("upgrade");
    }

    let node = cluster.node_as::<Fixed>(0);
    until("the new command", async || node.write(Command::BookIfCovered(-151)).await).await;
    assert_eq!(cluster.check_versions(|old| old.balance, |new: &Fixed| new.balance).await, Ok(150));
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_clean_stop_a_changed_apply_does_not_see_old_commands() {
    let mut cluster = once_overdrawn().await;
    for number in 0..3 {
        cluster.stop(number).await;
    }
    for number in 0..3 {
        cluster.restart_as::<Patched>(number, Builder::start).await.expect("restart");
    }
    assert_eq!(
        cluster.check_versions(|old| old.balance, |new: &Patched| new.balance).await,
        Ok(150)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_snapshot_has_the_writes_that_race_with_the_stop() {
    let data_dir = DataDir::in_memory();
    let node = single::<Account>().data_dir(data_dir.clone()).start().await.expect("start");
    let writer = node.clone();
    let writes = tokio::spawn(async move {
        let mut balance = 0;
        while writer.write(OldCommand::Book(-1)).await.is_ok() {
            balance -= 1;
        }
        balance
    });
    node.wait_for(|account| (account.balance < -100).then_some(())).await.expect("the node runs");
    node.stop().await.expect("stop");

    let balance = writes.await.expect("no panic");
    let node = single::<Patched>().data_dir(data_dir).start().await.expect("restart");
    assert_eq!(node.read(|account| account.balance).await, Ok(balance));
}

#[tokio::test]
async fn replicas_that_differ_are_reported_after_a_start_until_the_wrong_one_is_replaced() {
    let mut cluster = once_overdrawn().await;
    cluster.crash(2).await;
    cluster.restart_as::<Patched>(2, Builder::start).await.expect("restart");
    cluster.stop(0).await;
    let values = Values::default();
    let installed = metrics::set_default_local_recorder(&values);
    cluster.restart(0).await;
    drop(installed);
    until("the report", async || values.is_set("raft_replicas_diverged")).await;
    cluster.node(0).write(OldCommand::Book(1)).await.expect("writes continue");

    let compared = cluster.node(0).compare_replicas().await;
    let Err(CompareError::Diverged { groups, .. }) = compared else { panic!("{compared:?}") };
    assert_eq!(groups[1], [cluster.node_as::<Patched>(2).id()]);

    cluster.snapshot().await;
    cluster.stop(2).await;
    replace::<Patched>(&mut cluster, 2).await;
    assert_eq!(cluster.node_as::<Patched>(2).read(|account| account.balance).await, Ok(151));
    until("the end of the report", async || !values.is_set("raft_replicas_diverged")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_panic_a_program_that_handles_the_command_has_all_data() {
    machine!(Shares { total: u64 }, |state, parts: u64| -> () { state.total += 100 / parts });
    machine!(Guarded { total: u64 }, |state, parts: u64| -> () {
        state.total += 100_u64.checked_div(parts).unwrap_or(0);
    });

    let mut cluster = TestCluster::<Shares>::start(3).await;
    let node = cluster.node(0);
    node.write(4).await.expect("write");
    assert!(node.write(0).await.is_err_and(|error| error.is_outcome_unknown()));
    assert_fails(in_time("its end", node.wait()).await, "by zero (while applying log entry");

    for number in 0..3 {
        cluster.crash(number).await;
        cluster.restart_as::<Guarded>(number, Builder::start).await.expect("deploy the fix");
    }
    cluster.node_as::<Guarded>(0).write(2).await.expect("write");
    assert_eq!(cluster.check_versions(|old| old.total, |new: &Guarded| new.total).await, Ok(75));
}

#[tokio::test]
async fn a_value_that_does_not_survive_a_snapshot_is_reported_until_it_is_deleted() {
    data! { enum Job { Finish(u64, Value), Delete(u64) } }
    machine!(Jobs { results: HashMap<u64, Option<Value>> }, |state, job: Job| -> () {
        match job {
            Job::Finish(id, result) => state.results.insert(id, Some(result)),
            Job::Delete(id) => state.results.remove(&id),
        };
    });

    // After the restart, the node has only the checks of production.
    let mut cluster = TestCluster::<Jobs>::start(1).await;
    cluster.allow_invalid_snapshots();
    let result = |id| Job::Finish(id, if id == 150 { Value::Null } else { json!(id) });
    cluster.node(0).write_batch((0..200).map(result)).await.expect("write");
    cluster.stop(0).await;
    let values = Values::default();
    let _installed = metrics::set_default_local_recorder(&values);
    cluster.restart(0).await;

    let node = cluster.node(0);
    assert_eq!(node.read(|jobs| jobs.results[&150].clone()).await, Ok(Some(Value::Null)));
    assert_fails(node.take_snapshot().await, "at `results[150]`");
    until("the report", async || values.is_set("raft_snapshot_invalid")).await;

    node.write(result(200)).await.expect("writes continue");
    node.write(Job::Delete(150)).await.expect("delete the value");
    until("a snapshot", async || node.status().snapshot == node.applied_index()).await;
    until("the end of the report", async || !values.is_set("raft_snapshot_invalid")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member_brings_back_a_cluster_that_has_lost_its_quorum() {
    let mut cluster = once_overdrawn().await;
    for number in (0..3).rev() {
        cluster.crash(number).await;
    }

    let force =
        |node: Builder<Account>| node.cluster(|cluster| cluster.force_new_cluster = true).start();
    cluster.restart_as(0, force).await.expect("force a new cluster");
    for number in 1..3 {
        replace::<Account>(&mut cluster, number).await;
    }
    cluster.stop(0).await;
    cluster.node(1).write(OldCommand::Book(1)).await.expect("write");
    cluster.restart(0).await;
    assert_eq!(cluster.check_replicas(|account| account.balance).await, Ok(151));
}

/// Its balance is 150.
async fn once_overdrawn() -> TestCluster<Account> {
    let cluster = TestCluster::<Account>::start(3).await;
    cluster.node(0).write_batch([100, -150, 200].map(OldCommand::Book)).await.expect("write");
    assert_eq!(cluster.check_replicas(|account| account.balance).await, Ok(150));
    cluster
}

/// Starts a node with an empty directory, and lets it join through node 0.
async fn replace<S: Replicated + Default>(cluster: &mut TestCluster<Account>, number: usize) {
    let join = |node: Builder<S>| {
        node.data_dir(DataDir::in_memory())
            .cluster(|cluster| cluster.initial_members.clear())
            .address(url(&format!("n{number}")))
            .join([url("n0")])
            .start()
    };
    cluster.restart_as(number, join).await.expect("join");
    let promoted = in_time("its promotion", cluster.node_as::<S>(number).wait_until_voter());
    promoted.await.expect("the node runs");
}
