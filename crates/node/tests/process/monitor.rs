//! Tests that any member reports the status and the past of all members, even while one is down.

use balsa_proto::balsa::monitor::v1::event::Kind;
use balsa_proto::balsa::monitor::v1::member_status::Role;
use balsa_proto::balsa::monitor::v1::monitor_client::MonitorClient;
use balsa_proto::balsa::monitor::v1::{
    MembersRequest, MembersResponse, PrefixesRequest, PrefixesResponse, TimelineRequest,
    TimelineResponse,
};
use balsa_proto::etcdserverpb::PutRequest;
use balsa_testkit::client::Connection;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT};
use balsa_testkit::wait::until;

async fn members(endpoint: &str) -> MembersResponse {
    let client = MonitorClient::connect(format!("http://{endpoint}")).await;
    let members = client.expect("connect to node").members(MembersRequest {}).await;
    members.expect("call Members").into_inner()
}

async fn prefixes(endpoint: &str) -> PrefixesResponse {
    let client = MonitorClient::connect(format!("http://{endpoint}")).await;
    let prefixes = client.expect("connect to node").prefixes(PrefixesRequest { depth: 1 }).await;
    prefixes.expect("call Prefixes").into_inner()
}

pub(crate) async fn timeline(endpoint: &str) -> TimelineResponse {
    let client = MonitorClient::connect(format!("http://{endpoint}")).await;
    let timeline = client.expect("connect to node").timeline(TimelineRequest::default()).await;
    timeline.expect("call Timeline").into_inner()
}

async fn put(endpoint: &str, key: String) {
    let put = PutRequest { key: key.into(), value: "value".into(), ..Default::default() };
    Connection::new(endpoint).put(put, STEP_TIMEOUT).await.expect("put");
}

#[tokio::test(flavor = "multi_thread")]
async fn any_member_describes_all_also_while_one_is_down() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let endpoints = cluster.endpoints().to_vec();
    for number in 0..10 {
        put(&endpoints[leader], format!("/a/b/{number}")).await;
        put(&endpoints[leader], format!("/a/c/{}", number % 2)).await;
    }
    for endpoint in &endpoints {
        // A member that responds late is listed without its status.
        let response = until("all members to report the writes", async || {
            let response = members(endpoint).await;
            let statuses = response.members.iter().filter_map(|member| member.status.as_ref());
            let current =
                statuses.filter(|status| status.revision == 21 && status.keys == 12).count();
            (current == 3).then_some(response)
        })
        .await;
        let leads = |status: Option<Role>| status == Some(Role::Leader);
        let role = |member: &balsa_proto::balsa::monitor::v1::Member| {
            member.status.as_ref().map(|status| status.role())
        };
        let leaders: Vec<_> =
            response.members.iter().filter(|member| leads(role(member))).collect();
        let [found] = leaders[..] else { panic!("expected one leader: {response:?}") };
        assert_eq!(found.id, cluster.id(leader).await);
        let status = found.status.as_ref().expect("member has a status");
        let count = |durations: &Option<balsa_proto::balsa::monitor::v1::Durations>| -> u64 {
            let durations = durations.as_ref().expect("field is always set");
            durations.buckets.iter().map(|bucket| bucket.count).sum()
        };
        assert_eq!(count(&status.writes), 20, "writes counted by the member");
        assert!(count(&status.log_syncs) > 0 && status.received_bytes > 0);

        let scanned =
            async || Some(prefixes(endpoint).await).filter(|response| response.space.is_some());
        let response = until("the scan of the keys", scanned).await;
        let space = response.space.expect("space usage is available");
        let names: Vec<_> = space
            .prefixes
            .iter()
            .map(|prefix| (&prefix.prefix[..], prefix.keys, prefix.history_bytes))
            .collect();
        assert_eq!(names, [(&b"/a/b/"[..], 10, 0), (b"/a/c/", 2, 88)]);
    }

    let down = cluster.others(leader)[0];
    let down_id = cluster.id(down).await;
    let other = cluster.others(leader)[1];
    cluster.kill_node(down);
    for node in [leader, other] {
        let response = until("both running members to respond", async || {
            let response = members(&endpoints[node]).await;
            let responded =
                response.members.iter().filter(|member| member.status.is_some()).count();
            (responded >= 2).then_some(response)
        })
        .await;
        assert_eq!((response.members.len(), response.responder), (3, cluster.id(node).await));
        for member in response.members {
            assert_eq!(member.status.is_some(), member.id != down_id, "{member:?}");
            assert_eq!(member.failure.is_empty(), member.id != down_id, "{member:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_timeline_of_a_killed_member_is_kept_and_returned_to_it() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let endpoints = cluster.endpoints();
    let victim = cluster.others(leader)[0];
    let victim_id = cluster.id(victim).await;

    let has_writes =
        |timeline: &TimelineResponse| timeline.load.iter().any(|load| load.writes_per_second > 0.0);
    let reporters = |timeline: &TimelineResponse, kind: Kind, subject: u64| -> usize {
        let events =
            timeline.events.iter().filter(|event| event.kind() == kind && event.subject == subject);
        events.map(|event| event.reporters.len()).sum()
    };

    put(&endpoints[victim], "key".to_owned()).await;

    // A member learns its own name when it first notes the membership.
    until("the leader to have all names and the victim's write", async || {
        let timeline = timeline(&endpoints[leader]).await;
        timeline.names.len() == 3 && has_writes(&timeline)
    })
    .await;

    let added =
        cluster.connection(leader).add_member("http://127.0.0.1:1", true, STEP_TIMEOUT).await;
    let learner = added.expect("add a learner");
    let before = until("all members to record the learner", async || {
        let timeline = timeline(&endpoints[leader]).await;
        (reporters(&timeline, Kind::MemberAdded, learner) == 3).then_some(timeline)
    })
    .await;

    cluster.kill_node(victim);
    until("the lost connection to be recorded", async || {
        let lost = |timeline: &TimelineResponse| reporters(timeline, Kind::Disconnected, victim_id);
        let timeline = timeline(&endpoints[leader]).await;
        lost(&timeline) > lost(&before)
    })
    .await;

    cluster.start_node(victim).await;
    until("the victim to get its records back", async || {
        let timeline = timeline(&endpoints[victim]).await;
        reporters(&timeline, Kind::MemberAdded, learner) == 3 && has_writes(&timeline)
    })
    .await;
}
