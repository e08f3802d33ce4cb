//! Keeps clients away from a node that is not ready (docs/adr/0007-readiness.md).
//!
//! Until it is ready, a node may have older data than it served before its restart, including
//! outdated users and roles. Rejecting calls is not enough to send clients elsewhere, because most
//! clients switch endpoints only when an endpoint does not respond at all.
//!
//! | A client sends | Until the node is ready |
//! |---|---|
//! | the HTTP/2 preface, on a port with gRPC | no handshake; see `balsa_http_server` |
//! | a call of etcd's API on any other connection | the call waits; authentication happens afterwards |
//! | a call of Balsa's `Monitor`, as the console does | an error that says what the node waits for |
//! | a probe, or a request for metrics or a file | the usual response; see `pages` |

use std::time::Duration;

use balsa_kv_service::server::Backend;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::status;

/// Holds calls back until the node is ready.
#[derive(Clone)]
pub(crate) struct ReadinessGate {
    pub backend: Backend,
    /// How long a call may wait for the node. Without this limit, the calls of clients that have
    /// silently disconnected would pile up.
    pub timeout: Duration,
    /// Cancelled when the server stops.
    pub stop: CancellationToken,
}

impl ReadinessGate {
    /// Returns once a call to this gRPC or gateway path may be served.
    pub(crate) async fn admit(&self, path: &str) -> Result<(), Status> {
        if self.backend.check_ready().is_err() && !path.starts_with("/balsa") {
            let ready = timeout(self.timeout, self.backend.wait_until_ready());
            Box::pin(self.stop.run_until_cancelled(ready)).await;
        }
        self.backend.check_ready().map_err(status::not_ready)
    }
}
