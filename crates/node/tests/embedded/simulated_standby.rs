//! A standby of three whole nodes, in virtual time, through power failures and partitions.
//!
//! The test plays the part of `kvctl`: it replays a source's events in random batches, repeats each
//! command until it succeeds, and sends old ones again.

use std::time::Duration;

use balsa_node::backup::RestoreSource;
use balsa_node::cluster::HashKv;
use balsa_node::config::DataDir;
use balsa_node::kv::{KeyRange, KeyValue, KvError, PutRequest, Revision};
use balsa_node::lease::{GrantLeaseRequest, LeaseId};
use balsa_node::standby::{
    Cutover, KeyChange, Replay, RevisionChanges, StandbyCommand, StandbyError, StandbyStatus,
};
use balsa_node::{Error, Node};
use balsa_raft_core::Random;
use tokio::time::{Instant, sleep, timeout};

use crate::simulated::{EventLog, SimulatedCluster, URLS, simulate, start};
use crate::simulated_disks::backup_of;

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
        let mut standby = restore(random, &history.backup).await;

        // As if the recorder had lost an event.
        let is_update =
            |revision: &RevisionChanges| revision.changes.iter().any(|change| change.version > 1);
        let planted = history.revisions.iter().rposition(is_update).expect("a key was updated");
        history.revisions[planted].changes[0].version += 1;
        let last_good = history.revisions[planted].revision - 1;

        let replay = Replay { revisions: history.revisions, ..Replay::default() };
        let _ = execute(&mut standby, StandbyCommand::Replay(replay)).await;
        for member in 0..URLS.len() {
            standby.restart(member).await;
        }

        let diverged = Err(KvError::from(StandbyError::Diverged));
        assert_eq!(execute(&mut standby, prepare(last_good)).await, diverged);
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
        let mut standby = restore(random.fork("standby"), &history.backup).await;

        let mut sent = Vec::new();
        let mut rest = &history.revisions[..];
        while !rest.is_empty() {
            let batch;
            (batch, rest) = rest.split_at(rest.len().min(1 + random.below(12) as usize));
            let replay =
                Replay { revisions: batch.to_vec(), leases: grants(), ..Replay::default() };
            sent.push(StandbyCommand::Replay(replay));

            let status = execute(&mut standby, sent[sent.len() - 1].clone()).await.expect("replay");
            assert_eq!(status.revision, batch[batch.len() - 1].revision);
            let old = sent[random.below(sent.len() as u64) as usize].clone();
            assert_eq!(execute(&mut standby, old).await, Ok(status), "an old replay has no effect");
        }

        sleep(3 * TTL).await;
        let revision = history.hash.revision;
        execute(&mut standby, prepare(revision)).await.expect("prepare the cutover");
        for client in standby.heal().await {
            assert_eq!(client.maintenance().hash_kv(Revision::NONE).await, Ok(history.hash));
            let rejected = Error::from(KvError::from(StandbyError::ReadOnly));
            assert_eq!(client.put("key", "").await, Err(rejected));
        }

        let promoted_after = Instant::now();
        let promoted = execute(&mut standby, StandbyCommand::Promote(revision)).await;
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
        let (process, node) = start(random.bits(), &EventLog::new(), builder).await;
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

/// Starts a standby from a backup.
async fn restore(random: Random, backup: &RestoreSource) -> SimulatedCluster {
    let mut standby = SimulatedCluster::new(random, &EventLog::new());
    for member in 0..URLS.len() {
        standby.builder(member).restore_standby(backup, &mut |_| {}).expect("restore");
        standby.restart(member).await;
    }
    standby
}

/// Sends a command to random members until it is applied. Faults strike while it is in flight.
async fn execute(
    standby: &mut SimulatedCluster,
    command: StandbyCommand,
) -> Result<StandbyStatus, KvError> {
    loop {
        let [member, victim, other] = [(); 3].map(|()| standby.random.below(3) as usize);
        let client = standby.client(member);
        let command = command.clone();
        let call = tokio::spawn(async move { client.maintenance().execute_standby(command).await });

        sleep(Duration::from_millis(standby.random.below(15))).await;
        match standby.random.below(8) {
            0 | 1 => standby.restart(victim).await,
            2 => standby.network.cut(URLS[victim], URLS[other]),
            3 | 4 => standby.network.heal(),
            _ => {}
        }

        match timeout(Duration::from_secs(3), call).await {
            Ok(Ok(Ok(status))) => return Ok(status),
            Ok(Ok(Err(Error::Request(error)))) => return Err(error),
            _ => {}
        }
    }
}
