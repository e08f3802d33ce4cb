//! A state whose snapshots are directories of files.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use balsa_raft::testing::TestCluster;
use balsa_raft::{
    Batch, BoxError, Builder, Checkpointed, Damaged, FileStateMachine, Migration, ReplicatedNode,
    Row, SnapshotWriter, StartError,
};
use balsa_raft_net::Application;
use balsa_raft_net::local::LocalNetwork;
use balsa_testkit::wait::until;
use tempfile::TempDir;

use crate::support::file_counter::FileCounter;
use crate::support::hosts::{host, single, url};
use crate::support::in_time;
use crate::support::machines::assert_fails;

/// A sum that keeps each amount in an immutable file. It writes its file `index` in place, and still
/// links it into checkpoints. Version 2 also reads the snapshots of a [`FileCounter`].
struct Ledger<const VERSION: u32 = 1> {
    directory: PathBuf,
    count: u64,
    rows: BTreeMap<u64, Vec<u8>>,
    adds_subdirectory: AtomicBool,
}

type Node = ReplicatedNode<Checkpointed<Ledger>>;

fn open<const VERSION: u32>(directory: &Path) -> Result<Checkpointed<Ledger<VERSION>>, BoxError> {
    Checkpointed::open(directory, Ledger::open)
}

impl<const VERSION: u32> Ledger<VERSION> {
    fn open(directory: &Path) -> Result<Self, BoxError> {
        reach("open");
        let mut ledger = Ledger {
            directory: directory.to_owned(),
            count: 0,
            rows: BTreeMap::new(),
            adds_subdirectory: AtomicBool::new(false),
        };
        if directory.join("index").exists() {
            let index = postcard::from_bytes(&fs::read(directory.join("index"))?);
            (ledger.count, ledger.rows) = index.map_err(|error| Damaged(error.into()))?;
        } else {
            ledger.save()?;
        }
        Ok(ledger)
    }

    fn add(&mut self, amount: u64) -> Result<u64, BoxError> {
        self.count += 1;
        fs::write(self.directory.join(format!("{}.amount", self.count)), amount.to_le_bytes())?;
        Ok(self.count)
    }

    fn save(&self) -> Result<(), BoxError> {
        let index = postcard::to_stdvec(&(self.count, &self.rows))?;
        Ok(fs::write(self.directory.join("index"), index)?)
    }

    /// An unreadable amount counts as 0.
    fn amounts(&self) -> Vec<u64> {
        let read = |number| fs::read(self.directory.join(format!("{number}.amount"))).ok();
        let amount = |number| Some(u64::from_le_bytes(read(number)?.try_into().ok()?));
        (1..=self.count).map(|number| amount(number).unwrap_or(0)).collect()
    }
}

impl<const VERSION: u32> Drop for Ledger<VERSION> {
    fn drop(&mut self) {
        reach("drop");
    }
}

impl<const VERSION: u32> FileStateMachine for Ledger<VERSION> {
    type Command = u64;
    type Reply = u64;

    const VERSION: u32 = VERSION;

    fn rows(&self) -> Result<Vec<Row>, BoxError> {
        Ok(self.rows.clone().into_iter().collect())
    }

    fn apply_batch(&mut self, batch: Batch<'_, Checkpointed<Self>>) -> Result<(), BoxError> {
        for (key, value) in batch.apply(|amount| self.add(amount))? {
            match value {
                Some(value) => self.rows.insert(key, value),
                None => self.rows.remove(&key),
            };
        }
        self.save()
    }

    fn checkpoint(&self, target: &Path) -> Result<(), BoxError> {
        fs::create_dir(target)?;
        for name in names(&self.directory) {
            fs::hard_link(self.directory.join(&name), target.join(name))?;
            reach("checkpoint");
        }
        if self.adds_subdirectory.load(Ordering::Relaxed) {
            fs::create_dir(target.join("archive"))?;
        }
        Ok(())
    }

    fn is_immutable(name: &str) -> bool {
        if name == "2.amount" {
            reach("unpack");
        }
        name.ends_with(".amount")
    }

    fn prepare_digest(&self) -> Result<SnapshotWriter, BoxError> {
        let bytes = postcard::to_stdvec(&self.amounts())?;
        Ok(Box::new(move |out| Ok(out.write_all(&bytes)?)))
    }

    fn restore_stream(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        if VERSION < 2 {
            return Err("this version reads no streams".into());
        }
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        self.add(postcard::take_from_bytes(&bytes)?.0)?;
        self.save()
    }

    fn migrations() -> Vec<Migration<Checkpointed<Self>>> {
        // Version 3 counts in cents.
        let to_cents = Migration::commands(2, |old: u64| old * 100, |_| None);
        if VERSION < 3 { Vec::new() } else { vec![to_cents] }
    }
}

/// Nodes with real data directories. The node `a` bootstraps the cluster, and the others join it.
struct Hosts {
    directory: PathBuf,
    network: LocalNetwork,
}

impl Hosts {
    fn new(directory: &Path) -> Hosts {
        Hosts { directory: directory.to_owned(), network: LocalNetwork::default() }
    }

    async fn start(&self, name: &str) -> Node {
        let builder = host(&self.network, name)
            .data_dir(self.directory.join(name))
            .join((name != "a").then(|| url("a")))
            .storage(|storage| storage.scrub_bytes_per_second = 1 << 30);
        in_time("the start", builder.start_with(open)).await.expect("start")
    }

    /// Starts `a`. Its snapshot has the amounts 1 and 2, and only its log has 3.
    async fn first(&self) -> Node {
        let node = self.start("a").await;
        node.write(1).await.expect("write");
        node.write_with_key("second", 2).await.expect("write");
        node.take_snapshot().await.expect("take a snapshot");
        node.write(3).await.expect("write");
        node
    }

    async fn join(&self, name: &str) -> Node {
        let node = self.start(name).await;
        in_time("its promotion", node.wait_until_voter()).await.expect("the node runs");
        node
    }

    fn state(&self, name: &str) -> PathBuf {
        self.directory.join(name).join("member/state")
    }

    /// A file of a node's newest snapshot.
    fn in_snapshot(&self, name: &str, file: &str) -> PathBuf {
        let snapshots = self.directory.join(name).join("member/snapshots");
        let newest = names(&snapshots).into_iter().rfind(|name| name.starts_with("own-"));
        snapshots.join(newest.expect("a snapshot")).join(file)
    }

    #[track_caller]
    fn assert_no_leftovers(&self, name: &str) {
        let names = names(&self.state(name));
        assert!(
            matches!(&names[..], [only] if only.starts_with("db-") && !only.contains('.')),
            "{names:?}"
        );
    }
}

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names = Vec::from_iter(entries.map(|entry| entry.file_name().display().to_string()));
    names.sort();
    names
}

async fn in_state(node: &Node, file: &str) -> PathBuf {
    node.read(|ledger| ledger.directory.join(file)).await.expect("read")
}

fn inode(path: &Path) -> u64 {
    path.metadata().expect("the file exists").ino()
}

/// Asserts that a node has the writes of [`Hosts::first`], and knows their replies.
async fn assert_is_complete(node: &Node) {
    assert_eq!(node.write_with_key("second", 2).await, Ok(2), "the key is known");
    assert_eq!(node.read(|ledger| ledger.amounts()).await, Ok(vec![1, 2, 3]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_links_immutable_files_and_copies_the_others() {
    let directory = TempDir::new().expect("create temp dir");
    let hosts = Hosts::new(directory.path());
    let first = hosts.first().await;
    let second = hosts.join("b").await;

    for (name, node) in [("a", &first), ("b", &second)] {
        assert_is_complete(node).await;
        for (file, is_shared) in [("1.amount", true), ("index", false)] {
            let stored = inode(&hosts.in_snapshot(name, &format!("state-{file}")));
            assert_eq!(stored == inode(&in_state(node, file).await), is_shared, "{name}: {file}");
        }
        hosts.assert_no_leftovers(name);
    }
    until("equal replicas", async || second.compare_replicas().await).await;
    assert_eq!(first.replica().lineage.application, Application::new(env!("CARGO_CRATE_NAME")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_keeps_the_state_and_rebuilds_a_lost_or_damaged_one() {
    let directory = TempDir::new().expect("create temp dir");
    let hosts = Hosts::new(directory.path());
    let mut node = hosts.first().await;

    type Change = fn(&Path);
    let changes: [(Change, bool); 3] = [
        (|_| (), true),
        (|index| fs::write(index, [0xff]).expect("damage the file"), false),
        (|index| fs::remove_dir_all(index.with_file_name("")).expect("delete the state"), false),
    ];
    for (change, is_kept) in changes {
        let index = in_state(&node, "index").await;
        let witness = index.with_file_name("witness");
        node.stop().await.expect("stop");
        fs::write(&witness, "").expect("create a file");
        change(&index);

        node = hosts.start("a").await;
        assert_is_complete(&node).await;
        assert_eq!(witness.exists(), is_kept);
        hosts.assert_no_leftovers("a");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_that_cannot_be_rebuilt_is_kept() {
    let directory = TempDir::new().expect("create temp dir");
    let hosts = Hosts::new(directory.path());
    let node = hosts.first().await;
    let index = in_state(&node, "index").await;
    node.stop().await.expect("stop");
    let set_aside = index.parent().expect("it is in a directory").with_extension("damaged");
    fs::write(index, [0xff]).expect("damage the state");
    fs::write(hosts.in_snapshot("a", "state-1.amount"), [9; 8]).expect("damage the snapshot");

    for _ in 0..2 {
        let builder = host(&hosts.network, "a").data_dir(directory.path().join("a"));
        assert_fails(builder.start_with(open::<1>).await, "state-1.amount is corrupt");
        assert!(set_aside.join("3.amount").exists());
    }
}

/// Damages a file that a member shares with its snapshot, and waits for the repair.
async fn assert_shared_file_is_repaired(contents: &[u8]) {
    let directory = TempDir::new().expect("create temp dir");
    let hosts = Hosts::new(directory.path());
    let _others = (hosts.first().await, hosts.join("b").await);
    let node = hosts.join("c").await;

    fs::write(in_state(&node, "1.amount").await, contents).expect("damage the file");
    let is_right = async || node.read_local(|ledger| ledger.amounts() == [1, 2, 3]).await;
    until("the repair", async || is_right().await == Ok(true)).await;
    until("the end of the damage", async || node.replica().damage().is_none()).await;
    assert_is_complete(&node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_shared_file_is_repaired_from_the_leader() {
    assert_shared_file_is_repaired(&[9; 8]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncated_shared_file_is_repaired_from_the_leader() {
    assert_shared_file_is_repaired(&[1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_file_of_the_snapshot_alone_is_repaired_with_a_new_snapshot() {
    let directory = TempDir::new().expect("create temp dir");
    let hosts = Hosts::new(directory.path());
    let node = hosts.first().await;

    let damaged = hosts.in_snapshot("a", "state-index");
    let length = damaged.metadata().expect("the file exists").len();
    fs::write(&damaged, vec![9; length as usize]).expect("damage the file");
    until("a new snapshot", async || !damaged.exists() && node.replica().damage().is_none()).await;
    assert_is_complete(&hosts.join("b").await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_with_a_subdirectory_is_refused() {
    let directory = TempDir::new().expect("create temp dir");
    let hosts = Hosts::new(directory.path());
    let node = hosts.first().await;

    let set =
        |adds| node.read(move |ledger| ledger.adds_subdirectory.store(adds, Ordering::Relaxed));
    set(true).await.expect("read");
    assert_fails(node.take_snapshot().await, "\"archive\", but may hold only regular files");
    hosts.assert_no_leftovers("a");

    set(false).await.expect("read");
    node.take_snapshot().await.expect("take a snapshot");
}

/// In a child process: the point at which it exits, and a directory that must first hold two states.
static CRASH: OnceLock<(&str, Option<PathBuf>)> = OnceLock::new();
const CRASH_CODE: i32 = 77;
/// Tells a child process where to keep its data.
const DIRECTORY_VARIABLE: &str = "BALSA_TEST_CRASH_DIRECTORY";

fn reach(point: &str) {
    let is_installing =
        |state: &PathBuf| names(state).iter().filter(|name| state.join(name).is_dir()).count() == 2;
    if let Some((wanted, state)) = CRASH.get()
        && *wanted == point
        && state.as_ref().is_none_or(is_installing)
    {
        std::process::exit(CRASH_CODE);
    }
}

/// Runs the calling test again in a child process, which runs `work` and must crash in it. Returns
/// the directory that the child has left.
async fn crash_in(work: impl AsyncFnOnce(Hosts)) -> TempDir {
    if let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) {
        work(Hosts::new(directory.as_ref())).await;
        panic!("the process has not crashed");
    }

    let directory = TempDir::new().expect("create temp dir");
    let output = Command::new(std::env::current_exe().expect("find the test"))
        .args(["--exact", std::thread::current().name().expect("a test's thread has its name")])
        .env(DIRECTORY_VARIABLE, directory.path())
        .output()
        .expect("start the test");
    assert_eq!(output.status.code(), Some(CRASH_CODE), "{output:?}");
    directory
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_within_a_checkpoint_loses_nothing() {
    let directory = crash_in(async |hosts| {
        let node = hosts.first().await;
        CRASH.set(("checkpoint", None)).expect("it is set once");
        node.take_snapshot().await.expect("take a snapshot");
    })
    .await;

    let hosts = Hosts::new(directory.path());
    assert!(names(&hosts.state("a")).iter().any(|name| name.starts_with("pin-")));
    let node = hosts.start("a").await;
    hosts.assert_no_leftovers("a");
    node.take_snapshot().await.expect("take a snapshot");
    assert_is_complete(&node).await;
    assert_is_complete(&hosts.join("b").await).await;
}

async fn assert_install_survives_crash(point: &'static str, has_switched: bool) {
    let directory = crash_in(async |hosts| {
        let _first = hosts.first().await;
        CRASH.set((point, Some(hosts.state("b")))).expect("it is set once");
        hosts.join("b").await;
    })
    .await;

    let hosts = Hosts::new(directory.path());
    let is_marked = names(&hosts.state("b")).iter().any(|name| name.ends_with(".unfinished"));
    assert_eq!(is_marked, !has_switched);
    let _first = hosts.start("a").await;
    assert_is_complete(&hosts.join("b").await).await;
    hosts.assert_no_leftovers("b");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_joins_after_a_crash_between_two_files_of_an_install() {
    assert_install_survives_crash("unpack", false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_joins_after_a_crash_before_the_switch_to_the_new_state() {
    assert_install_survives_crash("open", false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_joins_after_a_crash_before_the_old_state_is_deleted() {
    assert_install_survives_crash("drop", true).await;
}

/// The snapshots of a test cluster are on simulated disks, so every file is copied.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_restored_into_a_cluster_without_hard_links() {
    let directory = TempDir::new().expect("create temp dir");
    let path = directory.path().join("backup");
    Hosts::new(directory.path()).first().await.backup_to_file(&path).await.expect("back up");

    let refused = single::<FileCounter>().restore_from(&path).start_with(FileCounter::open).await;
    assert!(matches!(refused, Err(StartError::Backup { .. })));
    assert_fails(refused, "it holds the files of a `FileStateMachine`");

    let restore = move |builder: Builder<_>| builder.restore_from(&path);
    let mut cluster = TestCluster::start_with(3, open::<1>, restore).await;
    assert_is_complete(cluster.node(0)).await;
    cluster.crash(2).await;
    cluster.node(0).write(4).await.expect("write");
    cluster.snapshot().await;
    cluster.restart(2).await;
    cluster.join().await;
    assert_eq!(cluster.check_replicas(|ledger| ledger.amounts()).await, Ok(vec![1, 2, 3, 4]));
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_data_reaches_a_member_that_begins_empty() {
    let import = |directory: &Path| {
        Checkpointed::open(directory, |directory| {
            let is_new = names(directory).is_empty();
            let mut ledger = Ledger::<1>::open(directory)?;
            if is_new {
                ledger.add(7)?;
                ledger.save()?;
            }
            Ok(ledger)
        })
    };
    let mut cluster = TestCluster::start_with(3, import, |builder| builder).await;
    cluster.join_as(|node: Builder<_>| node.start_with(open::<1>)).await;
    assert_eq!(cluster.check_replicas(|ledger| ledger.amounts()).await, Ok(vec![7]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_release_moves_from_streams_to_files_and_migrates_commands() {
    let mut cluster = TestCluster::start_with(1, FileCounter::open, |builder| builder).await;
    cluster.node(0).write(5).await.expect("write");
    cluster.snapshot().await;
    cluster.node(0).write(6).await.expect("write");
    cluster.stop(0).await;

    let refused = cluster.restart_as(0, |node: Builder<_>| node.start_with(open::<1>)).await;
    assert_fails(refused, "this version reads no streams");
    cluster.restart(0).await;
    assert_eq!(cluster.node(0).read(FileCounter::total).await, Ok(11), "nothing was lost");
    cluster.stop(0).await;

    cluster.restart_as(0, |node: Builder<_>| node.start_with(open::<3>)).await.expect("upgrade");
    let node = cluster.node_as::<Checkpointed<Ledger<3>>>(0);
    assert_eq!(node.read(|ledger| ledger.amounts()).await, Ok(vec![5, 600]));
    node.take_snapshot().await.expect("take a snapshot");
    cluster.stop(0).await;

    let rollback =
        cluster.restart_as(0, |node: Builder<_>| node.start_with(FileCounter::open)).await;
    assert_fails(rollback, "it holds the files of a `FileStateMachine`");
}
