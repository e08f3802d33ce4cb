//! A standby and a replayed backup reproduce their source.

use std::io::Cursor;

use balsa_kv_statemachine::backup::{BackupError, BackupReplay, import_standby};
use balsa_kv_statemachine::standby::{
    ArchivePosition, Cutover, KeyChange, Replay, RevisionChanges, StandbyCommand, StandbyError,
    StandbyStatus,
};
use balsa_kv_statemachine::watch::{Event, WatchRequest, WatchUpdate};
use balsa_kv_statemachine::{
    GrantLeaseRequest, KeyRange, KeyValue, KvError, KvView, LeaseId, Operation, PutRequest,
    RangeRequest, Response, Revision,
};
use balsa_raft_core::Random;
use bytes::Bytes;

use crate::backups::{export, restored};
use crate::support::{Node, membership, random};
use crate::watch::{stream, updates};

#[test]
fn a_standby_has_the_history_and_the_leases_of_its_source() {
    for seed in 0..12 {
        let mut rng = Random::new(seed);
        let mut source = Node::new();
        write_randomly(&mut source, &mut rng, 30);
        let mut standby = standby_of(&source);

        for round in 0..8 {
            // The replay overlaps with what the standby has.
            let first = standby.view().revision() + 1 - rng.below(3) as i64;
            write_randomly(&mut source, &mut rng, 20);
            execute(&mut standby, replay(changes_from(&source, first.max(2)))).unwrap();
            execute(&mut standby, StandbyCommand::SetLeases(grants(&source.view()))).unwrap();

            let at = format!("seed {seed}, round {round}");
            assert_eq!(
                standby.view().hash_kv(0).unwrap(),
                source.view().hash_kv(0).unwrap(),
                "{at}"
            );
            assert_eq!(contents(&standby.view()), contents(&source.view()), "{at}");
            standby = standby.restart().unwrap();
        }
    }
}

/// A replay makes many revisions, and a crash may leave any number of them.
#[test]
fn a_replay_that_is_applied_again_after_a_crash_gives_the_same_state() {
    let mut partial_states = 0;
    for seed in 0..6 {
        let mut rng = Random::new(seed);
        let mut source = Node::new();
        write_randomly(&mut source, &mut rng, 30);
        let mut standby = standby_of(&source);
        standby.machine.set_commit_bytes(0);

        let first = source.view().revision() + 1;
        write_randomly(&mut source, &mut rng, 25);
        let commands = [
            replay(changes_from(&source, first)),
            StandbyCommand::SetLeases(grants(&source.view())),
        ];

        for command in commands {
            let entry = standby.entry(Operation::Standby(Box::new(command)));
            let before = (standby.store.commits().len(), standby.view().state_hash().unwrap());
            let reply = standby.apply(std::slice::from_ref(&entry)).unwrap();

            let commits = standby.store.commits();
            for kept in before.0..commits.len() {
                let at = format!("seed {seed}, after {kept} commits");
                let mut recovered = Node::recover(&commits[..kept]);
                partial_states += u32::from(recovered.view().state_hash().unwrap() != before.1);

                assert_eq!(recovered.apply(std::slice::from_ref(&entry)).unwrap(), reply, "{at}");
                let [found, expected] = [&recovered, &standby]
                    .map(|node| (node.view().state_hash().unwrap(), node.view().keyspace_bytes()));
                assert_eq!(found, expected, "{at}");
            }
        }
    }
    assert!(partial_states > 50, "only {partial_states} crashes were within a command");
}

#[test]
fn a_revision_that_does_not_fit_stops_the_standby_before_it() {
    let put = |key: &'static str, create, version| KeyChange {
        key: key.into(),
        create_revision: Revision(create),
        version,
        ..KeyChange::default()
    };
    let delete = |key| put(key, 0, 0);

    for (changes, why) in [
        (vec![put("b", 3, 1), put("a", 2, 3)], "writes version 3 of \"a\""),
        (vec![put("a", 3, 1)], "instead of version 2, created at revision 2"),
        (vec![delete("a"), delete("a")], "deletes \"a\", which does not exist"),
        (vec![put("", 3, 1)], "writes version 1 of \"\""),
        (vec![], "has no changes"),
    ] {
        let mut standby = standby_of(&Node::new());
        let fits = RevisionChanges { revision: Revision(2), changes: vec![put("a", 2, 1)] };
        let revisions = vec![fits, RevisionChanges { revision: Revision(3), changes }];
        let status = execute(&mut standby, replay(revisions)).unwrap();

        let divergence = status.standby.unwrap().divergence.unwrap();
        assert!(divergence.contains(why), "{divergence}");
        assert_eq!((status.revision, standby.view().key_count()), (Revision(2), 1));

        let mut standby = standby.restart().unwrap();
        for command in [replay(Vec::new()), prepare(2), StandbyCommand::Promote(Revision(2))] {
            assert_eq!(execute(&mut standby, command), Err(StandbyError::Diverged.into()));
        }
        let forced = execute(&mut standby, StandbyCommand::ForcePromote { revision_bump: 10 });
        assert_eq!(forced, Ok(StandbyStatus { revision: Revision(12), standby: None }));
        assert_eq!(standby.view().compact_revision(), 12);
    }
}

#[test]
fn only_a_prepared_cutover_promotes_and_only_then_are_writes_accepted() {
    let put = || Operation::Put(PutRequest::new("key", "value"));
    let promote = |revision| StandbyCommand::Promote(Revision(revision));
    let rejected = |error: StandbyError| Err(KvError::from(error));

    let mut source = Node::new();
    let mut standby = standby_of(&source);
    source.run_all([put(), put()]);
    let [second, third] = changes_from(&source, 2).try_into().unwrap();

    assert_eq!(standby.run(put()).outcome, Err(StandbyError::ReadOnly.into()));
    assert_eq!(execute(&mut source, promote(3)), rejected(StandbyError::NotStandby));
    let skips = replay(vec![third.clone()]);
    assert_eq!(execute(&mut standby, skips), rejected(StandbyError::OtherRevision));

    execute(&mut standby, replay(vec![second])).unwrap();
    let position = ArchivePosition { generation: 7, ..ArchivePosition::default() };
    let foreign = StandbyCommand::Replay(Replay { position, ..Replay::default() });
    assert_eq!(execute(&mut standby, foreign), rejected(StandbyError::OtherGeneration));
    assert_eq!(execute(&mut standby, promote(2)), rejected(StandbyError::NotPrepared));
    assert_eq!(execute(&mut standby, prepare(3)), rejected(StandbyError::OtherRevision));

    // The source was unfenced, and has gone on.
    execute(&mut standby, prepare(2)).unwrap();
    execute(&mut standby, replay(vec![third])).unwrap();
    assert_eq!(execute(&mut standby, promote(2)), rejected(StandbyError::NotPrepared));

    // A list from the archive is older than that of the cutover.
    execute(&mut standby, prepare(3)).unwrap();
    execute(&mut standby, StandbyCommand::SetLeases(Vec::new())).unwrap();
    assert_eq!(execute(&mut standby, promote(3)).unwrap().standby, None);
    assert_eq!(standby.view().lease_count(), 1);

    let mut promoted = standby.restart().unwrap();
    assert_eq!(promoted.run(put()), source.run(put()));
}

#[test]
fn a_replayed_backup_has_the_keys_and_leases_of_its_revision() {
    for seed in 0..12 {
        let mut rng = Random::new(seed);
        let mut source = Node::new();
        write_randomly(&mut source, &mut rng, 40);
        let database = Cursor::new(export(&source.view()));
        let mut backup = BackupReplay::open(database, Cursor::new(Vec::new())).unwrap();

        write_randomly(&mut source, &mut rng, seed * 10);
        for revision in changes_from(&source, 2) {
            backup.apply(revision).unwrap();
        }
        backup.set_leases(&grants(&source.view()));

        let revision = source.view().revision();
        let gap = RevisionChanges { revision: Revision(revision + 2), changes: Vec::new() };
        assert!(matches!(backup.apply(gap), Err(BackupError::Diverged(_))));

        let bump = seed % 2 * 1000;
        let mut file = Cursor::new(Vec::new());
        backup.write(&mut file, bump).unwrap();
        let copy = restored(file.get_ref(), 0).view();
        assert_eq!(contents(&copy), contents(&source.view()), "seed {seed}");
        assert_eq!([copy.revision(), copy.compact_revision()], [revision + bump as i64; 2]);
    }
}

/// A standby whose store records its commits.
fn standby_of(source: &Node) -> Node {
    // A new node has committed its first rows, which the import takes for an empty store.
    let mut node = Node::recover(&[]);
    let database = Cursor::new(export(&source.view()));
    let imported = import_standby(database, node.store.clone(), membership(), Bytes::new());
    node.machine = imported.expect("the backup is valid").machine;
    node
}

/// Keeps all history, and raises no alarm.
fn write_randomly(node: &mut Node, rng: &mut Random, operations: u64) {
    for _ in 0..operations {
        let operation = random::operation(rng, node.view().revision());
        if !matches!(operation, Operation::Compact(_) | Operation::Alarm(_)) {
            node.run(operation);
        }
    }
}

/// What a watch of all keys reports.
fn changes_from(node: &Node, first: i64) -> Vec<RevisionChanges> {
    let mut watches = stream(node);
    let all = WatchRequest::new(KeyRange::prefix(""));
    watches.add(0, WatchRequest { start_revision: Revision(first), ..all }).unwrap();

    let events = updates(node, &mut watches).into_iter().flat_map(|update| match update {
        WatchUpdate::Events { events, .. } => events,
        other => panic!("{other:?} instead of events"),
    });
    let events: Vec<Event> = events.collect();

    let change = |event: &Event| {
        let KeyValue { key, create_revision, version, value, lease, .. } = event.kv.clone();
        KeyChange { key, create_revision, version, value, lease }
    };
    let revision = |events: &[Event]| RevisionChanges {
        revision: events[0].kv.mod_revision,
        changes: events.iter().map(change).collect(),
    };
    events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision).map(revision).collect()
}

fn replay(revisions: Vec<RevisionChanges>) -> StandbyCommand {
    StandbyCommand::Replay(Replay { revisions, ..Replay::default() })
}

/// Prepares a cutover with one lease.
fn prepare(revision: i64) -> StandbyCommand {
    let cutover = Cutover { revision: Revision(revision), source_endpoints: Vec::new() };
    let lease = GrantLeaseRequest { lease: LeaseId(1), ttl_seconds: 5 };
    StandbyCommand::PrepareCutover(cutover, vec![lease])
}

fn execute(node: &mut Node, command: StandbyCommand) -> Result<StandbyStatus, KvError> {
    match node.run(Operation::Standby(Box::new(command))).outcome? {
        Response::Standby(status) => Ok(*status),
        other => panic!("{other:?} instead of a status"),
    }
}

fn grants(view: &KvView) -> Vec<GrantLeaseRequest> {
    let leases = view.leases().map(Result::unwrap);
    leases
        .map(|lease| GrantLeaseRequest { lease: lease.id, ttl_seconds: lease.ttl_seconds })
        .collect()
}

/// The keys, and the leases with their keys.
fn contents(view: &KvView) -> (Vec<KeyValue>, Vec<(GrantLeaseRequest, Vec<Bytes>)>) {
    let keys = view.range(&RangeRequest::new(KeyRange::prefix(""))).unwrap().kvs;
    let with_keys = |grant: GrantLeaseRequest| {
        (grant, view.lease_keys(grant.lease).map(Result::unwrap).collect())
    };
    (keys, grants(view).into_iter().map(with_keys).collect())
}
