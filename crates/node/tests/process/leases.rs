//! Tests that a lease neither expires early nor is renewed late when the leader is paused.
//!
//! A busy machine can delay any renewal. So the tests rely only on what a node has confirmed: the
//! lease lasts for its TTL from when that request was sent.

use std::time::{Duration, Instant};

use balsa_proto::etcdserverpb::lease_client::LeaseClient;
use balsa_proto::etcdserverpb::watch_create_request::FilterType;
use balsa_proto::etcdserverpb::{LeaseGrantRequest, PutRequest, WatchCreateRequest};
use balsa_testkit::process::leases::{lazy, renew};
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, STEP_TIMEOUT, Watches, connect};
use balsa_testkit::wait::until;
use tonic::Status;

/// The shortest TTL that the election timeout allows.
const TTL: Duration = Duration::from_secs(1);

/// The number of keys of each lease.
const KEYS: usize = 3;

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_leader_does_not_renew_a_lease_that_has_expired() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let endpoints = cluster.endpoints();
    let leader = cluster.wait_leader().await;
    let mut lease = Lease::grant(&cluster, leader, TTL).await;

    // The old leader reads this request only after the lease has expired.
    cluster.process(leader).pause().expect("pause node");
    let renewal = tokio::spawn(renew(lazy(&endpoints[leader]), lease.id..lease.id + 1));

    let next = cluster.wait_other_leader(leader).await;
    lease.renew(&endpoints[next]).await;
    lease.assert_expires(&endpoints[next]).await;

    cluster.process(leader).resume().expect("resume node");
    assert_eq!(renewal.await.expect("task panicked").expect("the old leader responds"), [0]);
}

/// A lease whose keys have the prefix `ID/`.
struct Lease {
    id: i64,
    /// The lease must not expire before this time.
    deadline: Instant,
}

impl Lease {
    /// Takes another lease if one expires before it has its keys.
    async fn grant(cluster: &Cluster, node: usize, ttl: Duration) -> Lease {
        let mut leases = LeaseClient::new(lazy(&cluster.endpoints()[node]));
        until("a lease with keys", async || {
            let deadline = Instant::now() + ttl;
            let request = LeaseGrantRequest { id: 0, ttl: ttl.as_secs() as i64 };
            let id = leases.lease_grant(request).await?.into_inner().id;
            for number in 0..KEYS {
                let key = format!("{id}/{number}").into();
                let put = PutRequest { key, lease: id, ..PutRequest::default() };
                cluster.connection(node).put(put, STEP_TIMEOUT).await?;
            }
            Ok::<_, Status>(Lease { id, deadline })
        })
        .await
    }

    async fn renew(&mut self, endpoint: &str) {
        let sent = Instant::now();
        let ttls = until("a response", async || renew(lazy(endpoint), self.id..self.id + 1).await);
        if ttls.await == [0] {
            assert!(Instant::now() >= self.deadline, "a timely renewal was rejected");
        } else {
            self.deadline = sent + TTL;
        }
    }

    /// Waits until the keys are deleted. That must happen in one revision, after the deadline.
    async fn assert_expires(&self, endpoint: &str) {
        let request = WatchCreateRequest {
            key: format!("{}/", self.id).into(),
            range_end: format!("{}0", self.id).into(),
            start_revision: 1,
            filters: vec![FilterType::Noput.into()],
            ..Default::default()
        };
        let mut watch = Watches::open(connect(endpoint).await, request).await.expect("watch");
        let mut revisions = Vec::new();
        while revisions.len() < KEYS {
            let events = watch.next().await.expect("next response").events;
            revisions.extend(events.into_iter().filter_map(|event| Some(event.kv?.mod_revision)));
        }

        assert!(Instant::now() >= self.deadline, "the lease has expired early");
        assert_eq!(revisions, [revisions[0]; KEYS]);
    }
}
