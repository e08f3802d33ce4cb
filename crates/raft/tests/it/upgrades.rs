//! Tests of clusters whose members run different versions of a program, and of its mistakes.

use std::collections::BTreeMap;

use balsa_raft::testing::{Samples, TestCluster};
use balsa_raft::{
    BoxError, Builder, Codec, DataDir, FormatVersions, Postcard, Replicated, ReplicatedNode,
    ReplicationError, StartError,
};
use balsa_raft_net::local::LocalNetwork;
use balsa_testkit::wait::{STEP_TIMEOUT, until};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::support::hosts::{NAMES, host, members, on_trial, single, url};
use crate::support::machines::{assert_fails, data, machine};
use crate::support::{deploy, in_time, purge_logs, until_connected};

/// Defines a release of a bank account. Its commands add their amounts, except `Withdraw`.
macro_rules! account {
    ($name:ident { $($field:tt)* }, $command:ident [$($variant:ident),*] $(, $item:item)*) => {
        #[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
        pub(crate) struct $name {
            balance: i64,
            $($field)*
        }

        #[derive(PartialEq, Serialize, Deserialize)]
        pub(crate) enum $command {
            $($variant(i64)),*
        }

        impl Replicated for $name {
            type Command = $command;
            type Reply = i64;

            fn apply(&mut self, command: $command) -> i64 {
                let sign = if matches!(command, $command::Withdraw(_)) { -1 } else { 1 };
                let ($($command::$variant(amount))|*) = command;
                self.balance += sign * amount;
                self.balance
            }

            $($item)*
        }
    };
}

account!(First {}, FirstCommand [Deposit, Withdraw]);

account!(
    Second { #[serde(default)] owner: String },
    SecondCommand [Deposit, Withdraw, Refund],
    const VERSION: u32 = 2;,
    fn command_version(command: &SecondCommand) -> u32 {
        if matches!(command, SecondCommand::Refund(_)) { 2 } else { 1 }
    }
);

const NEEDS_UPGRADE: ReplicationError = ReplicationError::NeedsUpgrade { needed: 2, cluster: 1 };
const TOO_OLD: &str = "the data has version 2, and this program only version 1: upgrade this node";

#[tokio::test(flavor = "multi_thread")]
async fn a_new_variant_is_rejected_until_all_members_know_it() {
    let mut cluster = cluster_with_balance_of_70().await;
    upgrade(&mut cluster, 0).await;
    upgrade(&mut cluster, 1).await;
    let node = cluster.node_as::<Second>(0).clone();

    // The old commands of concurrent callers must not share the fate of the new one.
    let (first, refund, second) = tokio::join!(
        node.write(SecondCommand::Deposit(1)),
        node.write(SecondCommand::Refund(5)),
        node.write(SecondCommand::Deposit(1)),
    );
    assert_eq!((first.err(), refund, second.err()), (None, Err(NEEDS_UPGRADE), None));
    let batch = [SecondCommand::Deposit(1), SecondCommand::Refund(5)];
    assert_eq!(node.write_batch(batch).await, Err(NEEDS_UPGRADE));
    assert_eq!(
        cluster.check_versions(|state| state.balance, |state: &Second| state.balance).await,
        Ok(72)
    );

    // A member that is down may come back as either version.
    cluster.crash(2).await;
    assert_eq!(node.write(SecondCommand::Refund(5)).await, Err(NEEDS_UPGRADE));

    cluster.restart_as::<Second>(2, Builder::start).await.expect("upgrade");
    let all_upgraded = FormatVersions { member: 2, cluster: 2, data: 1 };
    until("all to be upgraded", async || node.format_versions() == all_upgraded).await;
    assert_eq!(node.write(SecondCommand::Refund(5)).await, Ok(77));
    assert_eq!(node.format_versions().data, 2);

    // A version that is in use needs only a majority.
    cluster.crash(2).await;
    assert_eq!(cluster.node_as::<Second>(1).write(SecondCommand::Refund(5)).await, Ok(82));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_field_passes_through_snapshots_in_both_directions() {
    let mut cluster = cluster_with_balance_of_70().await;
    cluster.snapshot().await;
    upgrade(&mut cluster, 0).await;
    upgrade(&mut cluster, 1).await;

    cluster.crash(2).await;
    cluster.node_as::<Second>(0).write(SecondCommand::Deposit(1)).await.expect("write");
    purge_logs::<Second>(&cluster, &[0, 1]).await;
    cluster.restart(2).await;
    assert_eq!(cluster.node(2).read(|state| state.balance).await, Ok(71));

    cluster.crash(0).await;
    cluster.restart(0).await;
    assert_eq!(
        cluster.check_versions(|state| state.balance, |state: &Second| state.balance).await,
        Ok(71)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_on_one_member_keeps_a_rollback_possible() {
    let mut cluster = cluster_with_balance_of_70().await;
    upgrade(&mut cluster, 0).await;
    upgrade(&mut cluster, 1).await;
    cluster.crash(2).await;
    cluster.restart_as::<Second>(2, |node| on_trial(node).start()).await.expect("upgrade");

    for number in 0..3 {
        let node = cluster.node_as::<Second>(number);
        until_connected(node).await;
        assert_eq!(node.write(SecondCommand::Refund(5)).await, Err(NEEDS_UPGRADE));
        assert_eq!(node.finalize_upgrade().await, Err(NEEDS_UPGRADE));
        assert_eq!(node.format_versions(), FormatVersions { member: 2, cluster: 1, data: 1 });
    }

    cluster.snapshot().await;
    for number in 0..3 {
        cluster.crash(number).await;
        cluster.restart(number).await;
    }
    assert_eq!(cluster.check_replicas(|state| state.balance).await, Ok(70));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_that_is_too_old_ends_before_it_applies_anything_newer() {
    let mut cluster = cluster_with_balance_of_70().await;
    for number in 0..3 {
        upgrade(&mut cluster, number).await;
    }
    let node = cluster.node_as::<Second>(0).clone();
    until("the upgrade", async || node.finalize_upgrade().await).await;

    // It meets the version in the log.
    cluster.crash(2).await;
    assert_contains(&rejection::<First>(&mut cluster, 2).await, TOO_OLD);

    // Nothing is lost.
    node.write(SecondCommand::Refund(5)).await.expect("write");
    purge_logs::<Second>(&cluster, &[0, 1]).await;
    cluster.restart_as::<Second>(2, Builder::start).await.expect("upgrade again");
    assert_eq!(cluster.node_as::<Second>(2).read(|state| state.balance).await, Ok(75));

    // It meets the version in its own snapshot.
    cluster.crash(2).await;
    let started = cluster.restart_as::<First>(2, Builder::start).await;
    assert_contains(&started.expect_err("the program is too old").to_string(), TOO_OLD);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_release_that_would_misread_the_data_does_not_start() {
    account!(Recoded {}, RecodedCommand [Deposit, Withdraw], fn codec() -> impl Codec { Json });
    account!(Renamed {}, RenamedCommand [Credit, Withdraw]);
    account!(Required { owner: String }, RequiredCommand [Deposit, Withdraw]);

    let mut cluster = cluster_with_balance_of_70().await;
    cluster.crash(0).await;
    assert_contains(&rejection::<Recoded>(&mut cluster, 0).await, "from messagepack to json");
    assert_contains(&rejection::<Renamed>(&mut cluster, 0).await, "unknown variant `Deposit`");
    assert_contains(&rejection::<Required>(&mut cluster, 0).await, "missing field `owner`");

    cluster.restart(0).await;
    assert_eq!(cluster.check_replicas(|account| account.balance).await, Ok(70));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_variant_may_be_inserted_anywhere() {
    account!(Inserted {}, InsertedCommand [Refund, Withdraw, Deposit], const VERSION: u32 = 2;);

    let mut cluster = cluster_with_balance_of_70().await;
    deploy::<Inserted>(&mut cluster, 0).await;
    assert_eq!(cluster.node_as::<Inserted>(0).write(InsertedCommand::Withdraw(5)).await, Ok(65));
    let balances = cluster.check_versions(|old| old.balance, |new: &Inserted| new.balance);
    assert_eq!(balances.await, Ok(65));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_field_does_not_hide_that_the_replay_swaps_two_values() {
    data! { struct Owner { id: u64 } }
    machine!(Old { owners: BTreeMap<u8, Owner> }, |state, _: ()| -> () {
        state.owners = [(0, Owner { id: 1 }), (1, Owner { id: 2 })].into()
    });
    machine!(New { owners: BTreeMap<u8, Owner>, #[serde(default)] count: u64 }, |state, _: ()| -> () {
            state.owners = [(0, Owner { id: 2 }), (1, Owner { id: 1 })].into()
        }
        const VERSION: u32 = 2;
    );

    let mut cluster = TestCluster::<Old>::start(2).await;
    for _ in 0..3 {
        cluster.node(0).write(()).await.expect("write");
    }
    cluster.crash(0).await;
    assert_contains(&rejection::<New>(&mut cluster, 0).await, "could not be rolled back");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_release_that_could_not_be_rolled_back_is_refused_even_without_a_snapshot() {
    machine!(Old {}, |_state, _: u64| -> () {});
    machine!(New { #[serde(default)] count: u64 }, |state, _: u64| -> () { state.count += 1 }
        const VERSION: u32 = 2;
    );

    let mut cluster = TestCluster::<Old>::start(2).await;
    for id in 0..3 {
        cluster.node(0).write(id).await.expect("write");
    }
    cluster.crash(0).await;
    for _ in 0..2 {
        let why = "`count` does not hold a constant default), so it could not be rolled back";
        assert_contains(&rejection::<New>(&mut cluster, 0).await, why);
    }
    cluster.restart(0).await;
    assert_eq!(cluster.check_replicas(|_| ()).await, Ok(()));

    cluster.allow_invalid_snapshots();
    cluster.crash(0).await;
    let anyway = |node: Builder<New>| node.verify_replay(false).start();
    cluster.restart_as(0, anyway).await.expect("the setting overrides the check");
    assert_eq!(cluster.node_as::<New>(0).read(|state| state.count).await, Ok(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clean_stop_does_not_preserve_the_mistake_of_a_release_on_trial() {
    machine!(Old {}, |_state, _: u64| -> () {});
    machine!(New { #[serde(default)] count: u64 }, |state, _: u64| -> () { state.count += 1 }
        const VERSION: u32 = 2;
    );

    let data_dir = DataDir::in_memory();
    let node = on_trial(single::<New>()).data_dir(data_dir.clone()).start().await.expect("start");
    node.write(1).await.expect("write");
    node.stop().await.expect("stop");
    single::<Old>().data_dir(data_dir).start().await.expect("roll back");
}

#[test]
fn swapped_fields_are_not_taken_for_another_representation() {
    data! {
        struct Transfer { from: String, to: String }
        struct Swapped { to: String, from: String }
    }
    machine!(Old {}, |_state, _: Transfer| -> () {} fn codec() -> impl Codec { Postcard });
    machine!(New {}, |_state, _: Swapped| -> () {} fn codec() -> impl Codec { Postcard });

    let transfer = Transfer { from: "1".to_owned(), to: "2".to_owned() };
    let samples = Samples::record(Old {}, [transfer], 1).expect("record");
    assert_fails(samples.replay::<New>(), "decodes to another value");
}

/// Postcard writes only the position of a variant, so the withdrawal decodes as a refund.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_joins_with_a_mistake_ends_before_it_misreads_the_data() {
    account!(Compact {}, CompactCommand [Deposit, Withdraw], fn codec() -> impl Codec { Postcard });
    account!(Inserted {}, InsertedCommand [Deposit, Refund, Withdraw],
        fn codec() -> impl Codec { Postcard }
    );

    let network = LocalNetwork::default();
    let first = host::<Compact>(&network, "a").start().await.expect("start");
    let second = host::<Inserted>(&network, "b").join([url("a")]).start().await.expect("join");
    let commands = [CompactCommand::Deposit(100), CompactCommand::Withdraw(30)];
    // The second node stores the entry before it applies it, so the write has its quorum.
    first.write_batch(commands).await.expect("write");

    let error = in_time("the node ends", second.wait()).await.expect_err("the node has failed");
    assert_contains(&error.to_string(), "decodes to another value");
    assert_eq!(first.read_local(|account| account.balance).await, Ok(70));
}

/// The older program would drop the owner, which no command has written.
#[tokio::test(flavor = "multi_thread")]
async fn an_imported_state_has_the_version_of_its_program() {
    let network = LocalNetwork::default();
    let imported = Second { balance: 70, owner: "Ada".to_owned() };
    let first = host(&network, "a").start_with(|_| Ok(imported)).await.expect("start");
    first.write(SecondCommand::Deposit(1)).await.expect("write");

    let error = rejection_of(host::<First>(&network, "b").join([url("a")])).await;
    assert_contains(&error, TOO_OLD);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_with_a_limit_admits_an_older_program() {
    let network = LocalNetwork::default();
    let first = on_trial(host::<Second>(&network, "a")).start().await.expect("start");
    first.write(SecondCommand::Deposit(70)).await.expect("write");

    let older = host::<First>(&network, "b").join([url("a")]).start().await.expect("join");
    assert_eq!(older.read(|state| state.balance).await, Ok(70));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_read_replica_holds_an_upgrade_back_only_while_it_runs() {
    let network = LocalNetwork::default();
    let first = host::<First>(&network, "a").start().await.expect("start");
    first.write(FirstCommand::Deposit(70)).await.expect("write");
    let voter = host::<Second>(&network, "b").join([url("a")]).start().await.expect("join");
    until("a second voter", async || first.replica().status().membership.voters.len() == 2).await;
    until("the older voter's removal", async || {
        let _ = voter.remove_member(first.replica().member).await;
        voter.members().len() == 1
    })
    .await;

    let older =
        host::<First>(&network, "c").join([url("b")]).read_replica().start().await.expect("join");
    let newer =
        host::<Second>(&network, "d").join([url("b")]).read_replica().start().await.expect("join");
    newer.wait_until_ready().await.expect("the node runs");
    assert_eq!(older.read(|state| state.balance).await, Ok(70));
    until("both to know of the older replica", async || {
        [&voter, &newer].iter().all(|node| node.format_versions().cluster == 1)
    })
    .await;

    drop(older);
    until("the upgrade", async || newer.finalize_upgrade().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_state_is_protected_before_the_first_write() {
    account!(Renamed { #[serde(default)] holder: String }, Unchanged [Deposit, Withdraw, Refund],
        const VERSION: u32 = 3;
    );

    let directory = DataDir::in_memory();
    let imported = Second { balance: 70, owner: "Ada".to_owned() };
    let node = single().data_dir(directory.clone()).start_with(|_| Ok(imported));
    node.await.expect("start").stop().await.expect("stop");

    let error = rejection_of(single::<Renamed>().data_dir(directory)).await;
    assert_contains(&error, "the field `owner` is dropped");
}

/// Each of them would record its own codec in its first snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn initial_members_with_equal_states_need_the_same_codec_too() {
    account!(Recoded {}, RecodedCommand [Deposit, Withdraw], fn codec() -> impl Codec { Json });

    let network = LocalNetwork::default();
    let first = host::<First>(&network, "a").initial_members(members(&NAMES));
    let _first = first.start().await.expect("start");

    let second = host::<Recoded>(&network, "b").initial_members(members(&NAMES));
    let error = second.start().await.err();
    assert!(matches!(error, Some(StartError::NotAdmitted(_))), "{error:?}");
}

/// Keeps the last document, and returns the previous one.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Document(Value);

impl Replicated for Document {
    type Command = Value;
    type Reply = Value;

    fn apply(&mut self, document: Value) -> Value {
        std::mem::replace(&mut self.0, document)
    }

    fn codec() -> impl Codec {
        Json
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn json_values_work_in_the_state_and_with_a_codec_of_the_user() {
    let mut cluster = TestCluster::<Document>::start(1).await;
    let first = json!({"list": [1, -2.5, null, "three"]});
    cluster.node(0).write(first.clone()).await.expect("write");
    assert_eq!(cluster.node(0).write_with_key("key", json!(2)).await, Ok(first.clone()));
    cluster.node(0).write(first.clone()).await.expect("write");

    cluster.snapshot().await;
    cluster.crash(0).await;
    cluster.restart(0).await;
    assert_eq!(cluster.node(0).write_with_key("key", json!(3)).await, Ok(first.clone()));
    assert_eq!(cluster.node(0).read(|document| document.0.clone()).await, Ok(first));
}

#[tokio::test]
async fn a_state_that_can_never_be_read_back_is_an_error_at_startup() {
    account!(Lossy { #[serde(skip_serializing)] visits: u64 }, LossyCommand [Deposit, Withdraw]);

    let lossy = Lossy::default();
    assert_eq!(lossy.visits, 0);
    let started = ReplicatedNode::builder().in_memory().start_with(|_| Ok(lossy)).await;
    assert_contains(&started.expect_err("a field is missing").to_string(), "`visits`");
}

struct Json;

impl Codec for Json {
    const NAME: &str = "json";

    fn encode<T: Serialize + ?Sized>(&self, value: &T, out: &mut Vec<u8>) -> Result<(), BoxError> {
        Ok(serde_json::to_writer(out, value)?)
    }

    fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, BoxError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

async fn cluster_with_balance_of_70() -> TestCluster<First> {
    let keep_no_log = |node: Builder<First>| node.raft(|raft| raft.limits.catch_up_bytes = 0);
    let cluster = TestCluster::start_with(3, |_| Ok(First::default()), keep_no_log).await;
    let commands = [FirstCommand::Deposit(100), FirstCommand::Withdraw(30)];
    cluster.node(0).write_batch(commands).await.expect("write");
    assert_eq!(cluster.check_replicas(|state| state.balance).await, Ok(70));
    cluster
}

async fn upgrade(cluster: &mut TestCluster<First>, number: usize) {
    cluster.crash(number).await;
    cluster.restart_as::<Second>(number, Builder::start).await.expect("upgrade");
    cluster.node_as::<Second>(number).read(|_| ()).await.expect("catch up");
}

/// Starts a program that must be rejected, at its start or as soon as it gets the data. Returns the
/// error, and leaves the node down.
async fn rejection<S>(cluster: &mut TestCluster<impl Replicated>, number: usize) -> String
where
    S: Replicated + Default,
{
    if let Err(error) = cluster.restart_as::<S>(number, Builder::start).await {
        return error.to_string();
    }

    let node = cluster.node_as::<S>(number);
    assert!(node.read(|_| ()).await.is_err(), "the node must not serve a read");
    let ended = tokio::time::timeout(STEP_TIMEOUT, node.wait()).await.expect("the node ends");
    cluster.crash(number).await;
    ended.expect_err("the node has failed").to_string()
}

/// Like [`rejection`], for a node outside of a [`TestCluster`].
async fn rejection_of<S: Replicated + Default>(builder: Builder<S>) -> String {
    let node = match builder.start().await {
        Ok(node) => node,
        Err(error) => return error.to_string(),
    };

    assert!(node.read(|_| ()).await.is_err(), "the node must not serve a read");
    in_time("the node ends", node.wait()).await.expect_err("the node has failed").to_string()
}

#[track_caller]
fn assert_contains(error: &str, expected: &str) {
    assert!(error.contains(expected), "{error}");
    assert!(!error.contains("repair"), "{error}");
}
