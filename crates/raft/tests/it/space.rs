//! Tests of a `ReplicatedNode` on a small disk, with the default limits.
//!
//! Writes, snapshots, purges and the checks of the disk all change or read the free space. So the
//! nodes run in simulated processes, where they do that in the same order in every run.

use std::time::{Duration, UNIX_EPOCH};

use balsa_raft::config::{DataDir, SimulatedProcess};
use balsa_raft::{Builder, ReplicatedNode, ReplicationError};
use balsa_raft_net::local::LocalNetwork;
use balsa_raft_storage::files::Files;
use balsa_raft_storage::testing::{Outage, SimFiles};
use balsa_testkit::wait::until;

use crate::support::machines::{data, machine};

const DISK_BYTES: u64 = 64 << 20;
const TEXT_BYTES: usize = 256 << 10;

const BALLAST: &str = "member/ballast";
/// The file of another program.
const FILLER: &str = "filler";

data! { enum Command { Skip(String), Keep(String), Clear } }

// Replies with the number of commands so far.
machine!(Archive { commands: u64, texts: Vec<String> }, |state, command: Command| -> u64 {
        match command {
            Command::Skip(_) => {}
            Command::Keep(text) => state.texts.push(text),
            Command::Clear => state.texts.clear(),
        }
        state.commands += 1;
        state.commands
    }
    fn frees_space(command: &Command) -> bool { matches!(command, Command::Clear) }
);

type Node = ReplicatedNode<Archive>;

#[tokio::test(start_paused = true)]
async fn a_small_state_takes_far_more_writes_than_the_disk_holds() {
    let mut disk = small_disk();
    let node = start(&disk).await;
    let writes = 3 * DISK_BYTES / TEXT_BYTES as u64;
    let mut most_used = 0;
    for _ in 0..writes {
        node.write(Command::Skip(text())).await.expect("write");
        most_used = most_used.max(disk.used_bytes());
    }
    assert!(most_used < DISK_BYTES / 4, "the node has used {most_used} bytes");

    let node = restart(node, &mut disk).await;
    assert_eq!(node.write(Command::Skip(text())).await, Ok(writes + 1));
}

#[tokio::test(start_paused = true)]
async fn a_state_that_fills_the_disk_restarts_and_can_be_cleared() {
    let mut disk = small_disk();
    let node = start(&disk).await;
    // A rejection may end when the snapshot in progress has replaced the previous one.
    let mut kept = 0;
    until("the state to fill the disk", async || {
        while is_accepted(&node, Command::Keep(text())).await {
            kept += 1;
        }
        let status = node.status();
        !status.takes_snapshot && kept * TEXT_BYTES as u64 > DISK_BYTES / 4
    })
    .await;

    let node = restart(node, &mut disk).await;
    assert_eq!(node.read(|archive| archive.texts.len() as u64).await, Ok(kept));
    node.write(Command::Clear).await.expect("clear on a full disk");
    until("the space to be freed", async || {
        node.take_snapshot().await.expect("take a snapshot");
        disk.used_bytes() < DISK_BYTES / 4
    })
    .await;
    until_accepted(&node).await;
}

#[tokio::test(start_paused = true)]
async fn during_a_disk_pressure_a_backup_works_and_a_command_that_frees_space_ends_it() {
    let mut disk = small_disk();
    let node = start(&disk).await;
    for _ in 0..32 {
        node.write(Command::Keep(text())).await.expect("write");
    }
    node.take_snapshot().await.expect("take a snapshot");

    // Another snapshot may follow, and the log is purged in the background. Both would free space
    // after the disk has been filled. A stop waits for the purge.
    until("the last snapshot", async || !node.status().takes_snapshot).await;
    let node = restart(node, &mut disk).await;

    // A second copy of the state's 8 MiB does not fit, even without the ballast.
    fill_leaving(&disk, 5 << 20);
    until_rejected(&node).await;
    let batch = node.write_batch([Command::Clear, Command::Keep(text())]).await;
    assert_eq!(batch, Err(ReplicationError::DiskFull { member: node.id() }));
    let error = node.take_snapshot().await.expect_err("the snapshot does not fit");
    assert!(error.to_string().contains("no storage space"), "{error}");

    let mut backup = Vec::new();
    let index = node.backup(&mut backup).await.expect("a backup needs no space");
    assert_eq!(index, node.applied_index());
    let file = tempfile::NamedTempFile::new().expect("create temp file");
    std::fs::write(&file, backup).expect("write the backup");
    let process = SimulatedProcess::new(1, UNIX_EPOCH);
    let restore = Node::builder().in_memory().restore_from(file.path());
    let restore = restore.runtime(|runtime| runtime.environment = process.environment());
    let restored = process.spawn(restore.start()).await.expect("no panic").expect("restore");
    assert!(restored.read(Archive::clone).await == node.read(Archive::clone).await);

    node.write(Command::Clear).await.expect("clear on a full disk");
    until_accepted(&node).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_outlasts_another_program_that_fills_its_disk() {
    let disk = small_disk();
    let node = start(&disk).await;
    node.write(Command::Keep(text())).await.expect("write");
    assert!(has_ballast(&disk));

    fill_leaving(&disk, 0);
    until("the deletion of the ballast", async || !has_ballast(&disk)).await;
    until_rejected(&node).await;
    let last = node.status().last;
    assert!(!is_accepted(&node, Command::Keep(text())).await);
    assert_eq!(node.status().last, last, "a rejected write is not in the log");
    assert_eq!(node.read(|archive| archive.texts.len()).await, Ok(1));

    remove_filler(&disk);
    until_accepted(&node).await;
    until("a new ballast", async || has_ballast(&disk)).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_starts_on_a_disk_without_a_free_byte() {
    let mut disk = small_disk();
    let node = start(&disk).await;
    node.write(Command::Keep(text())).await.expect("write");
    node.stop().await.expect("stop the node");

    fill_leaving(&disk, 0);
    let node = restart(node, &mut disk).await;
    assert!(!is_accepted(&node, Command::Keep(text())).await, "the start has checked the disk");
    assert_eq!(node.read(|archive| archive.texts.len()).await, Ok(1));
    node.write(Command::Clear).await.expect("clear on a full disk");
    node.take_snapshot().await.expect("take a snapshot in the space of the ballast");

    remove_filler(&disk);
    until_accepted(&node).await;
}

#[tokio::test(start_paused = true)]
async fn writes_are_rejected_only_while_no_majority_has_room() {
    let disks = [(); 3].map(|()| small_disk());
    let urls = ["http://a:2380", "http://b:2380", "http://c:2380"];
    let network = LocalNetwork::default();
    let processes = [1, 2, 3].map(process);
    let mut nodes = Vec::new();
    for ((url, disk), process) in urls.iter().zip(&disks).zip(&processes) {
        let builder = Node::builder().name(*url).initial_members(urls.map(|url| (url, url)));
        let builder = builder
            .network(|config| config.transport = Some(network.transport(url)))
            .data_dir(DataDir::new(disk.clone()));
        nodes.push(start_in(process, builder).await);
    }
    until_accepted(&nodes[0]).await;

    // For a minute of simulated time, all members accept writes, including the one that is short.
    fill_leaving(&disks[2], 2 << 20);
    for _ in 0..20 {
        for node in &nodes {
            node.write(Command::Skip(String::new())).await.expect("write with one full disk");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    fill_leaving(&disks[1], 2 << 20);
    let member = nodes[1].id().min(nodes[2].id());
    for node in &nodes {
        until_rejected(node).await;
        let rejected = node.write(Command::Keep(text())).await;
        assert_eq!(rejected, Err(ReplicationError::DiskFull { member }));
    }
    nodes[0].write(Command::Clear).await.expect("clear on full disks");

    remove_filler(&disks[1]);
    until_accepted(&nodes[0]).await;

    // A member that is down has no room either.
    processes[1].crash();
    network.kill(urls[1]);
    until_rejected(&nodes[0]).await;
    remove_filler(&disks[2]);
    until_accepted(&nodes[0]).await;
}

fn small_disk() -> SimFiles {
    let disk = SimFiles::new(1);
    disk.limit_space(Some(DISK_BYTES));
    disk
}

/// A process whose workers take a millisecond for a run, so that time passes during writes.
fn process(seed: u64) -> SimulatedProcess {
    let process = SimulatedProcess::new(seed, UNIX_EPOCH);
    process.delay_workers(|_| Duration::from_millis(1));
    process
}

async fn start_in(process: &SimulatedProcess, builder: Builder<Archive>) -> Node {
    let started = process
        .spawn(builder.runtime(|runtime| runtime.environment = process.environment()).start());
    started.await.expect("the start has panicked").expect("start the node")
}

async fn start(disk: &SimFiles) -> Node {
    // Each process on a disk needs its own seed.
    let process = process(disk.counters().operations);
    start_in(&process, Node::builder().data_dir(DataDir::new(disk.clone()))).await
}

/// Restarts a node, which must not have failed.
async fn restart(node: Node, disk: &mut SimFiles) -> Node {
    node.stop().await.expect("stop the node");
    *disk = disk.restart(Outage::Kill);
    start(disk).await
}

fn text() -> String {
    "x".repeat(TEXT_BYTES)
}

fn has_ballast(disk: &SimFiles) -> bool {
    disk.exists(BALLAST).expect("list the directory")
}

fn fill_leaving(disk: &SimFiles, free_bytes: u64) {
    let filler = disk.create(FILLER).expect("create the filler");
    filler.preallocate(DISK_BYTES - disk.used_bytes() - free_bytes).expect("fill the disk");
}

fn remove_filler(disk: &SimFiles) {
    disk.remove(FILLER).and_then(|()| disk.sync_dir("")).expect("remove the filler");
}

/// Whether a write succeeds. It may fail only for lack of space.
async fn is_accepted(node: &Node, command: Command) -> bool {
    match node.write(command).await {
        Ok(_) => true,
        Err(ReplicationError::DiskFull { .. }) => false,
        Err(error) => panic!("{error}"),
    }
}

async fn until_rejected(node: &Node) {
    let probe = async || !is_accepted(node, Command::Skip(String::new())).await;
    until("writes to be rejected", probe).await;
}

async fn until_accepted(node: &Node) {
    let probe = async || is_accepted(node, Command::Skip(String::new())).await;
    until("writes to be accepted", probe).await;
}
