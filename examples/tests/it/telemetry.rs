//! Runs the example `telemetry` with a collector on loopback.

use std::collections::BTreeSet;
use std::process::Command;

use balsa_testkit::ports;
use balsa_testkit::process::traces::{Collector, Span};
use balsa_testkit::wait::until;
use tokio::net::TcpStream;

#[tokio::test(flavor = "multi_thread")]
async fn a_write_is_one_trace_from_the_span_of_its_caller() {
    let (printed, spans) = run_example().await;
    let trace = printed.lines().find_map(|line| line.strip_prefix("trace ")).expect("a trace id");
    let trace = u128::from_str_radix(trace, 16).expect("the id is hexadecimal");
    let spans: Vec<&Span> = spans.iter().filter(|span| span.trace == trace).collect();
    let named = |name: &'static str| spans.iter().copied().filter(move |span| span.name == name);
    let member = |span: &Span| span.attributes["member"].clone();

    for span in &spans {
        let parent = |span: &&Span| spans.iter().copied().find(|other| other.id == span.parent);
        let root = std::iter::successors(Some(*span), parent).last().expect("the span itself");
        assert_eq!((root.name.as_str(), root.parent), ("checkout", 0), "{span:?}");
    }
    for step in ["sync", "commit", "apply"] {
        let members: BTreeSet<_> = named(step).map(member).collect();
        assert!(members.iter().eq(["n1", "n2", "n3"]), "{step}: {spans:#?}");
    }

    let forward = named("forward").next().expect("a follower has forwarded the write");
    let proposal = named("proposal").next().expect("the leader has proposed it");
    assert_ne!(member(forward), member(proposal));
    assert_eq!(forward.attributes["raft.index"], proposal.attributes["raft.index"]);

    // The spans have the times of their steps, and not those of their export.
    let on_leader = |step| named(step).find(|span| member(span) == member(proposal)).expect(step);
    let [sync, commit, apply] = ["sync", "commit", "apply"].map(on_leader);
    let times = [forward.start, proposal.start, commit.start, sync.start, sync.end];
    assert!(times.is_sorted() && sync.start < sync.end, "{spans:#?}");
    assert!(commit.start < apply.start && apply.start < apply.end, "{spans:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_current_prometheus_exporter_receives_the_metrics() {
    let (printed, _) = run_example().await;
    for member in ["n1", "n2", "n3"] {
        let series = format!("raft_log_write_duration_seconds_count{{member=\"{member}\"}} ");
        let count = printed.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok());
        assert!(count.is_some_and(|count: u64| count > 0), "{series}is not in\n{printed}");
    }
    let latency = "balsa_client_call_duration_seconds_count{method=\"put\"} ";
    assert!(printed.contains(latency), "{printed}");
}

/// Returns what the example has printed, and the spans that it has exported.
async fn run_example() -> (String, Vec<Span>) {
    let address = ports::address();
    let collector = Collector::start(address);
    until("the collector to listen", async || TcpStream::connect(address).await.ok()).await;

    let mut command = Command::new(env!("CARGO_BIN_EXE_telemetry"));
    command.env_clear().env("OTEL_EXPORTER_OTLP_ENDPOINT", format!("http://{address}"));
    let output = tokio::task::block_in_place(|| command.output()).expect("run the example");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let spans = collector.received.borrow().spans.clone();
    (String::from_utf8(output.stdout).expect("stdout is UTF-8"), spans)
}
