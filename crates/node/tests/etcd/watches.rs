//! Tests that random writes, compactions, leases and watches get the same responses and events from
//! Balsa as from etcd.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use balsa_proto::etcdserverpb::lease_client::LeaseClient;
use balsa_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RequestOp,
    ResponseHeader, TxnRequest, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest,
    kv_client::KvClient, request_op::Request as Step, watch_request::RequestUnion,
};
use balsa_testkit::Random;
use balsa_testkit::binaries::balsa;
use balsa_testkit::etcd::Release;
use balsa_testkit::process::{Watches, connect};
use balsa_testkit::wait::until;
use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::Status;
use tonic::codegen::tokio_stream::once;
use tonic::transport::Channel;

use crate::programs::default_member;

#[tokio::test]
async fn watches_return_the_same_events_as_those_of_etcd() {
    join_all((0..3).map(|seed| compare(Release::V3_7, seed))).await;
}

#[tokio::test]
#[ignore = "builds etcd 3.6; run by `make test-long`"]
async fn watches_return_the_same_events_as_those_of_etcd_3_6() {
    join_all((0..3).map(|seed| compare(Release::V3_6, seed))).await;
}

#[tokio::test]
#[ignore = "takes a minute; run by `make test-long`"]
async fn watches_return_the_same_events_with_more_seeds() {
    for seed in 3..8 {
        compare(Release::V3_7, seed).await;
    }
}

async fn compare(release: Release, seed: u64) {
    let balsa = balsa();
    let etcd = release.server();
    let (by_etcd, by_balsa) =
        tokio::join!(RandomRequests::run(&etcd, seed), RandomRequests::run(&balsa, seed));
    for (place, (etcd, balsa)) in by_etcd.iter().zip(&by_balsa).enumerate() {
        let before = &by_etcd[place.saturating_sub(8)..place];
        assert_eq!(etcd, balsa, "seed {seed}, after {before:#?}");
    }
    assert_eq!(by_etcd.len(), by_balsa.len(), "seed {seed}");
}

/// Sends random requests to one server, and records its responses.
struct RandomRequests {
    random: Random,
    kv: KvClient<Channel>,
    leases: LeaseClient<Channel>,
    watches: Watches,
    /// The latest revision.
    revision: i64,
    /// The ids of the watches.
    ids: Vec<i64>,
    /// Whether the stream's last request still awaits its response. A progress notification may
    /// arrive first.
    is_awaited: bool,
    record: Vec<String>,
}

impl RandomRequests {
    async fn run(program: &Path, seed: u64) -> Vec<String> {
        let node = default_member(program).await;
        let channel = connect(&node.endpoints()[0]).await;
        let kv = KvClient::new(channel.clone());
        let leases = LeaseClient::new(channel.clone());
        // Without any watch there would be no notification to wait for.
        let first = WatchCreateRequest { key: "first".into(), ..Default::default() };
        let watches = Watches::open(channel.clone(), first).await.expect("open stream");
        let random = Random::new(seed);
        let ids = Vec::new();
        let record = Vec::new();
        let revision = 1;
        let is_awaited = true;
        let mut requests =
            RandomRequests { random, kv, leases, watches, revision, ids, is_awaited, record };
        // Otherwise the first write would race with the creation of the first watch.
        requests.record_events().await;
        for _ in 0..400 {
            requests.step().await;
            requests.record_events().await;
        }
        requests.let_lease_expire(channel).await;
        requests.record
    }

    fn key(&mut self) -> String {
        ["a", "aa", "ab", "b", "c"][self.random.below(5) as usize].to_owned()
    }

    fn range(&mut self) -> (String, String) {
        let key = self.key();
        match self.random.below(4) {
            0 => (key, "\0".to_owned()),
            1 => (key, "b".to_owned()),
            _ => (key, String::new()),
        }
    }

    fn put(&mut self) -> PutRequest {
        let key = self.key().into();
        let value = self.random.below(100).to_string().into();
        let lease = if self.random.one_in(3) { self.lease() } else { 0 };
        PutRequest { key, value, lease, ..Default::default() }
    }

    /// The id of a lease that may exist.
    fn lease(&mut self) -> i64 {
        1 + self.random.below(3) as i64
    }

    fn record<T: std::fmt::Debug>(
        &mut self,
        what: &str,
        response: Result<(Option<ResponseHeader>, T), Status>,
    ) {
        if let Ok((Some(header), _)) = &response {
            self.revision = header.revision;
        }
        let response = response.map(|(_, content)| content);
        let response = response.map_err(|status| (status.code(), status.message().to_owned()));
        self.record.push(format!("{what} at {}: {response:?}", self.revision));
    }

    async fn step(&mut self) {
        match self.random.below(20) {
            0..6 => {
                let put = self.put();
                let response = self.kv.put(put).await.map(tonic::Response::into_inner);
                self.record("put", response.map(|response| (response.header, response.prev_kv)));
            }
            6..8 => {
                let (key, range_end) = self.range();
                let key = key.into();
                let range_end = range_end.into();
                let request = DeleteRangeRequest { key, range_end, prev_kv: false };
                let response = self.kv.delete_range(request).await.map(tonic::Response::into_inner);
                self.record("delete", response.map(|response| (response.header, response.deleted)));
            }
            8 => {
                let puts = (0..3).map(|_| Step::RequestPut(self.put()));
                let success = puts.map(|put| RequestOp { request: Some(put) }).collect();
                let request = TxnRequest { success, ..Default::default() };
                let response = self.kv.txn(request).await.map(tonic::Response::into_inner);
                self.record("txn", response.map(|response| (response.header, response.succeeded)));
            }
            9 => {
                let revision = self.random.below(self.revision as u64 + 1) as i64;
                let request = CompactionRequest { revision, physical: self.random.one_in(2) };
                let response = self.kv.compact(request).await.map(tonic::Response::into_inner);
                self.record("compact", response.map(|response| (response.header, revision)));
            }
            10 if self.ids.len() > 4 => {
                let watch_id = self.ids.remove(self.random.below(5) as usize);
                self.record.push(format!("cancel {watch_id}"));
                self.is_awaited = true;
                self.watches.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
            }
            10..14 => {
                let (key, range_end) = self.range();
                let request = WatchCreateRequest {
                    key: key.into(),
                    range_end: range_end.into(),
                    start_revision: self.random.below(self.revision as u64 + 2) as i64 - 1,
                    filters: (0..2).filter(|_| self.random.one_in(5)).collect(),
                    prev_kv: self.random.one_in(2),
                    watch_id: if self.random.one_in(4) { self.random.below(9) as i64 } else { 0 },
                    fragment: self.random.one_in(2),
                    ..Default::default()
                };
                self.record.push(format!("{request:?}"));
                self.is_awaited = true;
                self.watches.send(RequestUnion::CreateRequest(request));
            }
            14..16 => {}
            _ => self.lease_step().await,
        }
    }

    /// The TTLs are so long that no lease expires meanwhile.
    async fn lease_step(&mut self) {
        let id = self.lease();
        match self.random.below(6) {
            0..2 => {
                let ttl = [5000, 6000, i64::MAX][self.random.below(3) as usize];
                let request = LeaseGrantRequest { id, ttl };
                let response = self.leases.lease_grant(request).await;
                let response = response.map(tonic::Response::into_inner);
                let response =
                    response.map(|response| (response.header, (response.id, response.ttl)));
                self.record(&format!("{request:?}"), response);
            }
            2 => {
                let response = self.leases.lease_revoke(LeaseRevokeRequest { id }).await;
                let response = response.map(|response| (response.into_inner().header, ()));
                self.record(&format!("revoke {id}"), response);
            }
            3 => {
                let request = LeaseTimeToLiveRequest { id, keys: self.random.one_in(2) };
                let response = self.leases.lease_time_to_live(request).await;
                let response = response.map(tonic::Response::into_inner).map(|mut response| {
                    response.keys.sort();
                    (response.header, (response.ttl > 0, response.granted_ttl, response.keys))
                });
                self.record(&format!("{request:?}"), response);
            }
            4 => {
                let response = self.leases.lease_leases(LeaseLeasesRequest {}).await;
                let response = response.map(tonic::Response::into_inner).map(|response| {
                    let mut ids: Vec<_> = response.leases.iter().map(|lease| lease.id).collect();
                    ids.sort_unstable();
                    (response.header, ids)
                });
                self.record("leases", response);
            }
            _ => {
                let renewal = once(LeaseKeepAliveRequest { id });
                let responses = self.leases.lease_keep_alive(renewal).await;
                let mut responses = responses.expect("open keep-alive stream").into_inner();
                let response = responses
                    .message()
                    .await
                    .map(|response| response.expect("keep-alive response"));
                self.record(
                    &format!("renew {id}"),
                    response.map(|response| (response.header, response.ttl)),
                );
            }
        }
    }

    /// Lets a lease expire, and records the events of its keys.
    async fn let_lease_expire(&mut self, channel: Channel) {
        let lease = 9;
        let keys = WatchCreateRequest {
            key: "short/".into(),
            range_end: "short0".into(),
            start_revision: self.revision + 1,
            ..Default::default()
        };
        let mut watches = Watches::open(channel, keys).await.expect("open stream");

        let puts = ["short/2", "short/1"].map(|key| {
            let put = PutRequest { key: key.into(), lease, ..Default::default() };
            RequestOp { request: Some(Step::RequestPut(put)) }
        });
        let txn = TxnRequest { success: puts.into(), ..Default::default() };
        // A lease that expires before it has keys leaves no trace in the history.
        until("a lease with keys", async || {
            self.leases.lease_grant(LeaseGrantRequest { id: lease, ttl: 2 }).await?;
            self.kv.txn(txn.clone()).await
        })
        .await;

        let mut events = Vec::new();
        // Two puts and two deletions.
        while events.len() < 4 {
            events.extend(watches.next().await.expect("next response").events);
        }
        self.record.push(format!("{events:?}"));
    }

    /// Raises the revision, by writing a key that nobody watches. etcd may confirm a new watch before
    /// it sends an older progress notification, which says nothing about that watch's events.
    async fn outdate_notifications(&mut self) {
        let put = PutRequest { key: "0".into(), ..Default::default() };
        let response = self.kv.put(put).await.expect("put").into_inner();
        self.revision = response.header.expect("a header").revision;
    }

    /// Waits until the watches have returned everything so far, and records it.
    async fn record_events(&mut self) {
        let mut returned: BTreeMap<i64, Vec<String>> = BTreeMap::new();
        let mut is_asked = false;
        loop {
            if !is_asked {
                self.watches.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
                is_asked = true;
            }
            // etcd does not respond while any watch has undelivered events.
            let response = timeout(Duration::from_millis(50), self.watches.next()).await;
            let Ok(response) = response else {
                is_asked = false;
                continue;
            };
            let response = response.expect("watch stays open");
            let id = response.watch_id;
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            // A progress notification applies to all watches, and has the id -1.
            if id == -1 && !response.created {
                if revision >= self.revision && !self.is_awaited {
                    break;
                }
                is_asked = false;
                continue;
            }
            let lines = returned.entry(id).or_default();
            if response.created {
                self.is_awaited = false;
                lines.push(format!("created {id} at {revision}: {:?}", response.cancel_reason));
                self.outdate_notifications().await;
                if !response.canceled {
                    self.ids.push(id);
                }
            } else if response.compact_revision != 0 {
                lines.push(format!("compacted {id}: {} {revision}", response.compact_revision));
                self.ids.retain(|found| *found != id);
                // etcd sends no more progress on this stream until the client cancels this watch.
                // It does respond to the cancellation.
                let cancel = WatchCancelRequest { watch_id: id };
                self.watches.send(RequestUnion::CancelRequest(cancel));
            } else if response.canceled {
                self.is_awaited = false;
                self.ids.retain(|found| *found != id);
            }
            lines.extend(response.events.iter().map(|event| format!("{id}: {event:?}")));
        }
        self.record.extend(returned.into_values().flatten());
    }
}
