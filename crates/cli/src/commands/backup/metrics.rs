//! The recorder's readiness, and its metrics in Prometheus' text format.

use std::convert::Infallible;
use std::future::{pending, ready};
use std::time::Duration;

use balsa_backup::{RecorderConfig, RecorderStatus, Timestamp};
use balsa_sockets::socket::{ListenAddress, PortSharing};
use bytes::Bytes;
use http_body_util::Full;
use hyper::http::{Request, Response, StatusCode, header};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::commands::console::ACCEPT_BACKOFF;
use crate::failure::{ExitKind, Failure};

/// Limits the connections, so that slow clients cannot use up the file descriptors that the
/// recorder needs.
const MAX_CONNECTIONS: usize = 16;
const BACKLOG: u32 = 128;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the recorder's readiness at `/readyz`, and its metrics at any other path. Returns only if
/// it cannot listen on the address.
pub(crate) async fn serve(
    address: Option<&ListenAddress>,
    status: &dyn Fn() -> RecorderStatus,
    settings: &RecorderConfig,
) -> Failure {
    let Some(address) = address else { return pending().await };
    let socket = address.bind(PortSharing::Exclusive);
    let listener = match socket.and_then(|socket| socket.listen_tcp(BACKLOG)) {
        Ok(listener) => listener,
        Err(error) => {
            return Failure::new(ExitKind::Error, format!("cannot listen on {address}: {error}"));
        }
    };

    let mut connections = JoinSet::new();
    loop {
        while connections.len() >= MAX_CONNECTIONS {
            connections.join_next().await;
        }
        let Ok((socket, _)) = listener.accept().await else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };

        let status = status();
        let readiness = status.check(settings);
        let metrics = Bytes::from(render(&status, settings));
        let respond = service_fn(move |request: Request<_>| {
            let (code, page) = match (request.uri().path(), readiness) {
                ("/readyz", Ok(())) => (StatusCode::OK, "ok\n".into()),
                ("/readyz", Err(why)) => {
                    (StatusCode::SERVICE_UNAVAILABLE, format!("{why}; see the log\n").into())
                }
                _ => (StatusCode::OK, metrics.clone()),
            };
            let response =
                Response::builder().header(header::CONTENT_TYPE, "text/plain; version=0.0.4");
            let response =
                response.status(code).body(Full::new(page)).expect("the header is valid");
            ready(Ok::<_, Infallible>(response))
        });
        let connection = http1::Builder::new()
            .keep_alive(false)
            .half_close(true)
            .serve_connection(TokioIo::new(socket), respond);
        connections.spawn(timeout(CONNECTION_TIMEOUT, connection));
    }
}

/// Renders the metrics page.
fn render(status: &RecorderStatus, settings: &RecorderConfig) -> String {
    let seconds = |time: Timestamp| Duration::from_millis(time.0).as_secs_f64();
    let metrics = [
        (
            "recorded_timestamp_seconds",
            "The archive has every write that the source had at this time; 0 until a segment is \
             stored.",
            seconds(status.recorded_at),
        ),
        ("recorded_revision", "The last stored revision.", status.revision as f64),
        (
            "snapshot_timestamp_seconds",
            "When the newest snapshot of the current generation was taken; 0 if it has none.",
            seconds(status.snapshot_at),
        ),
        (
            "snapshot_interval_seconds",
            "The configured time between snapshots.",
            settings.snapshot_interval.as_secs_f64(),
        ),
        (
            "generation",
            "The number of the current generation. A new generation begins after each gap in the \
             recording.",
            status.generation as f64,
        ),
        (
            "halted",
            "1 while nothing is recorded, because the source has another history than the archive.",
            f64::from(status.is_halted),
        ),
        ("written_bytes_total", "Bytes stored in the archive.", status.written_bytes as f64),
        (
            "errors_total",
            "Failed attempts to read the source or to write to the archive.",
            status.errors as f64,
        ),
    ];

    let lines = metrics.map(|(name, help, value)| {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let name = format!("balsa_backup_{name}");
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n")
    });
    lines.concat()
}
