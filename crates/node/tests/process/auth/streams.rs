//! Streams that outlive the token with which they were opened.

use std::time::Duration;

use balsa_proto::etcdserverpb::lease_client::LeaseClient;
use balsa_proto::etcdserverpb::watch_client::WatchClient;
use balsa_proto::etcdserverpb::watch_request::RequestUnion;
use balsa_proto::etcdserverpb::{LeaseKeepAliveRequest, WatchCreateRequest, WatchRequest};
use balsa_testkit::binaries::{balsa, kvctl};
use balsa_testkit::process::auth::{Caller, HS256, start_with_users, unstarted};
use balsa_testkit::process::cli::Running;
use balsa_testkit::wait::until_blocking;
use futures_util::{Stream, stream};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tonic::Request;

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_token_keeps_its_watches_but_creates_and_renews_nothing() {
    for flags in ["--auth-token-ttl=3".to_owned(), format!("{HS256},ttl=4s")] {
        let mut cluster = unstarted(&balsa(), 1, &flags);
        let anonymous = start_with_users(&mut cluster).await;
        let ann = anonymous.login("ann").await;
        ann.run("LeaseGrant {ID: 7, TTL: 600}").await;

        let (watch, requests) = open(&ann);
        watch.send(create("app/old")).expect("send a request");
        let watches = WatchClient::new(ann.channel.clone()).watch(requests).await;
        let mut watches = watches.expect("open the stream").into_inner();
        let (renew, requests) = open(&ann);
        renew.send(LeaseKeepAliveRequest { id: 7 }).expect("send a request");
        let renewals = LeaseClient::new(ann.channel.clone()).lease_keep_alive(requests).await;
        let mut renewals = renewals.expect("open the stream").into_inner();
        assert!(!watches.message().await.expect("receive").expect("a response").canceled);
        renewals.message().await.expect("renew the lease");

        // Polling for the expiry would renew a simple token.
        tokio::time::sleep(Duration::from_millis(4_200)).await;
        watch.send(create("app/new")).expect("send a request");
        let refusal = watches.message().await.expect("receive").expect("a response");
        assert!(refusal.cancel_reason.contains("invalid auth token"), "{refusal:?}");
        renew.send(LeaseKeepAliveRequest { id: 7 }).expect("send a request");
        let refusal = renewals.message().await.expect_err("the token has expired");
        assert!(refusal.message().contains("invalid auth token"), "{refusal:?}");

        anonymous.login("ann").await.run("Put {key: app/old}").await;
        assert_eq!(watches.message().await.expect("receive").expect("an event").events.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kvctl_keeps_a_lease_alive_for_longer_than_its_token() {
    let mut cluster = unstarted(&balsa(), 1, &format!("{HS256},ttl=3s"));
    start_with_users(&mut cluster).await.login("ann").await.run("LeaseGrant {ID: 7, TTL: 9}").await;

    let line = "--user ann:pw lease keep-alive 7";
    let mut renewer = Running::start(&kvctl(), &cluster.endpoints()[0], line);
    until_blocking("three renewals", || {
        assert!(!renewer.has_exited(), "{}", renewer.errors());
        renewer.output().lines().count() >= 3
    });
}

fn create(key: &'static str) -> WatchRequest {
    let create = WatchCreateRequest { key: key.into(), ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// A stream of requests with the caller's token, and the means to add to it.
fn open<T>(caller: &Caller) -> (UnboundedSender<T>, Request<impl Stream<Item = T> + use<T>>) {
    let (sender, mut receiver) = unbounded_channel();
    let mut request = Request::new(stream::poll_fn(move |context| receiver.poll_recv(context)));
    let token = caller.token.as_ref().expect("the caller has logged in");
    request.metadata_mut().insert("token", token.parse().expect("parse the token"));
    (sender, request)
}
