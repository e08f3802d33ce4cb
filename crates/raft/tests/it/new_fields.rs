//! Tests of the rule for a new field: while it holds its default, both releases read the data.

use std::collections::{BTreeMap, HashSet};
use std::hash::Hash;
use std::sync::atomic::{AtomicU64, Ordering};

use balsa_raft::testing::{Samples, TestCluster};
use balsa_raft::{BoxError, Builder, Replicated};
use balsa_testkit::wait::until;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::support::deploy;
use crate::support::hosts::{on_trial, single};
use crate::support::machines::{assert_fails, data, machine};
use crate::support::metrics::Values;

data! {
    #[derive(Eq, Hash, PartialOrd, Ord)]
    struct OldJob { id: u64 }

    #[derive(Eq, Hash, PartialOrd, Ord)]
    #[serde(default)]
    struct Job {
        id: u64,
        priority: Priority,
        retries: u8,
        /// As a decimal is encoded.
        refunded: String,
        steps: Vec<OldJob>,
        /// It has a field that the old release has too, in another place.
        parent: OldJob,
        #[serde(skip_serializing_if = "Option::is_none")]
        note: Option<u8>,
    }

    #[derive(Eq, Hash, PartialOrd, Ord)]
    enum Priority { Normal, High }

    /// The places in which a struct may be.
    enum Place<T: Ord + Hash> {
        Plain(T),
        Named { job: Option<T> },
        Tuple(u8, Vec<T>),
        Set(HashSet<T>),
        Map(BTreeMap<String, T>, BTreeMap<T, u8>),
        Internal(Vec<Internal<T>>),
        Adjacent(Vec<Adjacent<T>>),
        Untagged(Untagged<T>),
        Flattened { #[serde(flatten)] rest: BTreeMap<String, T> },
        Tree { left: Option<Box<Place<T>>>, right: Option<Box<Place<T>>>, job: T },
    }

    #[serde(tag = "type")]
    enum Internal<T> { Job(T), Other { retries: u8 } }

    #[serde(tag = "type", content = "content")]
    enum Adjacent<T> { Job(T), Other { retries: u8 } }

    #[serde(untagged)]
    enum Untagged<T> { Number(u8), Job(T) }

    /// Keeps its commands.
    struct List<T, const VERSION: u32> { items: Vec<T> }
}

impl<T, const VERSION: u32> Default for List<T, VERSION> {
    fn default() -> Self {
        List { items: Vec::new() }
    }
}

impl Default for Job {
    fn default() -> Job {
        let (refunded, parent) = ("0".to_owned(), OldJob { id: 7 });
        let steps = vec![OldJob { id: 1 }, OldJob { id: 2 }];
        Job { id: 0, priority: Priority::Normal, retries: 5, refunded, steps, parent, note: None }
    }
}

trait Data: Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static {}

impl<T: Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static> Data for T {}

impl<T: Data, const VERSION: u32> Replicated for List<T, VERSION> {
    type Command = T;
    type Reply = ();

    const VERSION: u32 = VERSION;

    fn apply(&mut self, item: T) {
        self.items.push(item);
    }
}

fn places<T: Clone + Ord + Hash>(job: &T) -> Vec<Place<T>> {
    let job = || job.clone();
    let branch = |tree: Place<T>, _| {
        let half = Some(Box::new(tree));
        Place::Tree { left: half.clone(), right: half, job: job() }
    };
    vec![
        Place::Plain(job()),
        Place::Named { job: Some(job()) },
        Place::Tuple(0, vec![job(); 20]),
        Place::Set([job()].into()),
        Place::Map([("retries".to_owned(), job())].into(), [].into()),
        Place::Map([].into(), [(job(), 0)].into()),
        Place::Internal(vec![Internal::Other { retries: 1 }, Internal::Job(job())]),
        Place::Adjacent(vec![Adjacent::Other { retries: 1 }, Adjacent::Job(job())]),
        Place::Untagged(Untagged::Job(job())),
        Place::Flattened { rest: [("first".to_owned(), job())].into() },
        (0..3).fold(Place::Plain(job()), branch),
    ]
}

/// Sends commands, and snapshots with them, from version 1 to version 2 and back.
fn upgrade<Old: Data, New: Data>(commands: Vec<Old>) -> Result<Samples, BoxError> {
    let samples = Samples::record(List::<Old, 1> { items: Vec::new() }, commands, 1)?;
    samples.replay::<List<New, 2>>()?.replay::<List<Old, 1>>()
}

/// Lets version 1 read a command that version 2 has written for it, or else only a snapshot.
fn roll_back<New: Data, Old: Data>(items: Vec<New>, command: New) -> Result<Samples, BoxError> {
    Samples::record(List::<New, 2> { items }, [command], 1)?.replay::<List<Old, 1>>()
}

#[test]
fn a_new_field_may_have_any_default_in_any_place() -> Result<(), BoxError> {
    upgrade::<_, Place<Job>>(places(&OldJob { id: 1 })).map(drop)
}

#[test]
fn a_new_field_with_another_value_is_never_dropped() {
    for (name, job) in [
        ("priority", Job { priority: Priority::High, ..Job::default() }),
        ("retries", Job { retries: 0, ..Job::default() }),
        ("refunded", Job { refunded: String::new(), ..Job::default() }),
        ("steps", Job { steps: vec![OldJob { id: 2 }, OldJob { id: 1 }], ..Job::default() }),
        ("parent", Job { parent: OldJob { id: 0 }, ..Job::default() }),
        ("note", Job { note: Some(0), ..Job::default() }),
    ] {
        let expected = format!(".{name}` is dropped");
        for (changed, unchanged) in places(&job).into_iter().zip(places(&Job::default())) {
            let roll_back = roll_back::<_, Place<OldJob>>;
            assert_fails(roll_back(Vec::new(), changed.clone()), &expected);
            assert_fails(roll_back(vec![unchanged.clone(), changed], unchanged), &expected);
        }
    }
}

#[test]
fn other_changes_do_not_pass_for_a_new_field() {
    fn next_number() -> u64 {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        NUMBER.fetch_add(1, Ordering::Relaxed)
    }
    data! {
        struct Numbered { id: u64, #[serde(default = "next_number")] number: u64 }
        struct Renamed { #[serde(default)] key: u64 }
        struct Rounded { id: f32, #[serde(default)] retries: u8 }
        struct Flat<T> { #[serde(flatten)] job: T }
    }

    let old = |id| vec![OldJob { id }];
    assert_fails(upgrade::<_, Numbered>(old(1)), "`number` does not hold a constant default");
    assert_fails(upgrade::<_, Renamed>(old(0)), "`id` is dropped");
    assert_fails(upgrade::<_, Rounded>(old(1)), "`id` has changed");
    assert_fails(upgrade::<_, Flat<Job>>(vec![Flat { job: OldJob { id: 1 } }]), "has changed");

    // The two structs of a tuple share their paths.
    data! { struct Retried { id: u64, #[serde(default)] retries: u8 } }
    let pair = [1, 0].map(|retries| Retried { id: 0, retries });
    assert_fails(roll_back::<_, (Retried, OldJob)>(Vec::new(), pair), "`retries` has changed");

    data! { struct Optional { #[serde(default)] id: u64 } }
    assert_fails(
        roll_back::<_, Optional>(Vec::new(), Renamed { key: 0 }),
        "`key` is replaced by `id`",
    );
}

#[test]
fn an_old_field_may_get_a_default_or_be_skipped_while_it_is_none() -> Result<(), BoxError> {
    data! {
        struct Old { id: u64, note: Option<u8> }

        #[derive(Default)]
        #[serde(default, deny_unknown_fields)]
        struct New { id: u64, #[serde(skip_serializing_if = "Option::is_none")] note: Option<u8> }
    }
    upgrade::<_, New>(vec![Old { id: 0, note: None }, Old { id: 1, note: Some(0) }]).map(drop)
}

machine!(OldQueue { jobs: Vec<OldJob> }, |state, id: u64| -> () { state.jobs.push(OldJob { id }) });

machine!(Queue { jobs: Vec<Job>, #[serde(default = "zero")] refunded: String }, |state, id: u64| -> () {
        let priority = if id < 100 { Priority::Normal } else { Priority::High };
        state.jobs.push(Job { id, priority, ..Job::default() });
    }
    const VERSION: u32 = 2;
);

fn zero() -> String {
    "0".to_owned()
}

/// No data of the old release shows that its jobs lack the new fields.
#[tokio::test(flavor = "multi_thread")]
async fn a_release_that_meets_an_empty_queue_can_be_rolled_back() {
    let mut cluster = TestCluster::start_with(3, |_| Ok(OldQueue::default()), on_trial).await;
    for number in 0..2 {
        deploy::<Queue>(&mut cluster, number).await;
    }

    let backup = tempfile::NamedTempFile::new().expect("create temp file");
    for id in 0..2 {
        let node = cluster.node_as::<Queue>(0);
        node.write(id).await.expect("write");
        node.backup_to_file(backup.path()).await.expect("back up");
        cluster.snapshot().await;
        cluster.crash(0).await;
        cluster.restart_as::<Queue>(0, Builder::start).await.expect("restart");
    }

    cluster.stop(0).await;
    cluster.restart(0).await;
    let jobs = cluster.check_versions(|old| old.jobs.len(), |new: &Queue| new.jobs.len());
    assert_eq!(jobs.await, Ok(2));
    let restored = single::<OldQueue>().restore_from(backup.path()).start().await.expect("restore");
    assert_eq!(restored.read(|queue| queue.jobs.len()).await, Ok(2));
}

#[tokio::test]
async fn an_old_command_that_changes_a_new_field_is_reported_and_the_log_is_kept() {
    let mut cluster = TestCluster::start_with(1, |_| Ok(OldQueue::default()), on_trial).await;
    cluster.allow_invalid_snapshots();
    cluster.node(0).write(1).await.expect("write");
    cluster.stop(0).await;

    // What the old release has must outlive its last snapshot.
    cluster.restart_as::<Queue>(0, Builder::start).await.expect("upgrade");
    cluster.node_as::<Queue>(0).write(2).await.expect("write");
    cluster.snapshot().await;
    cluster.stop(0).await;
    let values = Values::default();
    let installed = metrics::set_default_local_recorder(&values);
    cluster.restart_as::<Queue>(0, Builder::start).await.expect("restart");
    drop(installed);

    let node = cluster.node_as::<Queue>(0);
    node.write(100).await.expect("write");
    until("the report", async || values.is_set("raft_snapshot_invalid")).await;
    assert_fails(node.take_snapshot().await, "has changed the new field `jobs.priority`");
    cluster.stop(0).await;
    cluster.restart(0).await;
    assert_eq!(cluster.check_replicas(|queue| queue.jobs.len()).await, Ok(3));

    // Without the limit, the rollback can be given up.
    cluster.node(0).write(3).await.expect("write");
    cluster.stop(0).await;
    let unlimited = |node: Builder<Queue>| node.cluster(|all| all.max_format_version = 2).start();
    cluster.restart_as(0, unlimited).await.expect("upgrade");
    let node = cluster.node_as::<Queue>(0);
    node.write(100).await.expect("write");
    node.finalize_upgrade().await.expect("finalize");
    node.take_snapshot().await.expect("take a snapshot");
}

#[tokio::test]
async fn an_old_field_of_a_struct_that_the_old_snapshot_lacks_does_not_keep_the_log() {
    type Item = (Vec<OldJob>, Vec<Job>);
    let mut cluster =
        TestCluster::start_with(1, |_| Ok(List::<Item, 1>::default()), on_trial).await;
    cluster.node(0).write((vec![OldJob { id: 1 }], Vec::new())).await.expect("write");
    cluster.stop(0).await;

    cluster.restart_as::<List<Item, 2>>(0, Builder::start).await.expect("upgrade");
    let node = cluster.node_as::<List<Item, 2>>(0);
    let job = Job { retries: 0, ..Job::default() };
    node.write((Vec::new(), vec![job])).await.expect("write");
    node.take_snapshot().await.expect("take a snapshot");
}
