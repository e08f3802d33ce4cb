//! Three nodes in a program that has its own telemetry. A write on a follower becomes one trace,
//! from the program's span through the leader's sync to apply. The metrics go to the program's
//! Prometheus recorder.
//!
//! Start an OTLP collector on `localhost:4317`, or set `OTEL_EXPORTER_OTLP_ENDPOINT`. Then run
//! `cargo run -p balsa-examples --bin telemetry`.

use std::error::Error;
use std::net::{SocketAddr, TcpListener};

use balsa_node::Node;
use metrics_exporter_prometheus::PrometheusBuilder;
use opentelemetry::trace::{TraceContextExt as _, TracerProvider as _};
use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::Instrument as _;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::SubscriberExt as _;

const NAMES: [&str; 3] = ["n1", "n2", "n3"];

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Nothing in this setup is specific to Balsa. It must come before the nodes start.
    let provider = SdkTracerProvider::builder()
        .with_batch_exporter(SpanExporter::builder().with_tonic().build()?)
        .with_resource(Resource::builder().with_service_name("shop").build())
        .build();
    let traces = tracing_opentelemetry::layer().with_tracer(provider.tracer("shop"));
    let subscriber = tracing_subscriber::registry().with(LevelFilter::INFO).with(traces);
    tracing::subscriber::set_global_default(subscriber)?;
    let prometheus = PrometheusBuilder::new().install_recorder()?;

    let directory = tempfile::tempdir()?;
    let members: Vec<_> = NAMES.into_iter().zip(free_addresses()?).collect();
    let mut nodes = Vec::new();
    for (name, address) in &members {
        let builder = Node::builder()
            .name(*name)
            .data_dir(directory.path().join(name))
            .initial_members(members.iter().map(|(name, at)| (*name, format!("http://{at}"))))
            .network(|network| network.listen(*address));
        nodes.push(builder.start().await?);
    }
    for node in &nodes {
        node.client().wait_until_ready().await?;
    }

    let follower = nodes.iter().find(|node| !is_leader(node)).ok_or("all nodes are leaders")?;
    let checkout = tracing::info_span!("checkout");
    println!("trace {}", checkout.context().span().span_context().trace_id());
    follower.client().put("order/1", "paid").instrument(checkout).await?;

    // After a linearizable read, a member has applied the write, so its spans are complete.
    for node in &nodes {
        node.client().get("order/1").await?;
    }
    print!("{}", prometheus.render());

    for node in nodes {
        node.stop().await?;
    }
    provider.shutdown()?;
    Ok(())
}

fn is_leader(node: &Node) -> bool {
    let status = node.client().maintenance().status();
    status.leader == Some(status.header.member)
}

/// Finds free loopback addresses. They are bound at the same time, so that the ports differ.
fn free_addresses() -> std::io::Result<[SocketAddr; 3]> {
    let bind = || TcpListener::bind(("127.0.0.1", 0));
    let [first, second, third] = [bind()?, bind()?, bind()?];
    Ok([first.local_addr()?, second.local_addr()?, third.local_addr()?])
}
