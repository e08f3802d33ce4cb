//! A real server with authentication, whose tasks are polled one at a time and measured.

use std::fmt::Debug;
use std::future::poll_fn;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use balsa_node::api::{Listeners, Metrics, Server, ServerConfig, SlowThresholds};
use balsa_node::auth::Access;
use balsa_node::config::AuthConfig;
use balsa_node::kv::{DeleteRangeRequest, KeyRange};
use balsa_node::service::server::Backend;
use balsa_node::{Client, Error, Node};
use balsa_testkit::ports;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tracing::field::Field;
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use super::{Cost, PERMITTED_PREFIX, USER};
use crate::support::builder;

pub(crate) struct MeasuredServer {
    pub address: SocketAddr,
    /// The token of the restricted user.
    pub token: String,
    /// Runs only within [`MeasuredServer::turn`], on the test's thread.
    runtime: Runtime,
    /// The number of its tasks while there is no connection.
    idle_tasks: usize,
    longest_logged_bytes: Arc<AtomicU64>,
    _log: DefaultGuard,
    _server: Server,
    node: Node,
    _directory: TempDir,
}

impl MeasuredServer {
    pub(crate) fn start(client_runtime: &Runtime) -> MeasuredServer {
        let mut server = client_runtime.block_on(MeasuredServer::spawn());

        // Some tasks end at their first poll. If they counted, an open connection could pass for one.
        for _ in 0..server.idle_tasks {
            server.turn();
        }
        server.idle_tasks = server.runtime.metrics().num_alive_tasks();
        server
    }

    async fn spawn() -> MeasuredServer {
        let address = ports::address();
        let directory = tempfile::tempdir().expect("create temp dir");
        let auth = AuthConfig { bcrypt_cost: 4, token_ttl: Duration::from_secs(24 * 3600) };
        let node = builder(&directory).auth(auth).start().await.expect("start node");
        let token = add_users(&node.client()).await.expect("set up authentication");

        let longest_logged_bytes = Arc::default();
        let log = LongestField(Arc::clone(&longest_logged_bytes));
        let targets = Targets::new().with_target("balsa_etcd_api", Level::DEBUG);
        let log = tracing::subscriber::set_default(
            tracing_subscriber::registry().with(log).with(targets),
        );

        let runtime = Builder::new_current_thread().event_interval(1).enable_all().build();
        let runtime = runtime.expect("build the runtime");
        let socket = TcpListener::bind(address).expect("bind an allocated port");
        let listeners = Listeners { clients: vec![socket.into()], ..Listeners::default() };
        let options = ServerConfig {
            // So that the log of slow requests quotes the generated keys.
            slow_requests: SlowThresholds { apply: Duration::ZERO, unary: Duration::ZERO },
            allowed_hosts: vec!["balsa".to_owned(), String::new()],
            ..ServerConfig::default()
        };
        let metrics = Arc::new(Metrics::default());
        let server =
            Server::start_on(runtime.handle(), listeners, node.client(), metrics, &options);

        MeasuredServer {
            address,
            token,
            _server: server.expect("start server"),
            idle_tasks: runtime.metrics().num_alive_tasks(),
            runtime,
            longest_logged_bytes,
            _log: log,
            node,
            _directory: directory,
        }
    }

    /// Polls one task, if any is ready, and returns what that has allocated.
    pub(crate) fn turn(&self) -> Cost {
        // With an event interval of 1, the runtime returns to this future after each task.
        let poll_one_task = || self.runtime.block_on(yield_once());
        let allocated = allocation_counter::measure(poll_one_task);
        Cost { allocations: allocated.count_total, bytes: allocated.bytes_total }
    }

    /// Whether all connections and calls have ended.
    pub(crate) fn is_idle(&self) -> bool {
        self.runtime.metrics().num_alive_tasks() <= self.idle_tasks
    }

    /// The longest field of a log line since the last call, in bytes.
    pub(crate) fn take_longest_logged_bytes(&self) -> u64 {
        self.longest_logged_bytes.swap(0, Ordering::Relaxed)
    }

    /// Removes all keys, history and leases, so that a case does not depend on earlier ones.
    pub(crate) async fn clear(&self) -> Result<(), Error> {
        let client = self.node.client();
        for lease in client.leases().await? {
            // It may have expired in the meantime.
            let _ = client.revoke_lease(lease).await;
        }

        if client.maintenance().status().keys > 0 {
            let all = DeleteRangeRequest { range: KeyRange::prefix(""), prev_kv: false };
            let revision = client.delete_range(all).await?.revision;
            client.compact(revision).await?;
        }
        Ok(())
    }
}

/// Unlike tokio's `yield_now`, this allocates nothing.
async fn yield_once() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Enables authentication, and returns a token of the restricted user.
async fn add_users(client: &Client) -> Result<String, Error> {
    client.auth().add_user("root", None).await?;
    client.auth().grant_role("root", "root").await?;

    client.auth().add_role(USER).await?;
    client
        .auth()
        .grant_permission(USER, Access::ReadWrite, KeyRange::prefix(PERMITTED_PREFIX))
        .await?;
    client.auth().add_user(USER, Some(USER)).await?;
    client.auth().grant_role(USER, USER).await?;

    client.auth().enable().await?;
    let backend = Backend::from(client.clone());
    backend.issue_simple_token(backend.check_password(USER, USER, None).await?).await
}

/// Records the length of the longest field of any log line.
struct LongestField(Arc<AtomicU64>);

impl<S: Subscriber> Layer<S> for LongestField {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut |_: &Field, value: &dyn Debug| {
            self.0.fetch_max(format!("{value:?}").len() as u64, Ordering::Relaxed);
        });
    }
}
