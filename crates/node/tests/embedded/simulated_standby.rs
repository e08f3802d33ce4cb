//! A standby of three whole nodes, in virtual time, through power failures and partitions.
//!
//! The test plays the part of `kvctl`: it replays a source's events in random batches, repeats each
//! command until it succeeds, and sends old ones again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use balsa_node::backup::RestoreSource;
use balsa_node::cluster::HashKv;
use balsa_node::config::{DataDir, LocalNetwork, MemoryLimit, SegmentLogFactory, SimulatedProcess};
use balsa_node::kv::{KeyRange, KeyValue, KvError, PutRequest, Revision};
use balsa_node::lease::{GrantLeaseRequest, LeaseId};
use balsa_node::standby::{
    Cutover, KeyChange, Replay, RevisionChanges, StandbyCommand, StandbyError, StandbyStatus,
};
use balsa_node::{Client, Error, Node, NodeBuilder};
use balsa_raft_core::Random;
use balsa_raft_storage::testing::{Outage, SimFiles};
use tokio::time::{Instant, sleep, timeout};

use crate::simulated::simulate;
use crate::simulated_disks::backup_of;

const URLS: [&str; 3] = ["http://10.0.0.1:2380", "http://10.0.0.2:2380", "http://10.0.0.3:2380"];

/// Much shorter than the replay, which must not let the leases expire.
const TTL: Duration = Duration::from_secs(5);
const LEASES: [LeaseId; 2] = [LeaseId(1), LeaseId(2)];

#[test]
fn a_standby_replays_and_is_promoted_through_faults() {
    (0..4).for_each(replay_and_promote);
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn a_standby_replays_and_is_promoted_through_faults_long() {
    (0..300).for_each(replay_and_promote);
}

#[test]
fn a_planted_divergence_stops_every_member_for_good() {
    simulate(async {
        let mut random = Random::new(1);
        let mut history = Recording::write(&mut random).await;
        let mut standby = Standby::restore(random, &history.backup).await;

        // As if the recorder had lost an event.
        let is_update =
            |revision: &RevisionChanges| revision.changes.iter().any(|change| change.version > 1);
        let planted = history.revisions.iter().rposition(is_update).expect("a key was updated");
        history.revisions[planted].changes[0].version += 1;
        let last_good = history.revisions[planted].revision - 1;

        let replay = Replay { revisions: history.revisions, ..Replay::default() };
        let _ = standby.execute(StandbyCommand::Replay(replay)).await;
        for member in 0..URLS.len() {
            standby.restart(member).await;
        }

        let diverged = Err(KvError::from(StandbyError::Diverged));
        assert_eq!(standby.execute(prepare(last_good)).await, diverged);
        for client in standby.heal().await {
            let status = client.maintenance().standby_status();
            assert_eq!(status.revision, last_good);
            assert!(status.standby.is_some_and(|state| state.divergence.is_some()));
        }
    });
}

fn replay_and_promote(seed: u64) {
    println!("seed {seed}");
    simulate(async {
        let mut random = Random::new(seed);
        let history = Recording::write(&mut random).await;
        let mut standby = Standby::restore(random.fork("standby"), &history.backup).await;

        let mut sent = Vec::new();
        let mut rest = &history.revisions[..];
        while !rest.is_empty() {
            let batch;
            (batch, rest) = rest.split_at(rest.len().min(1 + random.below(12) as usize));
            let replay =
                Replay { revisions: batch.to_vec(), leases: grants(), ..Replay::default() };
            sent.push(StandbyCommand::Replay(replay));

            let status = standby.execute(sent[sent.len() - 1].clone()).await.expect("replay");
            assert_eq!(status.revision, batch[batch.len() - 1].revision);
            let old = sent[random.below(sent.len() as u64) as usize].clone();
            assert_eq!(standby.execute(old).await, Ok(status), "an old replay has no effect");
        }

        sleep(3 * TTL).await;
        let revision = history.hash.revision;
        standby.execute(prepare(revision)).await.expect("prepare the cutover");
        for client in standby.heal().await {
            assert_eq!(client.maintenance().hash_kv(Revision::NONE).await, Ok(history.hash));
            let rejected = Error::from(KvError::from(StandbyError::ReadOnly));
            assert_eq!(client.put("key", "").await, Err(rejected));
        }

        let promoted_after = Instant::now();
        let promoted = standby.execute(StandbyCommand::Promote(revision)).await;
        assert!(
            promoted.is_ok() || promoted == Err(StandbyError::NotStandby.into()),
            "{promoted:?}"
        );

        // Nobody renews the leases. They last for their TTL, and not forever.
        let clients = standby.heal().await;
        while clients[0].leases().await.is_ok_and(|leases| leases == LEASES) {
            sleep(Duration::from_millis(100)).await;
        }
        assert!(promoted_after.elapsed() >= TTL, "{:?}", promoted_after.elapsed());
        let written = clients[1].put("key", "").await.expect("put");
        assert!(written.revision > revision);
    });
}

fn grants() -> Vec<GrantLeaseRequest> {
    let ttl_seconds = TTL.as_secs() as i64;
    LEASES.map(|lease| GrantLeaseRequest { lease, ttl_seconds }).into()
}

fn prepare(revision: Revision) -> StandbyCommand {
    StandbyCommand::PrepareCutover(Cutover { revision, source_endpoints: Vec::new() }, grants())
}

/// What a recorder would have of a source.
struct Recording {
    backup: RestoreSource,
    revisions: Vec<RevisionChanges>,
    hash: HashKv,
}

impl Recording {
    async fn write(random: &mut Random) -> Recording {
        let builder = Node::builder().data_dir(DataDir::in_memory());
        let (process, node) = start(random, builder).await;
        let client = node.client();
        client.put("0", "before the backup").await.expect("put");
        let backup = backup_of(&client).await;

        let mut watch = client.watch(KeyRange::prefix("")).expect("watch");
        for grant in grants() {
            let long_lived = GrantLeaseRequest { ttl_seconds: 1000, ..grant };
            client.grant_lease_with(long_lived).await.expect("grant");
        }
        for number in 0..80 {
            let key = random.below(10).to_string();
            let lease = [LeaseId::NONE, LEASES[0], LEASES[1]][random.below(3) as usize];
            if random.one_in(4) {
                client.delete(key).await.expect("delete");
            } else {
                let put = PutRequest { lease, ..PutRequest::new(key, vec![b'v'; 8 * number]) };
                client.put_with(put).await.expect("put");
            }
        }

        let hash = client.maintenance().hash_kv(Revision::NONE).await.expect("hash");
        let mut revisions: Vec<RevisionChanges> = Vec::new();
        while revisions.last().is_none_or(|last| last.revision < hash.revision) {
            let event = watch.next().await.expect("the watch is open").expect("an event");
            let KeyValue { key, create_revision, mod_revision, version, value, lease } = event.kv;
            let change = KeyChange { key, create_revision, version, value, lease };
            revisions.push(RevisionChanges { revision: mod_revision, changes: vec![change] });
        }

        process.crash();
        Recording { backup, revisions, hash }
    }
}

struct Standby {
    random: Random,
    network: LocalNetwork,
    disks: Vec<SimFiles>,
    running: BTreeMap<usize, (SimulatedProcess, Node)>,
}

impl Standby {
    async fn restore(mut random: Random, backup: &RestoreSource) -> Standby {
        let network = LocalNetwork::default();
        let latencies = Mutex::new(random.fork("latencies"));
        network.set_latency(move |_, _| Duration::from_millis(latencies.lock().unwrap().below(5)));
        let disks = URLS.iter().map(|_| SimFiles::new(random.bits())).collect();

        let mut standby = Standby { random, network, disks, running: BTreeMap::new() };
        for member in 0..URLS.len() {
            standby.builder(member).restore_standby(backup, &mut |_| {}).expect("restore");
            standby.restart(member).await;
        }
        standby
    }

    fn builder(&self, member: usize) -> NodeBuilder {
        Node::builder()
            .name(URLS[member])
            .data_dir(DataDir::new(self.disks[member].clone()))
            .storage(|storage| {
                storage.log_store = Some(Arc::new(SegmentLogFactory { segment_bytes: 8 * 1024 }))
            })
            .initial_members(URLS.map(|url| (url, url)))
            .raft(|raft| raft.limits.snapshot_entries = 10)
            .state_in_memory()
    }

    /// Cuts a member's power if it is running, and starts it.
    async fn restart(&mut self, member: usize) {
        if let Some((process, _)) = self.running.remove(&member) {
            process.crash();
            self.network.kill(URLS[member]);
            self.disks[member] = self.disks[member].restart(Outage::PowerLoss);
        }
        let builder = self
            .builder(member)
            .network(|config| config.transport = Some(self.network.transport(URLS[member])));
        self.running.insert(member, start(&mut self.random, builder).await);
    }

    /// Sends a command to random members until it is applied. Faults strike while it is in flight.
    async fn execute(&mut self, command: StandbyCommand) -> Result<StandbyStatus, KvError> {
        loop {
            let [member, victim, other] = [(); 3].map(|()| self.random.below(3) as usize);
            let client = self.running[&member].1.client();
            let command = command.clone();
            let call =
                tokio::spawn(async move { client.maintenance().execute_standby(command).await });

            sleep(Duration::from_millis(self.random.below(15))).await;
            match self.random.below(8) {
                0 | 1 => self.restart(victim).await,
                2 => self.network.cut(URLS[victim], URLS[other]),
                3 | 4 => self.network.heal(),
                _ => {}
            }

            match timeout(Duration::from_secs(3), call).await {
                Ok(Ok(Ok(status))) => return Ok(status),
                Ok(Ok(Err(Error::Request(error)))) => return Err(error),
                _ => {}
            }
        }
    }

    /// Ends the partitions, and returns clients of all members once they have caught up.
    async fn heal(&self) -> Vec<Client> {
        self.network.heal();
        let clients: Vec<Client> = self.running.values().map(|(_, node)| node.client()).collect();
        for client in &clients {
            while client.read_barrier().await.is_err() {
                sleep(Duration::from_millis(100)).await;
            }
        }
        clients
    }
}

async fn start(random: &mut Random, builder: NodeBuilder) -> (SimulatedProcess, Node) {
    let process = SimulatedProcess::new(random.bits(), UNIX_EPOCH);
    let mut delays = Random::new(random.bits());
    process.delay_workers(move |_| Duration::from_millis(delays.below(4)));

    let builder = builder
        .runtime(|runtime| runtime.environment = process.environment())
        .state_in_memory()
        .memory_limit(MemoryLimit::from_bytes(1 << 30));
    let node = process.spawn(builder.start()).await.unwrap().expect("start node");
    (process, node)
}
