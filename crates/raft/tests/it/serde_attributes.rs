//! Sends random values with serde's common attributes through a write, a snapshot, a restart and a
//! backup. Every replica must end with exactly the values that were accepted.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::marker::PhantomData;

use balsa_raft::testing::TestCluster;
use balsa_raft::{Codec, MessagePack, Postcard, Replicated, ReplicationError};
use proptest::collection::{btree_map, hash_map, hash_set, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use serde::{Deserialize, Serialize};

use crate::support::hosts::single;
use crate::support::machines::data;

data! {
    /// Has one variant for each attribute, so that one state machine tests all of them.
    enum Value {
        External(External),
        Internal(Internal),
        Adjacent(Adjacent),
        Untagged(Untagged),
        SkippedVariant(SkippedVariant),
        Renamed(Renamed),
        Defaults(Defaults),
        Skipped(Skipped),
        Flattened(Flattened),
        Transparent(Transparent),
        Converted(Converted),
        Options(Option<Option<u8>>, Option<()>),
        Collections(HashMap<(u8, i8), String>, HashSet<u16>, Vec<u8>),
        Numbers(i128, u128, f32, f64, char),
    }

    enum External { Unit, Newtype(u8), Tuple(u8, String), Struct { amount: u8 } }

    #[serde(tag = "type")]
    enum Internal { Unit, Struct { amount: u8 }, Newtype(Renamed), Number(u8), #[serde(other)] Other }

    #[serde(tag = "type", content = "content")]
    enum Adjacent { Unit, Newtype(Option<u8>), Tuple(u8, String) }

    #[serde(untagged)]
    enum Untagged { Small(u8), Large(u64), Text(String), Struct { amount: u8 }, Alike { amount: u8 } }

    enum SkippedVariant { #[serde(skip)] Local, Deposit(u8), Withdraw(u8) }

    #[serde(rename_all = "camelCase", deny_unknown_fields)]
    struct Renamed { first_name: String, #[serde(rename = "n", alias = "number")] count: u8 }

    struct Defaults {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        note: Option<u8>,
        #[serde(default = "five", skip_serializing_if = "is_zero")]
        retries: u8,
        amount: u8,
    }

    struct Skipped {
        #[serde(skip)]
        both: u8,
        #[serde(default, skip_serializing)]
        written: u8,
        #[serde(skip_deserializing)]
        read: u8,
    }

    struct Flattened { a: u8, #[serde(flatten)] rest: BTreeMap<String, u8> }

    #[serde(transparent)]
    struct Transparent { text: String }

    /// Loses the lowest bit.
    #[serde(from = "u8", into = "u8")]
    struct Converted(u8);
}

fn five() -> u8 {
    5
}

fn is_zero(number: &u8) -> bool {
    *number == 0
}

impl From<u8> for Converted {
    fn from(half: u8) -> Converted {
        Converted(half * 2)
    }
}

impl From<Converted> for u8 {
    fn from(Converted(number): Converted) -> u8 {
        number / 2
    }
}

/// Numbers and texts are small, so that empty and equal values are common.
fn value() -> impl Strategy<Value = Value> {
    let number = || 0..3_u8;
    let text = || (0..3_usize).prop_map(|length| "a".repeat(length));
    let renamed =
        move || (text(), number()).prop_map(|(first_name, count)| Renamed { first_name, count });

    let enums = (number(), text(), renamed(), option::of(number())).prop_flat_map(
        |(amount, text, renamed, note)| {
            proptest::sample::select(vec![
                Value::External(External::Unit),
                Value::External(External::Newtype(amount)),
                Value::External(External::Tuple(amount, text.clone())),
                Value::External(External::Struct { amount }),
                Value::Internal(Internal::Unit),
                Value::Internal(Internal::Struct { amount }),
                Value::Internal(Internal::Newtype(renamed)),
                Value::Internal(Internal::Number(amount)),
                Value::Internal(Internal::Other),
                Value::Adjacent(Adjacent::Unit),
                Value::Adjacent(Adjacent::Newtype(note)),
                Value::Adjacent(Adjacent::Tuple(amount, text.clone())),
                Value::Untagged(Untagged::Small(amount)),
                Value::Untagged(Untagged::Large(u64::from(amount) << 8)),
                Value::Untagged(Untagged::Text(text)),
                Value::Untagged(Untagged::Struct { amount }),
                Value::Untagged(Untagged::Alike { amount }),
                Value::SkippedVariant(SkippedVariant::Local),
                Value::SkippedVariant(SkippedVariant::Deposit(amount)),
                Value::SkippedVariant(SkippedVariant::Withdraw(amount)),
            ])
        },
    );
    let collections =
        (hash_map(any::<(u8, i8)>(), text(), 0..5), hash_set(any::<u16>(), 0..5), any::<Vec<u8>>());

    prop_oneof![
        8 => enums,
        1 => renamed().prop_map(Value::Renamed),
        1 => (option::of(number()), number(), number())
            .prop_map(|(note, retries, amount)| Value::Defaults(Defaults { note, retries, amount })),
        1 => (0..2_u8, 0..2_u8, 0..2_u8)
            .prop_map(|(both, written, read)| Value::Skipped(Skipped { both, written, read })),
        1 => (number(), btree_map(text(), number(), 0..3))
            .prop_map(|(a, rest)| Value::Flattened(Flattened { a, rest })),
        1 => text().prop_map(|text| Value::Transparent(Transparent { text })),
        1 => number().prop_map(|number| Value::Converted(Converted(number))),
        1 => any::<(Option<Option<u8>>, Option<()>)>()
            .prop_map(|(nested, unit)| Value::Options(nested, unit)),
        1 => collections.prop_map(|(map, set, bytes)| Value::Collections(map, set, bytes)),
        1 => any::<(i128, u128, f32, f64, char)>()
            .prop_map(|(a, b, c, d, e)| Value::Numbers(a, b, c, d, e)),
    ]
}

/// Keeps all commands, which are encoded with `C`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(bound = "")]
struct CommandLog<C> {
    values: Vec<Value>,
    #[serde(skip)]
    codec: PhantomData<C>,
}

impl<C> PartialEq for CommandLog<C> {
    fn eq(&self, other: &CommandLog<C>) -> bool {
        self.values == other.values
    }
}

impl<C: Codec + Clone + Default + Send + Sync + 'static> Replicated for CommandLog<C> {
    type Command = Value;
    type Reply = ();

    fn apply(&mut self, value: Value) {
        self.values.push(value);
    }

    fn codec() -> impl Codec {
        C::default()
    }
}

#[test]
fn with_the_default_codec_replicas_are_equal_or_there_is_an_error() {
    check_codec::<MessagePack>();
}

#[test]
fn with_postcard_replicas_are_equal_or_there_is_an_error() {
    check_codec::<Postcard>();
}

fn check_codec<C: Codec + Clone + Default + Send + Sync + 'static>() {
    let runtime = tokio::runtime::Runtime::new().expect("start a runtime");
    let config =
        Config { cases: 4, max_shrink_iters: 50, failure_persistence: None, ..Config::default() };

    // A failure prints the values.
    let result = TestRunner::new(config).run(&vec(value(), 150), |values| {
        runtime.block_on(check_commands::<C>(&values));
        runtime.block_on(check_states::<C>(&values[..20]));
        Ok(())
    });
    result.unwrap_or_else(|error| panic!("{error}"));
}

async fn check_commands<C: Codec + Clone + Default + Send + Sync + 'static>(values: &[Value]) {
    let mut cluster = TestCluster::<CommandLog<C>>::start(3).await;
    cluster.allow_invalid_snapshots();
    let mut accepted = Vec::new();
    for value in values {
        match cluster.node(0).write(value.clone()).await {
            Ok(()) => accepted.push(value.clone()),
            Err(ReplicationError::Encoding(_)) => {}
            Err(error) => panic!("{value:?}: {error}"),
        }
    }
    assert!(!accepted.is_empty() && accepted.len() < values.len(), "some values are lossy");

    // Node 1 restarts from its log, and node 2 from a snapshot if the state allows one. Postcard
    // accepts some commands that the snapshot's encoding would lose.
    cluster.node(2).read(|_| ()).await.expect("read");
    let has_snapshot = cluster.node(2).take_snapshot().await.is_ok();
    assert!(has_snapshot || C::NAME != MessagePack::NAME);
    for number in 1..3 {
        cluster.crash(number).await;
        cluster.restart(number).await;
    }
    for number in 0..3 {
        let values = cluster.node(number).read(|history| history.values.clone()).await;
        assert_eq!(values.as_ref(), Ok(&accepted), "node {number}");
    }

    let directory = tempfile::tempdir().expect("create temp dir");
    let backup = directory.path().join("backup");
    assert_eq!(cluster.node(0).backup_to_file(&backup).await.is_ok(), has_snapshot);
    if has_snapshot {
        let restored =
            single::<CommandLog<C>>().restore_from(backup).start().await.expect("restore");
        assert_eq!(restored.read(|history| history.values.clone()).await, Ok(accepted));
    }
}

/// A lossy value cannot be a command, but `apply` or an import can still put it into the state.
async fn check_states<C: Codec + Clone + Default + Send + Sync + 'static>(values: &[Value]) {
    for value in values {
        let history = CommandLog::<C> { values: vec![value.clone()], codec: PhantomData };
        match single().start_with(|_| Ok(history)).await {
            Ok(node) => {
                let restored = node.read(|history| history.values.clone()).await;
                assert_eq!(restored, Ok(vec![value.clone()]));
            }
            Err(error) => assert!(error.to_string().contains("the state"), "{value:?}: {error}"),
        }
    }
}
