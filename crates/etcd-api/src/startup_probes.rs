//! Responds to health checks while the process is still starting its node.
//!
//! Opening a large store can take minutes, and a joining node waits indefinitely for its cluster.
//! Kubernetes must not restart the process during that time. Liveness probes therefore pass, while
//! all other requests fail.

use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::time::Duration;

use axum::body::Body;
use balsa_panics::Scope;
use balsa_raft_net::grpc::ContainedExecutor;
use balsa_sockets::listener::{self, Backlog, BacklogEntry, Listener};
use http::{Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto::Builder;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::open_files::FileLimit;
use crate::pages::failure;
use crate::redirect;

/// How long a connection may stay open.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(5);

/// Responds to health probes on the metrics port until a [`Server`](crate::Server) takes over.
#[derive(Debug)]
pub struct StartupProbes {
    tasks: TaskTracker,
    stop: DropGuard,
}

impl StartupProbes {
    /// Starts responding on these listeners, until the returned value is closed or dropped.
    ///
    /// # Errors
    ///
    /// If a listener cannot be registered with the runtime.
    pub fn serve(listeners: Vec<Listener>, runtime: &Handle) -> io::Result<StartupProbes> {
        let stop = CancellationToken::new();
        let probes = StartupProbes { tasks: TaskTracker::new(), stop: stop.clone().drop_guard() };
        let backlog = Backlog::new("client", FileLimit::of_process().metrics_connections());

        // Connections stay in the backlog while they are served. When the backlog is full, a new
        // connection therefore always displaces an old one.
        let serve = |incoming, entry: BacklogEntry| async move {
            entry.wait_for(timeout(CONNECTION_LIFETIME, serve_connection(incoming))).await;
        };
        for listener in listeners {
            listener.serve(runtime, &probes.tasks, &stop, &backlog, serve)?;
        }
        Ok(probes)
    }

    /// Closes the sockets, so that their addresses can be bound again.
    pub async fn close(self) {
        drop(self.stop);
        self.tasks.close();
        self.tasks.wait().await;
    }
}

async fn serve_connection(incoming: listener::Incoming) {
    let Some(stream) = incoming.handshake(|_| true).await else { return };
    let service =
        service_fn(|request: Request<Incoming>| ready(Ok::<_, Infallible>(respond(request.uri()))));

    let mut builder = Builder::new(ContainedExecutor(Scope::Request));
    builder.http1().keep_alive(false).half_close(true);
    // Ignore connection errors: the client sees them, and can report them.
    let _ = builder.serve_connection(TokioIo::new(stream), service).await;
}

fn respond(uri: &Uri) -> Response<Body> {
    if let Some(redirect) = redirect::to_canonical(uri.path(), uri.query()) {
        return redirect;
    }

    let is_serializable =
        uri.query().unwrap_or_default().split('&').any(|pair| pair == "serializable=true");
    match uri.path() {
        "/livez" | "/livez/serializable_read" => Response::new("ok\n".into()),
        "/health" if is_serializable => Response::new(r#"{"health":"true","reason":""}"#.into()),
        _ => failure(
            StatusCode::SERVICE_UNAVAILABLE,
            "the member is opening its data, or waiting to join its cluster; see its log",
        ),
    }
}
