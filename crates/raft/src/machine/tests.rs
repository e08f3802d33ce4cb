//! Tests of the reply table, and of what other versions write to the log.

use std::sync::Arc;

use balsa_raft_core::{Entry, EntryKind, Index, SnapshotMeta, Term};
use balsa_raft_storage::{RawStateMachine, StorageError};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::*;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Total(u8);

impl Replicated for Total {
    type Command = u8;
    type Reply = u8;

    fn apply(&mut self, amount: u8) -> u8 {
        self.0 += amount;
        self.0
    }

    fn codec() -> impl Codec {
        Postcard
    }
}

fn program() -> Program<Total> {
    Program::new().expect("the program is valid")
}

fn encode(amounts: impl IntoIterator<Item = u8>) -> Commands {
    let mut commands = Commands::default();
    for amount in amounts {
        program().encode(&amount, 1, &mut commands).expect("encode");
    }
    commands
}

fn open() -> Applier {
    let state = TypedState { state: Total(0), program: Arc::new(program()) };
    Applier::open(Box::new(state), Arc::new(program()), SnapshotMeta::default(), None)
        .expect("open the machine")
}

fn apply(
    applier: &mut Applier,
    format: u8,
    payload: &[u8],
) -> Result<Outcome<Vec<u8>>, StorageError> {
    let index = applier.applied_index().next();
    let payload = Bytes::copy_from_slice(payload);
    let entry =
        Entry { term: Term(1), index, kind: EntryKind::COMMAND, format, payload, request: None };
    let mut outcomes = Vec::new();
    applier.apply(&[entry], &|_| true, &mut outcomes)?;
    Ok(outcomes.remove(0).expect("a command has an outcome").map(AnyReplies::downcast))
}

#[test]
fn golden_bytes() {
    let mut session = Session::new(9, 100);
    let commands = || encode([5_u8]);
    let plain = session.begin(commands(), None).payload(Index(7));
    let command = [1, 0, 0, 0, 1, 0, 0, 0, 5, 98, 2, 198, 95, 99, 2, 198, 95, 0, 0, 0, 0];
    assert_eq!(plain, [&[0, 9, 0, 0, 7, 100, 0, 1][..], &command].concat());
    let keyed = session.begin(commands(), Some(b"k".to_vec())).payload(Index(7));
    assert_eq!(keyed, [&[1, 1, b'k', 7, 100, 0, 1][..], &command].concat());
}

#[test]
fn an_unknown_command_changes_nothing_and_says_to_upgrade() {
    let longer = [0, 9, 0, 0, 0, 100, 0, 1, 2, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5, 5];
    for (format, payload) in
        [(FORMAT, &longer[..]), (FORMAT, &longer[..10]), (FORMAT, &[2]), (MARK_FORMAT + 1, &[])]
    {
        let mut applier = open();
        let validator = applier.validator();
        let bytes = Bytes::copy_from_slice(payload);
        assert!(!validator.knows_format(format) || !validator.can_decode(format, &bytes));

        let error = apply(&mut applier, format, payload).expect_err("unknown");
        assert!(error.to_string().ends_with("upgrade this node"), "{error}");
        assert_eq!(
            (applier.applied_index(), applier.state().downcast::<Total>().0),
            (Index::ZERO, 0)
        );
    }
}

#[test]
fn finished_writes_leave_the_table_and_a_late_copy_is_skipped() {
    let mut applier = open();
    let mut session = Session::new(1, u64::MAX);
    let mut payloads = Vec::new();
    for _ in 0..100 {
        let mut write = session.begin(encode([1_u8]), None);
        payloads.push(write.payload(applier.applied_index()));
        apply(&mut applier, FORMAT, &payloads[payloads.len() - 1]).expect("apply");
        session.finish(&write);
    }
    assert!(applier.table_bytes() < 300, "only the last write is in the table");
    assert_eq!(apply(&mut applier, FORMAT, &payloads[0]).expect("apply"), Outcome::Expired);
    assert_eq!(applier.state().downcast::<Total>().0, 100);
}

#[test]
fn writes_without_a_key_do_not_evict_keys() {
    let mut applier = open();
    let mut session = Session::new(1, 1000);
    let mut write = |key: Option<Vec<u8>>| {
        let mut write = session.begin(encode([1_u8]), key);
        let payload = write.payload(applier.applied_index());
        apply(&mut applier, FORMAT, &payload).expect("apply")
    };
    write(Some(b"key".to_vec()));
    // None of these finishes, so they fill their part of the table.
    (0..50).for_each(|_| drop(write(None)));
    assert_eq!(write(Some(b"key".to_vec())), Outcome::Duplicate(vec![1]));
}

#[test]
fn a_resolution_finds_the_write_or_cancels_it() {
    for arrives_first in [true, false] {
        let mut applier = open();
        let mut session = Session::new(1, u64::MAX);
        let mut write = session.begin(encode([1_u8, 2, 4]), None);
        let delayed = write.payload(Index::ZERO);
        let unresolved = session.abandon(&write, 3, 0).expect("the write has no key");
        if arrives_first {
            apply(&mut applier, FORMAT, &delayed).expect("apply");
        }

        // Later writes do not report the abandoned one as finished.
        for _ in 0..3 {
            let mut later = session.begin(Commands::default(), None);
            apply(&mut applier, FORMAT, &later.payload(Index::ZERO)).expect("apply");
            session.finish(&later);
        }

        let mut other_session = Session::new(2, u64::MAX);
        for _ in 0..2 {
            let payload = other_session.begin_resolution(&unresolved).payload(Index(3));
            let outcome = apply(&mut applier, FORMAT, &payload).expect("apply");
            let (Outcome::Applied(replies) | Outcome::Duplicate(replies)) = outcome else {
                panic!("{outcome:?}");
            };
            let expected =
                if arrives_first { Resolution::Applied(vec![3]) } else { Resolution::NotApplied };
            assert_eq!(unresolved.for_command(1).resolution(replies), expected);

            apply(&mut applier, FORMAT, &delayed).expect("apply");
            assert_eq!(applier.state().downcast::<Total>().0, if arrives_first { 7 } else { 0 });
        }
    }
}

#[test]
fn a_full_table_drops_large_replies_then_rejects_keys_until_some_expire() {
    let mut applier = open();
    let mut session = Session::new(1, 1000);
    let mut write = |key: u8, commands: usize, expired_through: u64| {
        let commands = encode(vec![0_u8; commands]);
        let mut write = session.begin(commands, Some(vec![key]));
        write.expire_keys_through(Index(expired_through));
        let payload = write.payload(applier.applied_index());
        apply(&mut applier, FORMAT, &payload).expect("apply")
    };

    write(1, 1, 0);
    write(2, 985, 0);
    assert_eq!(write(2, 1, 0), Outcome::Duplicate(vec![0; 985]));
    write(3, 1, 0);
    assert_eq!(write(2, 1, 0), Outcome::ReplyUnavailable);

    assert_eq!(write(4, 1, 0), Outcome::Applied(vec![0]));
    assert_eq!(write(5, 1, 0), Outcome::TooManyKeys);
    assert_eq!(write(1, 1, 0), Outcome::Duplicate(vec![0]));

    // The first key has outlived its window.
    assert_eq!(write(5, 1, 1), Outcome::Applied(vec![0]));
    assert_eq!(write(6, 1, 1), Outcome::TooManyKeys);
}

/// Two releases may encode a reply differently, and must still apply the same writes.
#[test]
fn the_size_of_replies_does_not_decide_which_keys_are_known() {
    let applied_again = |replies: usize| {
        let mut applier = open();
        let mut session = Session::new(1, 1000);
        let keys = [1, 2, 3, 4, 1, 5, 2, 1];
        keys.map(|key| {
            let mut write = session.begin(encode(vec![0; replies]), Some(vec![key]));
            write.expire_keys_through(applier.applied_index());
            let payload = write.payload(applier.applied_index());
            matches!(apply(&mut applier, FORMAT, &payload), Ok(Outcome::Applied(_)))
        })
    };
    assert_eq!(applied_again(1), [true, true, true, true, false, true, false, true]);
    assert_eq!(applied_again(400), applied_again(1));
}

#[test]
fn a_cancelled_write_stays_cancelled_when_replies_are_dropped() {
    let mut applier = open();
    let mut session = Session::new(1, 1000);
    let write = session.begin(encode([1]), None);
    let unresolved = session.abandon(&write, 1, 0).expect("the write has no key");

    for _ in 0..2 {
        let payload = session.begin_resolution(&unresolved).payload(Index::ZERO);
        let outcome = apply(&mut applier, FORMAT, &payload).expect("apply");
        assert!(
            matches!(outcome, Outcome::Applied(none) | Outcome::Duplicate(none) if none.is_empty())
        );

        let large = session.begin(encode([0; 2000]), None).payload(applier.applied_index());
        apply(&mut applier, FORMAT, &large).expect("apply");
    }
}
