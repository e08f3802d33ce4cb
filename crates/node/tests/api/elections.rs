//! Tests of the `Election` service.

use balsa_proto::v3electionpb as wire;
use balsa_proto::v3electionpb::election_client::ElectionClient;
use tonic::transport::Channel;

use super::support::TestServer;

/// Starts a node on which a client has won the election `e` with its own lease.
async fn elected() -> (TestServer, ElectionClient<Channel>, wire::LeaderKey) {
    let server = TestServer::start().await;
    let mut client = ElectionClient::new(server.channel().await);
    let request = wire::CampaignRequest { name: "e".into(), lease: 0, value: "1".into() };
    let response = client.campaign(request).await.expect("campaign").into_inner();
    (server, client, response.leader.expect("response has a leader key"))
}

/// As in etcd, the key still expires once its leader is gone.
#[tokio::test]
async fn a_new_value_without_a_lease_gets_a_new_one() {
    let (server, mut client, leader) = elected().await;
    let key = leader.key.clone();
    let leader = Some(wire::LeaderKey { lease: 0, ..leader });
    let request = wire::ProclaimRequest { leader, value: "2".into() };
    client.proclaim(request).await.expect("proclaim");
    let found = server.client.get(key).await.expect("get").expect("key exists");
    assert_eq!(found.value, "2");
    let time = server.client.lease_time(found.lease).await.expect("get lease TTL");
    assert_eq!(time.expect("the key has a lease").ttl.as_secs(), 60);
}

#[tokio::test]
async fn an_observer_gets_the_revision_in_which_the_leader_was_found() {
    let (server, mut client, leader) = elected().await;
    let written = server.client.put("other", "1").await.expect("put");
    let request = wire::LeaderRequest { name: "e".into() };
    let mut responses = client.observe(request).await.expect("observe").into_inner();
    let mut next = async || {
        let response =
            responses.message().await.expect("receive message").expect("stream has a response");
        (
            response.header.expect("response has a header").revision,
            response.kv.expect("response has a key").mod_revision,
        )
    };
    assert_eq!(next().await, (written.revision.0, leader.rev));
    let request = wire::ProclaimRequest { leader: Some(leader), value: "2".into() };
    client.proclaim(request).await.expect("proclaim");
    assert_eq!(next().await, (written.revision.0 + 1, written.revision.0 + 1));
}
