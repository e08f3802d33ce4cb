//! The peer port of a node that has no data yet. It only reports that fact, so that the nodes of a
//! new cluster can tell that none of them has data.

use std::io;
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tonic::{Code, Status};

use super::{MAX_HANDSHAKES, Options};
use crate::listener::{ConnectionLimit, Listener};

/// The status with which such a node responds to every call.
pub(super) const NO_DATA: (Code, &str) = (Code::NotFound, "the data directory is empty");

/// Listens for peers on behalf of a node without data. Callers get
/// [`DialError::NoData`](super::DialError::NoData).
#[derive(Default)]
pub struct EmptyPort {
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl EmptyPort {
    /// Responds on this listener until the port is closed or dropped.
    ///
    /// # Errors
    ///
    /// If the listener cannot be registered with the runtime.
    pub fn serve(&self, listener: Listener, options: &Options, runtime: &Handle) -> io::Result<()> {
        let (stop, lifetime) = (self.stop.clone(), options.handshake_timeout);
        let serve = move |stream| async move {
            let respond = service_fn(|_: hyper::Request<Incoming>| async {
                Ok::<_, io::Error>(Status::new(NO_DATA.0, NO_DATA.1).into_http::<Body>())
            });
            let builder = Builder::new(TokioExecutor::new()).http2_only();
            let connection = builder.serve_connection(TokioIo::new(stream), respond);
            // The caller reports errors.
            drop(stop.run_until_cancelled(timeout(lifetime, connection)).await);
        };
        let limit = Arc::new(ConnectionLimit::new("peer", MAX_HANDSHAKES));
        listener.serve(runtime, &self.tasks, &self.stop, &limit, serve)
    }

    /// Closes the sockets, so that their addresses can be bound again.
    pub async fn close(self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl Drop for EmptyPort {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}
