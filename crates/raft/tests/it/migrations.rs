//! Tests of releases that change a type, and of the samples that check a release.

use std::collections::BTreeSet;
use std::io::Read;

use balsa_raft::testing::{Samples, TestCluster};
use balsa_raft::{BoxError, DataDir, MessagePack, Migration, NodeError, ReplicationError};
use balsa_testkit::wait::until;

use crate::support::deploy;
use crate::support::hosts::{on_trial, single};
use crate::support::machines::{assert_fails, data, machine};

data! {
    struct Add(u32);
    enum Command { Add(u32), Reset }
}

machine!(First { total: u64 }, |state, add: Add| -> u64 {
    state.total += u64::from(add.0);
    state.total
});

fn execute(total: &mut u64, command: Command) -> u64 {
    match command {
        Command::Add(amount) => *total += u64::from(amount),
        Command::Reset => *total = 0,
    }
    *total
}

fn downgrade(command: &Command) -> Option<Add> {
    match command {
        Command::Add(amount) => Some(Add(*amount)),
        Command::Reset => None,
    }
}

machine!(Second { sum: u64 }, |state, command: Command| -> u64 { execute(&mut state.sum, command) }
    const VERSION: u32 = 2;

    fn migrations() -> Vec<Migration<Second>> {
        vec![
            Migration::commands(1, |Add(amount)| Command::Add(amount), downgrade),
            Migration::state(1, |First { total }| Second { sum: total }, |new| First { total: new.sum }),
        ]
    }
);

// A later release, which has removed the migrations.
machine!(Third { sum: u64 }, |state, command: Command| -> u64 { execute(&mut state.sum, command) }
    const VERSION: u32 = 3;
    fn migrations() -> Vec<Migration<Third>> { vec![Migration::removed(1)] }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_and_a_backup_both_lead_to_the_new_types() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let backup = directory.path().join("backup");
    let data_dir = DataDir::in_memory();
    let old = single::<First>().data_dir(data_dir.clone()).start().await.expect("start");
    old.write(Add(5)).await.expect("write");
    old.backup_to_file(&backup).await.expect("back up");
    old.write(Add(1)).await.expect("write");
    // A clean stop would leave no command to migrate.
    old.replica().workers.stop_because(NodeError::Crashed);
    old.wait().await.expect_err("the node has crashed");

    let third = || single::<Third>().data_dir(data_dir.clone()).start();
    assert_fails(third().await, "removed too early");

    let restored = single::<Second>().restore_from(&backup).start().await.expect("restore");
    assert_eq!(restored.write(Command::Add(1)).await, Ok(6));
    assert_eq!(restored.write(Command::Reset).await, Ok(0));

    let new = single::<Second>().data_dir(data_dir.clone()).start().await.expect("upgrade");
    assert_eq!(new.write(Command::Add(1)).await, Ok(7));
    new.finalize_upgrade().await.expect("finalize");
    new.take_snapshot().await.expect("take a snapshot");
    new.stop().await.expect("stop");
    assert_eq!(third().await.expect("upgrade").write(Command::Add(1)).await, Ok(8));
}

#[tokio::test(flavor = "multi_thread")]
async fn migrations_may_be_listed_newest_first() {
    machine!(Newest { count: u64 }, |state, command: Command| -> u64 { execute(&mut state.count, command) }
        const VERSION: u32 = 3;

        fn migrations() -> Vec<Migration<Newest>> {
            vec![
                Migration::commands(2, |command| command, |command: &Command| Some(command.clone())),
                Migration::state(2, |Second { sum }| Newest { count: sum }, |new| Second { sum: new.count }),
                Migration::commands(1, |Add(amount)| Command::Add(amount), downgrade),
                Migration::state(1, |First { total }| Newest { count: total }, |new| First { total: new.count }),
            ]
        }
    );

    let mut cluster = TestCluster::<First>::start(3).await;
    let node = deploy::<Newest>(&mut cluster, 0).await;
    assert_eq!(node.write(Command::Add(5)).await, Ok(5));

    cluster.snapshot().await;
    cluster.crash(0).await;
    cluster.restart(0).await;
    assert_eq!(cluster.check_replicas(|old| old.total).await, Ok(5));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migrated_node_writes_the_old_types_until_the_data_is_upgraded() {
    let mut cluster = TestCluster::<First>::start(3).await;
    let node = deploy::<Second>(&mut cluster, 0).await;
    assert_eq!(node.write(Command::Add(5)).await, Ok(5));
    let needs_upgrade = ReplicationError::NeedsUpgrade { needed: 2, cluster: 1 };
    assert_eq!(node.write(Command::Reset).await, Err(needs_upgrade));

    cluster.snapshot().await;
    cluster.crash(0).await;
    cluster.restart(0).await;
    assert_eq!(cluster.check_replicas(|old| old.total).await, Ok(5));

    for number in 0..3 {
        deploy::<Second>(&mut cluster, number).await;
    }
    let node = cluster.node_as::<Second>(0);
    until("the first new command", async || node.write(Command::Reset).await).await;
    assert_eq!(node.write(Command::Add(2)).await, Ok(2));
    assert_eq!(node.format_versions().data, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_that_loses_data_is_an_error() {
    machine!(Lossy { total: u64 }, |state, amount: u64| -> () { state.total += amount }
        const VERSION: u32 = 2;

        fn migrations() -> Vec<Migration<Lossy>> {
            vec![
                Migration::commands(1, |amount: u16| amount.into(), |amount| Some(*amount as u16)),
                Migration::state(1, |total: u8| Lossy { total: total.into() }, |new| new.total as u8),
            ]
        }
    );

    let node = on_trial(single::<Lossy>()).start().await.expect("start");
    assert_fails(node.write(70_000).await, "a migration that loses data");
    node.write(300).await.expect("write");
    assert_fails(node.take_snapshot().await, "a migration that loses data");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_needs_a_higher_version() {
    machine!(Forgetful {}, |_state, _: Command| -> () {}
        fn migrations() -> Vec<Migration<Forgetful>> {
            vec![Migration::commands(1, |Add(amount)| Command::Add(amount), downgrade)]
        }
    );
    assert_fails(single::<Forgetful>().start().await, "raise `VERSION` above it");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_that_forgets_an_index_does_not_start() {
    machine!(Indexed { sum: u64, #[serde(skip)] index: BTreeSet<u64> }, |_state, _: Add| -> () {}
        const VERSION: u32 = 2;

        fn restore(snapshot: &mut impl Read) -> Result<Indexed, BoxError> {
            let Indexed { sum, .. } = MessagePack.read(snapshot)?;
            Ok(Indexed { sum, index: [sum].into() })
        }

        fn migrations() -> Vec<Migration<Indexed>> {
            let upgrade = |First { total }| Indexed { sum: total, index: BTreeSet::new() };
            vec![Migration::state(1, upgrade, |new| First { total: new.sum })]
        }
    );

    let data_dir = DataDir::in_memory();
    let old = single::<First>().data_dir(data_dir.clone()).start().await.expect("start");
    old.stop().await.expect("stop");
    assert_fails(single::<Indexed>().data_dir(data_dir).start().await, "does not rebuild");
}

#[test]
fn a_new_untagged_variant_does_not_capture_an_old_command() {
    data! {
        #[serde(untagged)]
        enum Old { Deposit { amount: u64 } }

        #[serde(untagged)]
        enum New { Hold { amount: u64, until: Option<u64> }, Deposit { amount: u64 } }
    }
    machine!(Released {}, |_state, _: Old| -> () {});
    machine!(Next {}, |_state, _: New| -> () {}
        const VERSION: u32 = 2;
        fn command_version(new: &New) -> u32 { if matches!(new, New::Hold { .. }) { 2 } else { 1 } }
    );

    let samples = Samples::record(Released {}, [Old::Deposit { amount: 10 }], 1).expect("record");
    assert_fails(samples.replay::<Next>(), "decodes to a command whose `command_version` is 2");
}

fn samples_of_first() -> Samples {
    Samples::record(First::default(), [Add(5), Add(7)], 1).expect("record")
}

#[test]
fn samples_pass_between_compatible_releases_in_both_directions() {
    let file = tempfile::NamedTempFile::new().expect("create temp file");
    samples_of_first().save(&file).expect("save");
    let rewritten = Samples::load(&file).expect("load").replay::<Second>().expect("upgrade");
    rewritten.replay::<First>().expect("roll back");

    let commands = [Command::Add(1), Command::Reset, Command::Add(2)];
    let record = |version| Samples::record(Second::default(), commands.clone(), version);
    record(1).expect("record").replay::<First>().expect("the reset is left out");
    assert!(record(2).expect("record").replay::<First>().is_err());
}

#[test]
fn samples_find_the_mistakes_that_a_cluster_cannot_find_in_advance() {
    machine!(Doubling { total: u64 }, |state, add: Add| -> () {
        state.total += 2 * u64::from(add.0)
    });
    assert_fails(samples_of_first().replay::<Doubling>(), "command 0: it has another effect");

    machine!(TooHigh { total: u64 }, |state, add: Add| -> () { state.total += u64::from(add.0) }
        const VERSION: u32 = 2;
        fn command_version(_: &Add) -> u32 { 2 }
    );
    assert_fails(samples_of_first().replay::<TooHigh>(), "`command_version` is 2");

    data! {
        enum Old { Add(u32) }

        #[derive(Default)]
        #[serde(deny_unknown_fields)]
        struct Strict { total: u64 }

        #[derive(Default)]
        struct Grown { total: u64, #[serde(default)] resets: u64 }
    }
    machine!(Released { inner: Strict }, |_state, _: Old| -> () {});
    machine!(SameVersion { inner: Strict }, |_state, _: Command| -> () {});
    machine!(NewField { inner: Grown }, |_state, _: Old| -> () {} const VERSION: u32 = 2;);

    let samples = Samples::record(SameVersion::default(), [Command::Reset], 1).expect("record");
    assert_fails(samples.replay::<Released>(), "unknown variant `Reset`");
    let samples = Samples::record(NewField::default(), [Old::Add(1)], 1).expect("record");
    assert_fails(samples.replay::<Released>(), "unknown field `resets`");
}
