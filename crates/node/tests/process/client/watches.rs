//! Remote watches that fall behind, or whose cluster goes back in time.

use std::time::Duration;

use balsa_client::kv::{KeyRange, KvError, Watch, WatchRequest};
use balsa_client::{Client, Error};
use balsa_testkit::process::Cluster;
use balsa_testkit::wait::until;

use super::connect;
use super::suite::soon;
use crate::joining::wipe;

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_if_its_cluster_has_another_history() {
    // The new history is shorter than the old one, or longer with another value.
    for new_writes in [0, 5] {
        let mut cluster = Cluster::start(1, &[]).await;
        let client = connect(&cluster, &[0]).await;
        let mut watch = client.watch(KeyRange::single("k")).expect("watch");
        client.put("k", "old").await.expect("put");
        soon(watch.next()).await.expect("an event").expect("watch");

        // Write the new history on a port that the watch does not know.
        wipe(&mut cluster, 0);
        let hidden = cluster.tls_endpoint(0);
        cluster.add_flags(0, &format!("--listen-client-urls=http://{hidden}"));
        cluster.spawn().expect("start node");
        let writer = until("the node", async || Client::connect([&hidden]).await).await;
        for _ in 0..new_writes {
            until("a put", async || writer.put("k", "new").await).await;
        }
        cluster.kill_node(0);
        cluster.process(0).spec_mut().args.pop();
        cluster.start_all().await;

        assert_eq!(soon(watch.next()).await, Some(Err(Error::HistoryChanged)), "{new_writes}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_that_continues_a_read_of_another_history_ends() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = connect(&cluster, &[0]).await;
    client.put("k", "old").await.expect("put");
    let start_revision = client.get("k").await.expect("get").expect("the key").mod_revision + 1;

    wipe(&mut cluster, 0);
    let request = WatchRequest { start_revision, ..KeyRange::single("k").into() };
    let mut watch = client.watch(request).expect("watch");
    cluster.start_all().await;
    assert_eq!(soon(watch.next()).await, Some(Err(Error::HistoryChanged)));
}

#[tokio::test(flavor = "multi_thread")]
async fn more_watches_than_turns_resume_or_report_the_outage() {
    let mut cluster = Cluster::start(1, &[]).await;
    let builder = Client::builder(cluster.endpoints()).request_timeout(Duration::from_secs(1));
    let client = until("a client", async || builder.clone().connect().await).await;
    let watch = |_| client.watch(KeyRange::single("k")).expect("watch");
    let patient: Vec<_> = (0..200).map(watch).collect();
    let impatient: Vec<_> = (0..200).map(watch).map(Watch::require_leader).collect();
    until("the watches", async || client.read_barrier().await).await;

    cluster.kill_node(0);
    for mut watch in impatient {
        assert_eq!(soon(watch.next()).await, Some(Err(Error::NoLeader)));
    }
    cluster.start_all().await;
    until("a put", async || client.put("k", "v").await).await;
    for mut watch in patient {
        assert_eq!(soon(watch.next()).await.expect("an event").expect("resume").kv.mod_revision, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute; run by `make test-long`"]
async fn a_lock_outlasts_the_start_and_the_failover_of_many_watches() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let client = connect(&cluster, &[0, 1, 2]).await;
    let lock = client.lock("job", Duration::from_secs(5)).await.expect("lock");
    let watch = |_| client.watch(KeyRange::single("k")).expect("watch");
    let mut watches: Vec<_> = (0..20_000).map(watch).collect();

    for kills in [false, true] {
        if kills {
            let member = client.maintenance().member_status().await.expect("status").member;
            for node in 0..3 {
                if cluster.id(node).await == member.0 {
                    cluster.kill_node(node);
                }
            }
            client.read_barrier().await.expect("reconnect");
        }
        let revision = client.put("k", "v").await.expect("put").revision;
        for watch in &mut watches {
            let event = soon(watch.next()).await.expect("an event").expect("resume");
            assert_eq!(event.kv.mod_revision, revision);
        }
        assert!(!lock.is_lost());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_and_a_compaction_are_no_other_history() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = connect(&cluster, &[0]).await;
    let mut watch = client.watch(KeyRange::single("k")).expect("watch");
    client.put("k", "1").await.expect("put");
    client.delete("k").await.expect("delete");

    for (events, compacts) in [(2, false), (1, true)] {
        for _ in 0..events {
            soon(watch.next()).await.expect("an event").expect("the watch resumes");
        }
        if compacts {
            let revision = client.put("other", "").await.expect("put").revision;
            client.compact(revision).await.expect("compact");
        }
        cluster.kill_node(0);
        cluster.start_all().await;
        client.read_barrier().await.expect("reconnect");
        client.put("k", "2").await.expect("put");
    }
    soon(watch.next()).await.expect("an event").expect("the watch resumes");
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_watches_block_no_call_and_miss_nothing() {
    const PUTS: usize = 40;
    let cluster = Cluster::start(1, &[]).await;
    let client = connect(&cluster, &[0]).await;
    let watches: Result<Vec<_>, _> = (0..4).map(|_| client.watch(KeyRange::single("k"))).collect();

    // The events fill each watch's queue, and more than a usual window of the connection.
    let mut revisions = Vec::new();
    for _ in 0..PUTS {
        revisions.push(client.put("k", vec![0; 100_000]).await.expect("put").revision);
    }
    for mut watch in watches.expect("watch") {
        for revision in &revisions {
            let event = soon(watch.next()).await.expect("an event").expect("watch");
            assert_eq!(event.kv.mod_revision, *revision);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes fifteen seconds; run by `make test-long`"]
async fn a_stalled_watch_leaves_its_member_and_resumes_or_finds_a_compaction() {
    let cluster = Cluster::start(1, &[]).await;
    let client = connect(&cluster, &[0]).await;
    let [mut early, mut late] =
        [(); 2].map(|()| client.watch(KeyRange::single("k")).expect("watch"));
    let watchers = async || cluster.metric(0, "etcd_debugging_mvcc_watcher_total").await;
    until("the watches", async || watchers().await == 2.0).await;

    let mut revisions = Vec::new();
    while watchers().await > 0.0 {
        revisions.push(client.put("k", "v").await.expect("put").revision);
    }
    for revision in &revisions {
        let event = soon(early.next()).await.expect("an event").expect("watch");
        assert_eq!(event.kv.mod_revision, *revision);
    }

    client.compact(revisions[revisions.len() - 1]).await.expect("compact");
    let error = loop {
        if let Err(error) = soon(late.next()).await.expect("an error") {
            break error;
        }
    };
    assert_eq!(error, KvError::Compacted.into());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes twelve seconds; run by `make test-long`"]
async fn a_program_that_returns_to_a_busy_watch_after_a_pause_gets_its_events_in_order() {
    let cluster = Cluster::start(1, &[]).await;
    let client = connect(&cluster, &[0]).await;
    let mut watch = client.watch(KeyRange::single("k")).expect("watch");

    // The program reads the stream itself from the second event on, until the pause ends that.
    for (pause, puts) in [(0, 1), (0, 1), (12, 20), (0, 20)] {
        tokio::time::sleep(std::time::Duration::from_secs(pause)).await;
        let mut revisions = Vec::new();
        for _ in 0..puts {
            revisions.push(client.put("k", "v").await.expect("put").revision);
        }
        for revision in revisions {
            let event = soon(watch.next()).await.expect("an event").expect("watch");
            assert_eq!(event.kv.mod_revision, revision);
        }
    }
}
