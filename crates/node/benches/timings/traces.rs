//! Measures how much of a write's latency its spans explain.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use balsa_proto::etcdserverpb::PutRequest;
use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_testkit::ports;
use balsa_testkit::process::traces::{Collector, Received, Span, traced};
use balsa_testkit::process::{Cluster, Link, Network, connect};

const PUT: &str = "etcdserverpb.KV/Put";

/// Only steps on the member that the client calls count, and not the span of the whole call. The
/// rest of the latency is spent in the client and between the two, which the member cannot see.
#[tokio::test(flavor = "multi_thread")]
async fn the_steps_of_a_write_cover_the_latency_of_its_client() {
    let collector = Collector::start(ports::address());
    let mut cluster = Cluster::start(3, &collector.flags().each_ref().map(String::as_str)).await;
    let leader = cluster.wait_leader().await;
    let direct = median_coverage(&cluster, leader, &collector, 100).await;
    println!("at the leader, without a network: {direct}");

    let network = Network::between(&mut cluster).await;
    let leader = cluster.wait_leader().await;
    let follower = cluster.others(leader)[0];
    let cases = [("leader", leader, 2), ("follower", follower, 2), ("leader", leader, 10)];
    for (number, (role, node, delay_ms)) in (2..).zip(cases) {
        let link = Link { delay: Duration::from_millis(delay_ms), ..Link::default() };
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            network.set_both(one, other, link);
        }
        let coverage = median_coverage(&cluster, node, &collector, 100 * number).await;
        println!("at the {role}, with {delay_ms} ms between the members: {coverage}");
        assert!(coverage.of_call >= 0.99, "{coverage}");
        // On a busy machine, the client's own part can be a millisecond.
        assert!(coverage.of_client >= 0.9 || delay_ms < 10, "{coverage}");
    }
}

/// How much of a write's time is in the spans of its steps.
struct Coverage {
    latency: Duration,
    /// As a fraction of the client's latency.
    of_client: f64,
    /// As a fraction of the call's span.
    of_call: f64,
}

impl std::fmt::Display for Coverage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let latency = self.latency;
        let client = 100.0 * self.of_client;
        let call = 100.0 * self.of_call;
        write!(f, "{client:.1} % of the client's {latency:.2?}, {call:.1} % of the call's span")
    }
}

async fn median_coverage(
    cluster: &Cluster,
    node: usize,
    collector: &Collector,
    first_trace: u128,
) -> Coverage {
    let mut client = KvClient::new(connect(&cluster.endpoints()[node]).await);
    let mut calls = Vec::new();
    for trace in first_trace..first_trace + 51 {
        let put = PutRequest { key: "key".into(), value: "value".into(), ..PutRequest::default() };
        let start = now();
        client.put(traced(put, trace, true)).await.expect("put");
        calls.push((trace, start, now()));
    }
    let mut coverages = Vec::new();
    for (trace, start, end) in calls {
        // A follower has `forward` instead of the leader's `proposal`.
        let own = |span: &&Span| span.trace == trace && span.member == format!("n{}", node + 1);
        let is_complete = |received: &Received| received.spans.iter().filter(own).count() >= 7;
        collector.until("the spans of the called member", is_complete).await;
        let mut spans: Vec<_> =
            collector.received.borrow().spans.iter().filter(own).cloned().collect();
        let call = spans.iter().position(|span| span.name == PUT).expect("the call has a span");
        let call = spans.remove(call);
        spans.sort_by_key(|span| span.start);
        let mut covered = 0;
        let mut reached = start;
        for span in spans {
            covered += span.end.min(end).saturating_sub(span.start.max(reached));
            reached = reached.max(span.end);
        }
        coverages.push(Coverage {
            latency: Duration::from_nanos(end - start),
            of_client: covered as f64 / (end - start) as f64,
            of_call: covered as f64 / (call.end - call.start) as f64,
        });
    }
    coverages.sort_by(|one, other| one.of_client.total_cmp(&other.of_client));
    coverages.swap_remove(coverages.len() / 2)
}

/// The current time in Unix nanoseconds.
fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("clock is after the epoch").as_nanos()
        as u64
}
