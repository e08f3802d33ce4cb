//! Tests what a program's subscriber receives from embedded nodes. The subscriber is global, so
//! these tests have a process of their own.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::{LazyLock, Mutex, MutexGuard};
use std::time::Duration;

use balsa_node::Node;
use balsa_node::api::Server;
use balsa_raft::{Replicated, ReplicatedNode};
use balsa_testkit::ports;
use opentelemetry::trace::{SpanKind, Status, TraceContextExt as _, TraceId, TracerProvider as _};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanProcessor};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tracing::field::Field;
use tracing::span::{Attributes, Id};
use tracing::{Event, Instrument as _, Level, Span, Subscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::registry::LookupSpan;

#[tokio::test(flavor = "multi_thread")]
async fn every_event_names_its_member() {
    drop(received());
    let directory = tempfile::tempdir().expect("create a directory");
    let members = ["a", "b", "c"].map(|name| (name, ports::address()));
    let mut nodes = Vec::new();
    for (name, address) in members {
        let builder = Node::builder()
            .name(name)
            .data_dir(directory.path().join(name))
            .initial_members(members.map(|(name, address)| (name, format!("http://{address}"))))
            .network(|network| network.listen(address));
        nodes.push(builder.start().await.expect("start a node"));
    }
    for node in &nodes {
        node.client().put("key", "value").await.expect("put");
    }
    for node in nodes {
        node.stop().await.expect("stop a node");
    }

    let events = received().events.clone();
    let unnamed: Vec<_> = events.iter().filter(|(member, _)| member.is_none()).collect();
    assert!(unnamed.is_empty(), "{unnamed:#?}");
    for (name, _) in members {
        for message in ["node opened", "role changed", "lane opened"] {
            let event = (Some(name.to_owned()), message.to_owned());
            assert!(events.contains(&event), "{event:?} is not in {events:#?}");
        }
    }
}

/// The node is started inside the caller's span, but must not keep working in that trace.
#[tokio::test(flavor = "multi_thread")]
async fn a_trace_has_the_steps_of_its_requests_and_no_others() {
    drop(received());
    let directory = tempfile::tempdir().expect("create a directory");
    let (start, start_trace) = new_trace();
    let builder = Node::builder().name("steps").data_dir(directory.path());
    let node = builder.start().instrument(start).await.expect("start a node");
    let client = node.client();
    client.wait_until_ready().await.expect("the node is ready");

    let (write, write_trace) = new_trace();
    client.put("key", "value").instrument(write).await.expect("put");

    // The OpenTelemetry layer does not see the inner span.
    let (read, read_trace) = new_trace();
    let hidden = tracing::debug_span!(target: "balsa_test", parent: &read, "hidden");
    assert!(!hidden.is_disabled());
    let replica = client.cluster().replica().workers.clone();
    let read_index = replica.read_index(Duration::from_secs(60));
    read_index.instrument(hidden).instrument(read).await.expect("read index");

    let (transfer, transfer_trace) = new_trace();
    let to_nobody = replica.transfer_leadership(None, Duration::from_secs(60));
    let error = to_nobody.instrument(transfer).await.expect_err("there is no other voter");
    node.stop().await.expect("stop the node");

    assert_eq!(names(start_trace), ["caller"]);
    assert_eq!(names(write_trace), ["apply", "caller", "commit", "proposal", "sync"]);
    assert_eq!(names(read_trace), ["caller", "read index"]);
    assert_eq!(names(transfer_trace), ["caller", "failed"]);
    let is_failure =
        |span: &&SpanData| span.span_context.trace_id() == transfer_trace && span.name == "failed";
    let status = received().spans.iter().find(is_failure).map(|span| span.status.clone());
    assert_eq!(status, Some(Status::error(error.to_string())));
    let all: BTreeSet<_> = received().spans.iter().map(|span| span.name.clone()).collect();
    assert!(!all.contains("node") && !all.contains("step"), "{all:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_of_an_embedded_server_continues_the_trace_of_its_client() {
    drop(received());
    let directory = tempfile::tempdir().expect("create a directory");
    let builder = Node::builder().name("server").data_dir(directory.path());
    let node = builder.start().await.expect("start a node");
    node.client().wait_until_ready().await.expect("the node is ready");
    let address = ports::address();
    let server = Server::bind(address, node.client()).expect("start the server");

    let trace = TraceId::from(7);
    let body = r#"{"key": "a2V5"}"#;
    let request = format!(
        "POST /v3/kv/put HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
         traceparent: 00-{trace}-0000000000000001-01\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut socket = TcpStream::connect(address).await.expect("connect");
    socket.write_all(request.as_bytes()).await.expect("send the request");
    let mut response = String::new();
    socket.read_to_string(&mut response).await.expect("read the response");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    server.shutdown().await;
    node.stop().await.expect("stop the node");

    let put = "etcdserverpb.KV/Put";
    assert_eq!(names(trace), ["admission", "apply", "commit", put, "proposal", "respond", "sync"]);
    let call = received().spans.iter().find(|span| span.name == put).cloned().expect(put);
    assert_eq!((call.span_kind, call.parent_span_id), (SpanKind::Server, 1.into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_calls_of_both_clients_nest_under_their_caller() {
    drop(received());
    let directory = tempfile::tempdir().expect("create a directory");
    let builder = Node::builder().name("clients").data_dir(directory.path());
    let node = builder.start().await.expect("start a node");
    node.client().wait_until_ready().await.expect("the node is ready");
    let address = ports::address();
    let server = node.serve(address).expect("start the server");
    let remote = balsa_node::client::Client::connect([address]).await.expect("connect");

    let mut traces = Vec::new();
    for client in [node.client().into(), remote] {
        let (span, trace) = new_trace();
        client.delete("key").instrument(span).await.expect("delete");
        traces.push(trace);
    }
    server.shutdown().await;
    node.stop().await.expect("stop the node");

    let find = |trace, name: &str| {
        let is_it = |span: &&SpanData| span.span_context.trace_id() == trace && span.name == name;
        received().spans.iter().find(is_it).cloned().expect(name)
    };
    for trace in &traces {
        let call = find(*trace, "balsa.delete");
        assert_eq!(call.parent_span_id, find(*trace, "caller").span_context.span_id());
        find(*trace, "apply");
    }
    let served = find(traces[1], "etcdserverpb.KV/DeleteRange");
    assert_eq!(served.parent_span_id, find(traces[1], "balsa.delete").span_context.span_id());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_its_own_state_machine_is_named_and_traced() {
    #[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
    struct Total(u64);

    impl Replicated for Total {
        type Command = u64;
        type Reply = ();

        fn apply(&mut self, amount: u64) {
            tracing::info!(target: "balsa_test", "adding");
            self.0 += amount;
        }
    }

    drop(received());
    let directory = tempfile::tempdir().expect("create a directory");
    let builder = ReplicatedNode::<Total>::builder().name("total").data_dir(directory.path());
    let node = builder.start().await.expect("start a node");
    node.write(1).await.expect("write");
    let (write, trace) = new_trace();
    node.write(2).instrument(write).await.expect("write");
    node.stop().await.expect("stop the node");

    assert_eq!(names(trace), ["apply", "caller", "commit", "proposal", "sync"]);
    let event = (Some("total".to_owned()), "adding".to_owned());
    assert!(received().events.contains(&event));
}

fn new_trace() -> (Span, TraceId) {
    let span = tracing::info_span!(target: "balsa_test", "caller");
    let trace = span.context().span().span_context().trace_id();
    (span, trace)
}

/// The sorted names of a trace's spans, without those of the calls of `Client`.
fn names(trace: TraceId) -> Vec<String> {
    let received = received();
    let spans = received.spans.iter().filter(|span| span.span_context.trace_id() == trace);
    let mut names: Vec<_> = spans.map(|span| span.name.to_string()).collect();
    names.retain(|name| !name.starts_with("balsa."));
    names.sort();
    names
}

#[derive(Default)]
struct Received {
    /// The member and the message of each event.
    events: Vec<(Option<String>, String)>,
    spans: Vec<SpanData>,
}

/// What the subscriber has received. The first call installs it.
fn received() -> MutexGuard<'static, Received> {
    static RECEIVED: LazyLock<Mutex<Received>> = LazyLock::new(|| {
        let provider = SdkTracerProvider::builder().with_span_processor(Recorder).build();
        let traces = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
        let subscriber = tracing_subscriber::registry()
            .with(traces.with_filter(LevelFilter::INFO))
            .with(Recorder)
            .with(Targets::new().with_target("balsa", Level::DEBUG));
        tracing::subscriber::set_global_default(subscriber).expect("install the subscriber");
        Mutex::default()
    });
    RECEIVED.lock().expect("no test panics under this lock")
}

#[derive(Debug)]
struct Recorder;

/// The value of a span's field `member`.
struct Member(String);

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Recorder {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let span = context.span(id).expect("the span exists");
        attributes.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == "member" {
                span.extensions_mut().insert(Member(format!("{value:?}").replace('"', "")));
            }
        });
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut spans = context.event_scope(event).into_iter().flatten();
        let member = spans.find_map(|span| Some(span.extensions().get::<Member>()?.0.clone()));
        let mut message = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == "message" {
                message = format!("{value:?}");
            }
        });
        received().events.push((member, message));
    }
}

impl SpanProcessor for Recorder {
    fn on_start(&self, _: &mut opentelemetry_sdk::trace::Span, _: &opentelemetry::Context) {}

    fn on_end(&self, span: SpanData) {
        received().spans.push(span);
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}
