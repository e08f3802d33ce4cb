//! Tests of clusters of drivers: writes, reads, leaders, snapshots and crashes.

use std::time::Duration;

use balsa_raft_core::{Change, LeaveMode, Limits, NodeId, RoleName, Step};
use balsa_raft_driver::request::{
    CallId, Completion, IndeterminateReason, RejectReason, RequestBody, RequestError,
};
use balsa_raft_driver::{Driver, FatalError, Worker};
use balsa_raft_storage::RawStateMachine;
use balsa_testkit::journal;

use crate::support::cluster::{ADMITTED_REQUESTS, Cluster};

/// Limits that trigger snapshots and purges after a few entries.
fn short_logs() -> Limits {
    Limits {
        snapshot_entries: 10,
        trailing_bytes: 2_500,
        catch_up_bytes: 5_000,
        cached_entries: 4,
        ..Limits::default()
    }
}

fn others(cluster: &Cluster, id: NodeId) -> Vec<NodeId> {
    cluster.nodes.keys().copied().filter(|other| *other != id).collect()
}

/// Runs until all nodes have applied the same entries.
fn converge(cluster: &mut Cluster) {
    cluster.run_until(|cluster| {
        let ids: Vec<NodeId> = cluster.nodes.keys().copied().collect();
        ids.windows(2).all(|pair| cluster.texts(pair[0]) == cluster.texts(pair[1]))
    });
}

#[test]
fn every_node_accepts_writes_and_reads() {
    let mut cluster = Cluster::new(3, 1, Limits::default());
    cluster.leader();
    for (number, id) in [(1, NodeId(1)), (2, NodeId(2)), (3, NodeId(3))] {
        let text = format!("write {number}");
        let call = cluster.write(id, &text);
        let Ok(Completion::Written { position, reply }) = cluster.response(id, call) else {
            panic!("expected the reply to the write");
        };
        assert_eq!(reply.text, text);
        assert!(
            cluster.texts(id).contains(&(position.index.0, text)),
            "applied on the node that received the request"
        );
        let read = cluster.ask(id, RequestBody::Read);
        let Ok(Completion::Readable(index)) = cluster.response(id, read) else {
            panic!("expected a read index");
        };
        assert!(index >= position.index);
    }
    converge(&mut cluster);
    assert_eq!(cluster.texts(NodeId(1)).len(), 3);
}

/// A follower needs a snapshot, and the leader's snapshot is corrupt.
#[test]
fn a_leader_with_an_unreadable_snapshot_transfers_its_leadership() {
    for seed in 20..25 {
        let mut cluster = Cluster::new(3, seed, short_logs());
        let leader = cluster.leader();
        let behind = others(&cluster, leader)[0];
        cluster.crash(behind);
        for number in 0..40 {
            let call = cluster.write(leader, &format!("{number}"));
            assert!(cluster.response(leader, call).is_ok());
        }
        cluster.run_for(Duration::from_secs(1));
        cluster.may_fail.insert(leader);
        cluster.nodes[&leader].disks.damage_snapshots();
        cluster.start(behind);
        converge(&mut cluster);
        assert_eq!(cluster.nodes[&behind].installs, 1, "the follower installed a snapshot");
        assert_ne!(cluster.leader(), leader, "the old leader could not send one");
    }
}

#[test]
fn many_writes_share_a_sync() {
    let mut cluster = Cluster::new(3, 2, Limits::default());
    let leader = cluster.leader();
    cluster.run_for(Duration::from_secs(3));
    let before = cluster.nodes[&leader].disks.groups.lock().expect("lock mutex").len();
    let calls: Vec<CallId> =
        (0..20).map(|number| cluster.write(leader, &format!("write {number}"))).collect();
    for call in calls {
        assert!(cluster.response(leader, call).is_ok());
    }
    let groups = cluster.nodes[&leader].disks.groups.lock().expect("lock mutex").len();
    // The log syncs once for each group of writes.
    assert_eq!(groups - before, 1, "20 writes, one sync");
}

#[test]
fn requests_beyond_the_limit_are_rejected_and_all_others_complete() {
    let mut cluster = Cluster::new(3, 3, Limits::default());
    let leader = cluster.leader();
    let calls: Vec<CallId> = (0..ADMITTED_REQUESTS).map(|_| cluster.write(leader, "x")).collect();
    let deadline = cluster.now.after(Duration::from_secs(1));
    let rejected = cluster.driver(leader).submit(CallId(999), deadline, RequestBody::Read);
    assert_eq!(rejected.expect_err("admission limit reached").requests, ADMITTED_REQUESTS);
    for call in calls {
        assert!(cluster.response(leader, call).is_ok());
    }
    assert_eq!(cluster.driver(leader).pending_calls(), 0, "no request is pending");
}

/// A storage id identifies a member's data directory. In these tests it equals the node id.
#[test]
fn storage_ids_are_recorded_when_members_first_connect() {
    let mut cluster = Cluster::new(3, 4, Limits::default());
    let leader = cluster.leader();
    cluster.run_until(|cluster| {
        cluster.nodes.values().filter_map(|node| node.driver.as_ref()).all(|driver| {
            let members = driver.status().membership.members;
            members.iter().all(|(id, member)| member.storage_id == Some(id.0))
        })
    });
    let index = cluster.driver(leader).status().membership_index;
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(
        cluster.driver(leader).status().membership_index,
        index,
        "storage ids are recorded only once"
    );
}

#[test]
fn an_isolated_leader_responds_to_a_write_only_when_its_outcome_is_known() {
    let mut cluster = Cluster::new(3, 5, Limits::default());
    let old = cluster.leader();
    cluster.run_for(Duration::from_secs(3));
    let peers = others(&cluster, old);
    for peer in &peers {
        cluster.cut_links.insert((old, *peer));
        cluster.cut_links.insert((*peer, old));
    }
    let lost = cluster.write(old, "lost");
    cluster.run_until(|cluster| {
        let leads = |id: &NodeId| {
            let driver = cluster.nodes[id].driver.as_ref().expect("node is running");
            driver.status().role == RoleName::Leader
        };
        peers.iter().any(leads)
    });
    assert!(!cluster.responses.contains_key(&(old, lost)), "the write has no outcome yet");
    cluster.cut_links.clear();
    let rejected = cluster.response(old, lost);
    assert_eq!(rejected, Err(RequestError::Rejected(RejectReason::Replaced)));
    converge(&mut cluster);
    assert!(cluster.texts(old).iter().all(|(_, text)| text != "lost"));
}

#[test]
fn a_forwarded_write_that_is_lost_with_its_leader_is_reported_as_rejected() {
    let mut cluster = Cluster::new(3, 6, Limits::default());
    let leader = cluster.leader();
    cluster.run_for(Duration::from_secs(3));
    let follower = others(&cluster, leader)[0];
    let call = cluster.write(follower, "forwarded");
    cluster.run_worker(follower, Worker::Raft).expect("run worker");
    let sent_at = cluster.now;
    cluster.crash(leader);
    let result = cluster.response(follower, call);
    assert_eq!(result, Err(RequestError::Rejected(RejectReason::Replaced)));
    assert!(cluster.now.since(sent_at) < Duration::from_secs(1), "not after the deadline");
}

#[test]
fn without_a_leader_reads_and_writes_are_rejected() {
    let mut cluster = Cluster::new(3, 7, Limits::default());
    let no_leader = Err(RequestError::Rejected(RejectReason::NoLeader));
    let write = cluster.write(NodeId(1), "x");
    let read = cluster.ask(NodeId(1), RequestBody::Read);
    assert_eq!(cluster.response(NodeId(1), write), no_leader);
    assert_eq!(cluster.response(NodeId(1), read), no_leader);
}

#[test]
fn at_its_deadline_a_write_is_unknown_and_a_read_is_rejected() {
    let mut cluster = Cluster::new(3, 8, Limits::default());
    let leader = cluster.leader();
    cluster.run_for(Duration::from_secs(3));
    for peer in others(&cluster, leader) {
        cluster.cut_links.insert((leader, peer));
        cluster.cut_links.insert((peer, leader));
    }
    let soon = cluster.now.after(Duration::from_millis(200));
    let body = RequestBody::Write { format: 1, payload: journal::command("late") };
    let driver = cluster.driver(leader);
    driver.submit(CallId(901), soon, body).expect("submit request");
    driver.submit(CallId(902), soon, RequestBody::Read).expect("submit request");
    let write = cluster.response(leader, CallId(901));
    let read = cluster.response(leader, CallId(902));
    assert_eq!(write, Err(RequestError::Unknown(IndeterminateReason::TimedOut)));
    assert_eq!(read, Err(RequestError::Rejected(RejectReason::TimedOut)));
    assert_eq!(cluster.now, soon);
}

#[test]
fn leadership_is_transferred_on_request() {
    let mut cluster = Cluster::new(3, 9, Limits::default());
    let leader = cluster.leader();
    cluster.run_for(Duration::from_secs(3));
    let call = cluster.ask(leader, RequestBody::TransferLeadership(None));
    let Ok(Completion::Transferred(next)) = cluster.response(leader, call) else {
        panic!("expected a successful transfer");
    };
    assert_eq!(cluster.leader(), next);
    assert_ne!(next, leader);
}

#[test]
fn a_membership_change_completes_when_it_is_committed() {
    let mut cluster = Cluster::new(3, 10, Limits::default());
    let leader = cluster.leader();
    cluster.run_for(Duration::from_secs(3));
    let demoted = others(&cluster, leader)[0];
    let change = Change::Steps { steps: vec![Step::Demote(demoted)], leave: LeaveMode::Auto };
    let call = cluster.ask(leader, RequestBody::ChangeMembership(change.clone()));
    let Ok(Completion::Changed(position)) = cluster.response(leader, call) else {
        panic!("expected a successful change");
    };
    let applied = cluster.driver(leader).machine().applied();
    assert!(applied.membership.is_learner(demoted) && applied.position >= position);
    let again = cluster.ask(leader, RequestBody::ChangeMembership(change));
    assert!(matches!(
        cluster.response(leader, again),
        Err(RequestError::Rejected(RejectReason::Core(_)))
    ));
}

#[test]
fn a_failed_disk_ends_the_node_and_waiting_writes_are_unknown() {
    let mut cluster = Cluster::new(3, 11, Limits::default());
    let leader = cluster.leader();
    cluster.run_for(Duration::from_secs(3));
    let call = cluster.write(leader, "x");
    let writes = cluster.nodes[&leader].disks.log.writes();
    cluster.nodes[&leader].disks.log.crash_at(Some(writes + 1));
    cluster.run_worker(leader, Worker::Raft).expect("the Raft worker needs no disk");
    let error = cluster.run_worker(leader, Worker::Log).expect_err("the disk fails");
    assert!(matches!(error, FatalError::Log(_)), "{error}");
    let unknown = Err(RequestError::Unknown(IndeterminateReason::Stopping));
    assert_eq!(cluster.responses[&(leader, call)], unknown);
    let now = cluster.now;
    let driver = cluster.driver(leader);
    assert!(Worker::ALL.iter().all(|worker| !driver.has_work(*worker, now)));
    assert_eq!(driver.pending_calls(), 0);
}

#[test]
fn old_entries_are_served_while_a_snapshot_is_written() {
    let limits = Limits { snapshot_entries: 10, cached_entries: 0, ..Limits::default() };
    let mut cluster = Cluster::new(3, 14, limits);
    let leader = cluster.leader();
    let stopped = others(&cluster, leader)[0];
    cluster.crash(stopped);
    cluster.hanging_workers.insert((leader, Worker::Snapshot));
    for number in 0..30 {
        let call = cluster.write(leader, &format!("write {number}"));
        assert!(cluster.response(leader, call).is_ok());
    }
    let now = cluster.now;
    assert!(cluster.driver(leader).has_work(Worker::Snapshot, now), "a snapshot is being written");
    cluster.start(stopped);
    cluster.run_until(|cluster| cluster.texts(stopped).len() == 30);
    assert_eq!(cluster.nodes[&stopped].installs, 0);
}

#[test]
fn a_node_that_missed_purged_entries_gets_a_snapshot() {
    let mut cluster = Cluster::new(3, 12, short_logs());
    let leader = cluster.leader();
    let stopped = others(&cluster, leader)[0];
    cluster.crash(stopped);
    for number in 0..100 {
        let call = cluster.write(leader, &format!("write {number}"));
        assert!(cluster.response(leader, call).is_ok());
    }
    cluster.start(stopped);
    converge(&mut cluster);
    assert!(cluster.nodes[&stopped].installs >= 1, "its entries were purged meanwhile");
    assert_eq!(cluster.texts(stopped).len(), 100);
    let call = cluster.write(stopped, "back");
    assert!(cluster.response(stopped, call).is_ok());
}

/// A cluster in which a member is installing a snapshot: its log already begins with the snapshot,
/// but its state is still the old one. The installation lasts until `hanging_workers` is cleared.
/// Returns the cluster, the leader and that member.
fn cluster_with_installing_member(seed: u64) -> (Cluster, NodeId, NodeId) {
    let mut cluster = Cluster::new(3, seed, short_logs());
    let leader = cluster.leader();
    let stopped = others(&cluster, leader)[0];
    cluster.crash(stopped);
    for number in 0..40 {
        let call = cluster.write(leader, &format!("{number}"));
        assert!(cluster.response(leader, call).is_ok());
    }
    cluster.hanging_workers.insert((stopped, Worker::Apply));
    cluster.start(stopped);
    cluster.run_until(|cluster| {
        let status = cluster.nodes[&stopped].driver.as_ref().map(Driver::status);
        status.is_some_and(|status| status.applied < status.base.index)
    });
    (cluster, leader, stopped)
}

/// Replacing a member's state takes half a minute here. Its vote and its log must count toward the
/// quorum in the meantime.
#[test]
fn a_member_that_installs_a_snapshot_votes_and_stores_entries() {
    for seed in 40..50 {
        let (mut cluster, leader, installing) = cluster_with_installing_member(seed);
        cluster.crash(leader);
        let died = cluster.now;
        let next = cluster.leader();
        let call = cluster.write(next, "meanwhile");
        assert!(cluster.response(next, call).is_ok(), "seed {seed}: the two are a quorum");
        let took = cluster.now.since(died);
        assert!(took < Duration::from_secs(1), "seed {seed}: failover took {took:?}");
        cluster.run_for(Duration::from_secs(30));
        assert_eq!(cluster.leader(), next, "seed {seed}: the node that can apply entries leads");
        assert_eq!(cluster.nodes[&installing].installs, 0);

        cluster.hanging_workers.clear();
        cluster.start(leader);
        converge(&mut cluster);
        assert_eq!(cluster.nodes[&installing].installs, 1, "seed {seed}");
        assert_eq!(cluster.texts(installing).len(), 41, "seed {seed}");
    }
}

/// Two of three members have stored a write, one of them while still installing a snapshot. Then
/// both crash.
#[test]
fn entries_stored_during_an_installation_survive_a_power_loss() {
    for seed in 50..60 {
        let (mut cluster, leader, installing) = cluster_with_installing_member(seed);
        cluster.crash(leader);
        let next = cluster.leader();
        let call = cluster.write(next, "meanwhile");
        assert!(cluster.response(next, call).is_ok(), "seed {seed}: the two are a quorum");
        cluster.crash(next);
        cluster.crash(installing);
        cluster.hanging_workers.clear();
        cluster.start(installing);
        cluster.start(leader);
        assert_eq!(cluster.leader(), installing, "seed {seed}: only this node has all entries");
        cluster.run_until(|cluster| cluster.texts(installing).len() == 41);
        assert_eq!(cluster.texts(installing)[40].1, "meanwhile", "seed {seed}");
        cluster.start(next);
        cluster.run_until(|cluster| cluster.texts(next).len() == 41);
    }
}

#[test]
fn acknowledged_writes_survive_power_losses_between_any_two_steps() {
    let mut installs = 0;
    for seed in 100..110 {
        let mut cluster = Cluster::new(3, seed, short_logs());
        let mut acknowledged = Vec::new();
        for round in 0..12 {
            let leader = cluster.leader();
            let sent: Vec<(NodeId, CallId, String)> = (0..6)
                .map(|number| {
                    let id = NodeId(1 + number % 3);
                    let text = format!("round {round} write {number}");
                    (id, cluster.write(id, &text), text)
                })
                .collect();
            // Each seed and round crashes after a different number of steps.
            for _ in 0..40 + seed % 10 * 5 + round * 7 {
                cluster.step();
            }
            // Crash only the leader, or all nodes at the same time.
            let victims =
                if round % 3 == 2 { vec![NodeId(1), NodeId(2), NodeId(3)] } else { vec![leader] };
            victims.iter().for_each(|id| cluster.crash(*id));
            let stays_down = round % 2 == 0 && victims.len() == 1;
            if stays_down {
                // Enough writes that the others purge entries which the crashed node needs.
                let next = cluster.leader();
                for number in 0..15 {
                    let text = format!("round {round} meanwhile {number}");
                    let call = cluster.write(next, &text);
                    assert!(cluster.response(next, call).is_ok(), "seed {seed}: `{text}`");
                    acknowledged.push(text);
                }
            }
            victims.iter().for_each(|id| cluster.start(*id));
            cluster.run_for(Duration::from_secs(6));
            for (id, call, text) in sent {
                if let Some(Ok(_)) = cluster.responses.get(&(id, call)) {
                    acknowledged.push(text);
                }
            }
        }
        converge(&mut cluster);
        let texts: Vec<String> =
            cluster.texts(NodeId(1)).into_iter().map(|(_, text)| text).collect();
        for text in &acknowledged {
            let times = texts.iter().filter(|found| *found == text).count();
            assert_eq!(times, 1, "seed {seed}: `{text}` was acknowledged");
        }
        assert!(acknowledged.len() > 12, "seed {seed}: {} writes", acknowledged.len());
        installs += cluster.nodes.values().map(|node| node.installs).sum::<u64>();
    }
    assert!(installs > 0, "snapshots were installed in between");
}
