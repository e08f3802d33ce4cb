//! The interface through which a replica reports events for logs and metrics.
//!
//! An [`Observer`] is called for each notice and after each run of a worker.

use std::time::Duration;

use balsa_raft_driver::Worker;
use balsa_raft_driver::queues::Notice;

use crate::error::NodeError;

/// Receives a replica's events. The default methods do nothing.
///
/// The methods are called on the threads of workers, callers and the transport. They must not
/// block, and must not call back into the replica except to read its status.
pub trait Observer: Send + Sync {
    /// Called for each event that is worth logging or counting, such as a change of leader.
    fn notice(&self, notice: &Notice) {
        let _ = notice;
    }

    /// Called after each run of a worker that had work.
    fn worker_ran(&self, worker: Worker, took: Duration) {
        let _ = (worker, took);
    }

    /// Called once, after all workers have ended and before [`Replica::wait`](crate::Replica::wait)
    /// returns.
    ///
    /// `error` is `None` if the node was asked to stop. Unlike the other methods, this one may
    /// block.
    fn ended(&self, error: Option<&NodeError>) {
        let _ = error;
    }

    /// The member's name, for the spans of [traced](crate::Trace) requests. The runtime supplies it.
    #[doc(hidden)]
    fn member(&self) -> &str {
        ""
    }
}

/// An observer that does nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoopObserver;

impl Observer for NoopObserver {}
