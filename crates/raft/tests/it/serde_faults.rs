//! Types that serde encodes with a loss. Each must give the right result, or an error before any harm.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io::Read;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use balsa_raft::testing::TestCluster;
use balsa_raft::{
    BoxError, Builder, Codec, DataDir, MessagePack, Postcard, Replicated, ReplicationError,
};
use serde::{Deserialize, Serialize};

use crate::support::hosts::{on_trial, single};
use crate::support::machines::{assert_fails, data, machine};
use crate::support::{deploy, in_time, until_connected};

#[tokio::test(flavor = "multi_thread")]
async fn a_skipped_variant_does_not_turn_a_deposit_into_a_withdrawal() {
    data! {
        enum Operation {
            #[serde(skip)]
            Local,
            Deposit(i64),
            Withdraw(i64),
        }
    }
    fn amount(operation: Operation) -> i64 {
        match operation {
            Operation::Local => 0,
            Operation::Deposit(amount) => amount,
            Operation::Withdraw(amount) => -amount,
        }
    }
    machine!(Named {}, |_state, operation: Operation| -> i64 { amount(operation) });
    machine!(Compact {}, |_state, operation: Operation| -> i64 { amount(operation) }
        fn codec() -> impl Codec { Postcard }
    );

    let node = single::<Named>().start().await.expect("start");
    assert_eq!(node.write(Operation::Deposit(100)).await, Ok(100));
    assert_fails(node.write(Operation::Local).await, "cannot be serialized");

    let node = single::<Compact>().start().await.expect("start");
    assert_fails(node.write(Operation::Deposit(100)).await, "a variant is taken for another");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_decodes_to_another_is_rejected() {
    data! {
        #[serde(untagged)]
        enum Transfer { Deposit(u32), Withdraw(u32) }

        struct Order { transfer: Transfer, #[serde(skip)] fee: u32, note: Option<Option<u8>>, rate: f64 }
    }
    machine!(Orders { count: u64 }, |state, _: Order| -> () { state.count += 1 });

    let node = single::<Orders>().start().await.expect("start");
    let order = Order { transfer: Transfer::Deposit(1), fee: 0, note: None, rate: 1.0 };
    for lossy in [
        Order { transfer: Transfer::Withdraw(1), ..order.clone() },
        Order { fee: 1, ..order.clone() },
        Order { note: Some(None), ..order.clone() },
    ] {
        assert_fails(node.write(lossy).await, "does not survive its encoding");
    }

    node.write(Order { rate: f64::NAN, ..order }).await.expect("a NaN is not a loss");
    assert_eq!(node.read(|orders| orders.count).await, Ok(1));
}

/// `Arc<Mutex<_>>` has no `PartialEq`, so this needs a deliberate implementation.
#[tokio::test(flavor = "multi_thread")]
async fn a_state_that_shares_data_with_its_clones_never_gets_a_snapshot() {
    #[derive(Clone, Debug, Default, Serialize, Deserialize)]
    #[serde(from = "u64", into = "u64")]
    struct Shared(Arc<Mutex<u64>>);

    impl From<u64> for Shared {
        fn from(total: u64) -> Shared {
            Shared(Arc::new(Mutex::new(total)))
        }
    }

    impl From<Shared> for u64 {
        fn from(shared: Shared) -> u64 {
            shared.get()
        }
    }

    impl Shared {
        fn get(&self) -> u64 {
            *self.0.lock().expect("lock")
        }
    }

    impl PartialEq for Shared {
        fn eq(&self, other: &Shared) -> bool {
            self.get() == other.get()
        }
    }

    machine!(Total { total: Shared }, |state, amount: u64| -> () {
        *state.total.0.lock().expect("lock") += amount;
    });

    let data_dir = DataDir::in_memory();
    for total in 1..3 {
        let node = single::<Total>().data_dir(data_dir.clone()).start().await.expect("start");
        node.wait_until_ready().await.expect("the node runs");
        node.write(1).await.expect("write");

        assert_fails(node.take_snapshot().await, "a clone of the state changes with the state");
        assert_eq!(node.read(|state| state.total.get()).await, Ok(total));
        node.stop().await.expect("stop");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_skipped_field_keeps_the_log_until_a_release_rebuilds_it() {
    machine!(Lossy { names: Vec<String>, #[serde(skip)] index: BTreeSet<String> },
        |state, name: String| -> () {
            state.index.insert(name.clone());
            state.names.push(name);
        }
    );
    machine!(Rebuilt { names: Vec<String>, #[serde(skip)] index: BTreeSet<String> },
        |state, name: String| -> () {
            state.index.insert(name.clone());
            state.names.push(name);
        }
        fn restore(snapshot: &mut impl Read) -> Result<Rebuilt, BoxError> {
            let Rebuilt { names, .. } = MessagePack.read(snapshot)?;
            Ok(Rebuilt { index: names.iter().cloned().collect(), names })
        }
    );

    let mut cluster = TestCluster::<Lossy>::start(3).await;
    cluster.allow_invalid_snapshots();
    cluster.node(0).write("a".to_owned()).await.expect("write");
    for number in 0..3 {
        let node = cluster.node(number);
        assert_eq!(node.read(|users| users.index.len()).await, Ok(1));
        assert_fails(node.take_snapshot().await, "`#[serde(skip)]`");
        assert_fails(node.backup(tokio::io::sink()).await, "`#[serde(skip)]`");
    }
    assert_fails(cluster.node(0).compare_replicas().await, "`#[serde(skip)]`");

    for number in 0..3 {
        deploy::<Rebuilt>(&mut cluster, number).await;
    }
    cluster.node_as::<Rebuilt>(0).write("b".to_owned()).await.expect("write");
    cluster.snapshot().await;
    cluster.crash(0).await;
    cluster.restart_as::<Rebuilt>(0, Builder::start).await.expect("restart");
    assert_eq!(cluster.node_as::<Rebuilt>(0).read(|users| users.index.len()).await, Ok(2));
}

data! {
    #[serde(tag = "op")]
    enum Payment { Pay { amount: u64 } }

    #[serde(tag = "op")]
    enum TippedPayment { Pay { amount: u64, #[serde(default)] tip: u64 } }
}

machine!(Till { total: u64 }, |state, payment: Payment| -> () {
    let Payment::Pay { amount } = payment;
    state.total += amount;
});

// It has forgotten `command_version`.
machine!(TippedTill { total: u64 }, |state, payment: TippedPayment| -> () {
        let TippedPayment::Pay { amount, tip } = payment;
        state.total += amount + tip;
    }
    const VERSION: u32 = 2;
);

#[tokio::test(flavor = "multi_thread")]
async fn a_field_that_older_members_would_drop_is_rejected() {
    let mut cluster = TestCluster::<Till>::start(3).await;
    cluster.node(0).write(Payment::Pay { amount: 1 }).await.expect("write");
    let node = deploy::<TippedTill>(&mut cluster, 0).await;
    let rejected = node.write(TippedPayment::Pay { amount: 100, tip: 30 }).await;
    assert!(matches!(rejected, Err(ReplicationError::Incompatible { version: 1, .. })));
    node.write(TippedPayment::Pay { amount: 100, tip: 0 }).await.expect("nothing is lost");
    assert_eq!(
        cluster.check_versions(|old| old.total, |new: &TippedTill| new.total).await,
        Ok(101)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_member_that_was_down_stops_rather_than_drop_a_field() {
    let mut cluster = TestCluster::<Till>::start(3).await;
    for number in 0..2 {
        deploy::<TippedTill>(&mut cluster, number).await;
    }
    cluster.stop(2).await;
    let node = cluster.node_as::<TippedTill>(0).clone();
    node.write(TippedPayment::Pay { amount: 100, tip: 30 }).await.expect("write");

    // The leader may send the entry before or after the start has finished.
    let started = cluster.restart_as::<Till>(2, Builder::start).await;
    if started.is_ok() {
        assert_fails(in_time("its end", cluster.node(2).wait()).await, "`Pay.tip` is dropped");
        cluster.crash(2).await;
    } else {
        assert_fails(started, "`Pay.tip` is dropped");
    }
    cluster.restart_as::<TippedTill>(2, Builder::start).await.expect("upgrade");
    assert_eq!(cluster.node_as::<TippedTill>(2).read(|till| till.total).await, Ok(130));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_variant_without_its_version_is_rejected_and_the_rollback_works() {
    data! {
        enum Old { Add }
        enum New { Add, Invite(Email) }

        #[serde(try_from = "String")]
        struct Email(String);
    }

    impl TryFrom<String> for Email {
        type Error = &'static str;

        fn try_from(text: String) -> Result<Email, &'static str> {
            if text.contains('@') { Ok(Email(text)) } else { Err("it has no @") }
        }
    }

    machine!(First { count: u64 }, |state, _: Old| -> () { state.count += 1 });
    machine!(Second { count: u64 }, |state, _: New| -> () { state.count += 1 }
        const VERSION: u32 = 2;
    );

    let mut cluster = TestCluster::<First>::start(3).await;
    let node = deploy::<Second>(&mut cluster, 0).await;
    let invite = |email: &str| node.write(New::Invite(Email(email.to_owned())));
    assert_fails(invite("a@b").await, "unknown variant `Invite`");
    assert_fails(invite("ab").await, "it has no @");
    node.write(New::Add).await.expect("write");

    cluster.stop(0).await;
    cluster.restart(0).await;
    assert_eq!(cluster.check_replicas(|state| state.count).await, Ok(1));
}

/// One member is limited, so it announces the old version, and must not speak for the old program.
#[tokio::test(flavor = "multi_thread")]
async fn a_limited_member_does_not_vouch_for_an_older_one() {
    let mut cluster = TestCluster::<Till>::start(3).await;
    for number in 0..2 {
        cluster.stop(number).await;
        cluster
            .restart_as::<TippedTill>(number, |node| on_trial(node).start())
            .await
            .expect("upgrade");
    }

    let node = cluster.node_as::<TippedTill>(0);
    until_connected(node).await;
    for _ in 0..20 {
        assert_fails(node.write(TippedPayment::Pay { amount: 1, tip: 1 }).await, "version 1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_that_denies_unknown_fields_does_not_start() {
    machine!(
        #[serde(deny_unknown_fields)]
        Strict { total: u64 },
        |state, amount: u64| -> () {
            state.total += amount;
        }
    );
    assert_fails(single::<Strict>().start().await, "remove `#[serde(deny_unknown_fields)]`");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deep_command_or_state_is_rejected_before_it_overflows_a_stack() {
    data! { enum Rule { Always, Not(Box<Rule>) } }
    fn nest(rule: Rule, depth: usize) -> Rule {
        (0..depth).fold(rule, |rule, _| Rule::Not(Box::new(rule)))
    }
    machine!(Rules { all: Vec<Rule> }, |state, rule: Rule| -> () { state.all.push(rule) });

    let data_dir = DataDir::in_memory();
    let node = single::<Rules>().data_dir(data_dir.clone()).start().await.expect("start");
    assert_fails(node.write(nest(Rule::Always, 4096)).await, "nested more than 256 deep");
    node.write(nest(Rule::Always, 250)).await.expect("write");
    node.take_snapshot().await.expect("take a snapshot");

    // The state adds two levels.
    node.write(nest(Rule::Always, 255)).await.expect("write");
    assert_fails(node.take_snapshot().await, "nested more than 256 deep");
    node.stop().await.expect("stop");

    let node = single::<Rules>().data_dir(data_dir).start().await.expect("restart");
    assert_eq!(node.read(|rules| rules.all.len()).await, Ok(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_never_gets_another_reply() {
    machine!(Lookup { values: BTreeMap<u8, u8> }, |state, key: u8| -> Option<Option<u8>> {
        Some(state.values.get(&key).copied())
    });

    let node = single::<Lookup>().start().await.expect("start");
    assert_eq!(node.write_with_key("key", 1).await, Ok(Some(None)));
    assert_eq!(node.write_with_key("key", 1).await, Err(ReplicationError::ReplyUnavailable));
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_sets_never_look_different() {
    data! {
        /// Serde sees a `Vec` in an arbitrary order.
        #[derive(Default)]
        #[serde(into = "Vec<u32>")]
        struct Bag(HashSet<u32>);
    }

    impl From<Bag> for Vec<u32> {
        fn from(bag: Bag) -> Vec<u32> {
            Vec::from_iter(bag.0)
        }
    }

    machine!(Plain { tags: HashSet<u32> }, |state, tags: HashSet<u32>| -> () { state.tags = tags });
    machine!(Opaque { tags: Bag }, |state, tags: HashSet<u32>| -> () { state.tags.0 = tags });
    machine!(Sorted { tags: Bag }, |state, tags: HashSet<u32>| -> () { state.tags.0 = tags }
        fn digest(&self) -> impl Serialize { BTreeSet::from_iter(&self.tags.0) }
    );

    async fn compare<S: Replicated<Command = HashSet<u32>>>(
        open: fn() -> S,
    ) -> Result<(), BoxError> {
        let cluster = TestCluster::start_with(3, move |_| Ok(open()), |node| node).await;
        cluster.node(0).write((0..100).collect()).await.expect("write");
        cluster.snapshot().await;
        Ok(cluster.node(0).compare_replicas().await.map(drop)?)
    }

    compare(|| Plain { tags: (0..20).collect() }).await.expect("the replicas are equal");
    assert_fails(compare(Opaque::default).await, "this type cannot be compared");
    compare(Sorted::default).await.expect("the replicas are equal");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_names_the_field() {
    data! {
        enum Command { Edit { rows: Vec<Row> } }
        struct Row { note: Option<Option<u8>>, #[serde(serialize_with = "zero_as_text")] count: u8 }
    }
    fn zero_as_text<S: serde::Serializer>(count: &u8, out: S) -> Result<S::Ok, S::Error> {
        if *count == 0 { out.serialize_str("none") } else { out.serialize_u8(*count) }
    }
    machine!(Table {}, |_state, _: Command| -> () {});

    let node = single::<Table>().start().await.expect("start");
    let edit = |row| node.write(Command::Edit { rows: vec![Row { note: None, count: 1 }, row] });
    assert_fails(edit(Row { note: Some(None), count: 2 }).await, "at `Edit.rows[1].note`");
    assert_fails(edit(Row { note: None, count: 0 }).await, "Edit.rows[1].count: ");
}

/// The hosts format a value differently, as with two versions of a library.
#[tokio::test(flavor = "multi_thread")]
async fn another_representation_of_a_scalar_is_accepted_within_a_version() {
    data! {
        #[serde(try_from = "String", into = "String")]
        struct Padded(u64);
    }

    impl TryFrom<String> for Padded {
        type Error = std::num::ParseIntError;

        fn try_from(text: String) -> Result<Padded, Self::Error> {
            text.parse().map(Padded)
        }
    }

    impl From<Padded> for String {
        fn from(Padded(number): Padded) -> String {
            format!("{number:04}")
        }
    }

    machine!(Here { all: Vec<String> }, |state, one: String| -> () { state.all.push(one) });
    machine!(There { all: Vec<Padded> }, |state, one: Padded| -> () { state.all.push(one) });

    let mut cluster = TestCluster::<Here>::start(1).await;
    cluster.node(0).write("1".to_owned()).await.expect("write");
    cluster.snapshot().await;
    cluster.node(0).write("2".to_owned()).await.expect("write");
    cluster.crash(0).await;

    cluster.restart_as::<There>(0, Builder::start).await.expect("restart");
    let all = cluster.node_as::<There>(0).read(|state| state.all.clone()).await;
    assert_eq!(all, Ok(vec![Padded(1), Padded(2)]));
}

/// The checks before a snapshot hold the state's lock.
#[tokio::test(flavor = "multi_thread")]
async fn a_state_that_has_grown_large_is_not_copied_for_a_check() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Large(String);

    impl Clone for Large {
        fn clone(&self) -> Large {
            panic!("no snapshot is due")
        }
    }

    machine!(Rows { all: Vec<Large> }, |state, grows: bool| -> () {
        state.all.extend(grows.then(|| Large("x".repeat(2 << 20))));
    });

    let node = single::<Rows>().start().await.expect("start");
    for write in 1..20 {
        node.write(write == 5).await.expect("write");
    }
}

/// An address has two encodings, and a tagged enum expects the one for humans.
#[tokio::test(flavor = "multi_thread")]
async fn an_address_within_a_tagged_enum_survives() {
    data! { #[serde(tag = "type")] enum Host { Fixed { address: IpAddr } } }
    machine!(Hosts { all: Vec<Host> }, |state, host: Host| -> () { state.all.push(host) });

    let node = single::<Hosts>().start().await.expect("start");
    node.write(Host::Fixed { address: [10, 0, 0, 1].into() }).await.expect("write");
    node.take_snapshot().await.expect("take a snapshot");
}

/// The writer has the stack of a main thread, which is larger than the default of other threads.
#[test]
fn a_command_with_large_levels_fits_the_stacks_of_the_node() {
    data! { #[expect(clippy::large_enum_variant, reason = "it must fill the stack")] enum Tree { Leaf, Node { weights: [[u64; 32]; 8], next: Option<Box<Tree>> } } }
    machine!(Trees {}, |_state, _: Tree| -> () {});

    let write = async {
        let grow = |tree, _| Tree::Node { weights: [[0; 32]; 8], next: Some(Box::new(tree)) };
        let node = single::<Trees>().start().await.expect("start");
        node.write((0..50).fold(Tree::Leaf, grow)).await.expect("write");
    };
    let run = || tokio::runtime::Runtime::new().expect("start a runtime").block_on(write);
    let writer = std::thread::Builder::new().stack_size(8 << 20).spawn(run);
    writer.expect("spawn a thread").join().expect("the write succeeds");
}
