//! Tests of which programs may apply the data that another has written.

use std::collections::BTreeMap;
use std::io::Read;
use std::marker::PhantomData;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::time::Duration;

use balsa_raft_core::{Entry, EntryKind, Index, SnapshotMeta, Term};
use balsa_raft_machine::{
    Applier, Batch, BoxError, Commands, FORMAT, Outcome, Program, Replicated, Row, Session,
    SnapshotWriter, StateMachine,
};
use balsa_raft_storage::RawStateMachine;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

trait Data: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {}

impl<T: Clone + Serialize + DeserializeOwned + Send + Sync + 'static> Data for T {}

/// A program of version `V` with commands of type `C`, and a list of `T` as its state.
#[derive(Clone, Serialize, Deserialize)]
#[serde(bound = "T: Data")]
struct Machine<const V: u32, C, T = u8>(Vec<T>, PhantomData<C>);

impl<const V: u32, C, T> Default for Machine<V, C, T> {
    fn default() -> Self {
        Machine(Vec::new(), PhantomData)
    }
}

impl<const V: u32, C: Data, T: Data> Replicated for Machine<V, C, T> {
    type Command = C;
    type Reply = ();

    const VERSION: u32 = V;

    fn apply(&mut self, _: C) {}

    fn command_version(_: &C) -> u32 {
        V
    }
}

/// Defines serializable types.
macro_rules! data {
    ($($item:item)*) => { $(#[derive(Clone, Serialize, Deserialize)] $item)* };
}

#[test]
fn commands_can_only_get_variants_at_the_end() {
    data! {
        enum Old { Stop, Move { x: i32, y: i32 } }
        enum Appended { Stop, Move { x: i32, y: i32 }, Jump(u8) }
        enum Renamed { #[serde(rename = "Stop")] Halt, Move { x: Meters, y: Meters } }
        struct Meters(i32);
        enum Inserted { Stop, Jump(u8), Move { x: i32, y: i32 } }
        enum Removed { Stop }
        enum Swapped { Stop, Move { y: i32, x: i32 } }
        enum Unsigned { Stop, Move { x: i32, y: u32 } }
        enum Extended { Stop, Move { x: i32, y: i32, z: Option<i32> } }
    }

    assert_eq!(change_command::<Old, Appended>(), Ok(()));
    assert_eq!(change_command::<Old, Renamed>(), Ok(()));
    assert_rejected(change_command::<Old, Inserted>(), "`Command::Move` has moved");
    assert_rejected(change_command::<Old, Removed>(), "`Command::Move` was removed or renamed");
    assert_rejected(change_command::<Old, Swapped>(), "`Command::Move.x` has moved");
    assert_rejected(change_command::<Old, Unsigned>(), "`Command::Move.y` has changed from i32");
    assert_rejected(change_command::<Old, Extended>(), "`Command::Move.z` is a new field");
    assert_rejected(change_command::<[u8; 4], [u8; 5]>(), "from a tuple of 4 to a tuple of 5");
}

#[test]
fn a_state_can_get_fields_and_variants_anywhere() {
    data! {
        struct Old { count: u64, level: Level }
        enum Level { Low, High }
        struct New { #[serde(default)] name: String, level: Levels, count: u64 }
        enum Levels { Low, Medium, High }
        struct Renamed { #[serde(default)] total: u64, level: Level }
    }

    assert_eq!(change_state::<Old, New>(), Ok(()));
    assert_rejected(change_state::<Old, Renamed>(), "`State.0[].count` was removed or renamed");
    assert_rejected(change_state::<Old, (u64, Level)>(), "from a struct to a tuple of 2");
}

/// The new program reads both names, but writes only the one that the old program ignores.
#[test]
fn a_field_of_the_state_cannot_be_renamed_with_an_alias() {
    data! {
        struct Old { owner: Option<String> }
        struct Aliased { #[serde(alias = "owner")] holder: Option<String> }
        struct Extended { #[serde(alias = "owner")] holder: Option<String>, note: Option<String> }
    }

    assert_rejected(change_state::<Old, Aliased>(), "a field of `State.0[]` has a new alias");
    assert_rejected(change_state::<Old, Extended>(), "a field of `State.0[]` has a new alias");
    assert_eq!(change_state::<Aliased, Extended>(), Ok(()));
}

#[test]
fn a_change_is_found_behind_recursive_generic_and_validating_types() {
    data! {
        enum Tree<T> { Branch(Box<Tree<T>>, Box<Tree<T>>), Pair(Pair<T>), Leaf(T) }
        struct Pair<T> { left: Box<Tree<T>>, right: Option<Box<Pair<T>>> }

        #[derive(PartialEq, Eq, PartialOrd, Ord)]
        #[serde(try_from = "String")]
        struct Digits(String);

        #[serde(try_from = "u8")]
        struct Never(u8);

        struct Guarded<T> { never: Never, value: T }
    }

    impl TryFrom<String> for Digits {
        type Error = std::num::ParseIntError;

        fn try_from(text: String) -> Result<Digits, Self::Error> {
            text.parse::<u64>().map(|_| Digits(text))
        }
    }

    impl TryFrom<u8> for Never {
        type Error = &'static str;

        fn try_from(_: u8) -> Result<Never, &'static str> {
            Err("no sample is valid")
        }
    }

    type Awkward = (Tree<u8>, IpAddr, NonZeroU32, Duration);
    type Deep<T> = (Awkward, BTreeMap<Digits, Vec<Option<Guarded<Tree<T>>>>>);
    assert_eq!(change_command::<Deep<u16>, Deep<u16>>(), Ok(()));
    assert_rejected(
        change_command::<Deep<u16>, Deep<u32>>(),
        "`Command.1[value][]?.value::Leaf` has changed from u16 to u32",
    );
}

#[test]
fn an_older_program_reads_old_commands_of_a_newer_one() {
    data! {
        enum Old { Stop }
        enum Appended { Stop, Go }
        enum Inserted { Go, Stop }
    }

    assert_eq!(replay::<Machine<2, Appended>, Machine<1, Old>>(), Ok(()));
    assert_rejected(replay::<Machine<2, Inserted>, Machine<1, Old>>(), "`Command::Stop` has moved");
}

#[test]
fn types_that_would_not_be_read_back_are_rejected() {
    data! {
        #[serde(untagged)]
        enum Untagged { Number(u8), Text(String) }
    }

    fn check<S: Replicated>() -> Result<(), String> {
        Program::new::<S>().map(drop).map_err(|error| error.to_string())
    }

    assert_eq!(check::<Machine<1, Option<Option<u8>>, Untagged>>(), Ok(()));
    assert_rejected(check::<Machine<1, (u8, Untagged)>>(), "`Command.1` needs a self-describing");
    assert_rejected(check::<Machine<1, u8, Option<Option<u8>>>>(), "in `State.0[]` back as `None`");
    assert_rejected(check::<Machine<0, u8>>(), "versions begin at 1");
}

/// The wrong program may write before it has received any data, which would have stopped it.
#[test]
fn the_write_of_an_incompatible_program_is_skipped() {
    type Right = Machine<1, u8>;
    type Wrong = Machine<2, String>;

    let wrong = Commands::encode::<Wrong>(["not a number".to_owned()]).expect("encode");
    let entries = [entry::<Right>(1, Commands::empty(1)), entry::<Wrong>(2, wrong)];
    let mut applier = open::<Right>();
    let mut outcomes = Vec::new();
    applier.apply(&entries, &|_| true, &mut outcomes).expect("apply");

    assert_eq!(outcomes, [Some(Outcome::Applied(vec![])), Some(Outcome::Expired)]);
    assert_eq!(applier.data_version(), 1);
}

#[test]
fn a_machine_on_disk_keeps_the_version_in_its_rows() {
    struct Database<const V: u32>(BTreeMap<u64, Vec<u8>>);

    impl<const V: u32> StateMachine for Database<V> {
        type Command = ();
        type Reply = ();

        const VERSION: u32 = V;

        fn rows(&self) -> Result<Vec<Row>, BoxError> {
            Ok(self.0.clone().into_iter().collect())
        }

        fn apply_batch(&mut self, batch: Batch<'_, Self>) -> Result<(), BoxError> {
            for (key, value) in batch.apply(Ok)? {
                match value {
                    Some(value) => self.0.insert(key, value),
                    None => self.0.remove(&key),
                };
            }
            Ok(())
        }

        fn prepare_snapshot(&self) -> Result<SnapshotWriter, BoxError> {
            Err("not needed".into())
        }

        fn restore_snapshot(&mut self, _: &mut dyn Read) -> Result<(), BoxError> {
            Err("not needed".into())
        }
    }

    fn reopen<const V: u32>(rows: &BTreeMap<u64, Vec<u8>>) -> Result<Applier<Database<V>>, String> {
        let opened = Applier::open(Database(rows.clone()), SnapshotMeta::default(), None);
        opened.map_err(|error| error.to_string())
    }

    // A late write of version 1 does not lower the version.
    let mut applier = reopen::<2>(&BTreeMap::new()).expect("open the machine");
    for (index, version) in [(1, 1), (2, 2), (3, 1)] {
        let entry = entry::<Database<2>>(index, Commands::empty(version));
        applier.apply(&[entry], &|_| true, &mut Vec::new()).expect("apply");
    }

    let rows = &applier.state().0;
    assert_eq!(reopen::<3>(rows).map(|applier| applier.data_version()), Ok(2));
    assert_rejected(reopen::<1>(rows).map(drop), "the data has version 2");
}

fn change_command<Old: Data, New: Data>() -> Result<(), String> {
    replay::<Machine<1, Old>, Machine<2, New>>()
}

fn change_state<Old: Data, New: Data>() -> Result<(), String> {
    replay::<Machine<1, u8, Old>, Machine<2, u8, New>>()
}

/// Lets `Reader` apply the first entry of a cluster, which `Writer` has written in version 1.
fn replay<Writer: Replicated, Reader: Replicated + Default>() -> Result<(), String> {
    let entries = [entry::<Writer>(1, Commands::empty(1))];
    open::<Reader>().apply(&entries, &|_| true, &mut Vec::new()).map_err(|error| error.to_string())
}

fn open<S: Replicated + Default>() -> Applier<S> {
    Applier::open(S::default(), SnapshotMeta::default(), None).expect("open the machine")
}

/// An entry that raises the version of the data.
fn entry<S: StateMachine>(index: u64, commands: Commands) -> Entry {
    let mut write = Session::new(index, 1000).begin(commands, None);
    write.raise_version(&Program::new::<S>().expect("a valid program"));
    Entry {
        term: Term(1),
        index: Index(index),
        kind: EntryKind::COMMAND,
        format: FORMAT,
        payload: write.payload(Index::ZERO),
        request: None,
    }
}

#[track_caller]
fn assert_rejected(result: Result<(), String>, expected: &str) {
    let error = result.expect_err(expected);
    assert!(error.contains(expected), "{error}");
}
