//! The threads that run the lanes.
//!
//! A snapshot is sent as fast as its receiver allows, so it can keep a thread busy for minutes. A
//! busy tokio thread checks its sockets and timers only after running dozens of tasks. If snapshots
//! shared a thread with the other lanes, every commit would wait for many chunks, and the leader
//! would seem slow enough to be replaced. So snapshots are sent on a thread of their own.

use std::{io, thread};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::frame::Lane;

/// The two tokio runtimes of the transport: the caller's runtime, and a separate runtime for
/// sending snapshots.
pub(super) struct Runtimes {
    pub main: Handle,
    snapshots: Handle,
}

impl Runtimes {
    /// Starts the thread that sends snapshots. The thread exits when `stop` is cancelled, or when
    /// the caller's runtime shuts down.
    pub(super) async fn start(stop: CancellationToken) -> Runtimes {
        let main = Handle::current();
        let snapshots = start_thread(stop).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot start the snapshot thread: transfers may delay writes");
            main.clone()
        });
        Runtimes { main, snapshots }
    }

    /// The runtime on which this lane's task and its connections run.
    pub(super) fn for_lane(&self, lane: Lane) -> &Handle {
        match lane {
            Lane::Urgent | Lane::Bulk => &self.main,
            Lane::Snapshot => &self.snapshots,
        }
    }
}

async fn start_thread(stop: CancellationToken) -> io::Result<Handle> {
    let stopped = tokio::spawn(stop.cancelled_owned());
    let (sender, started) = oneshot::channel();

    // Sending fails only if the caller was cancelled. `stopped` fails if its runtime has ended.
    let run = move || match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            if sender.send(Ok(runtime.handle().clone())).is_ok() {
                let _ = runtime.block_on(stopped);
            }
        }
        Err(error) => {
            let _ = sender.send(Err(error));
        }
    };
    // In a node, this span names the member in the thread's events.
    let span = tracing::Span::current();
    thread::Builder::new().name("balsa-transfer".to_owned()).spawn(move || span.in_scope(run))?;
    started.await.map_err(io::Error::other)?
}
