//! The threads that run the lanes.
//!
//! A snapshot is sent as fast as its receiver allows, so it can keep a thread busy for minutes. A
//! busy tokio thread checks its sockets and timers only after dozens of tasks. If snapshots shared
//! it with the other lanes, every commit would wait for many chunks, and the leader would seem slow
//! enough to be replaced.

use std::{io, thread};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::frame::Lane;

/// The caller's runtime, and another one that sends snapshots.
pub(super) struct Runtimes {
    pub main: Handle,
    snapshots: Handle,
}

impl Runtimes {
    /// Starts the thread for snapshots. It ends with `stop`, or with the caller's runtime.
    pub(super) async fn start(stop: CancellationToken) -> Runtimes {
        let main = Handle::current();
        let snapshots = start_thread(stop).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot start a thread for snapshots: they may delay writes");
            main.clone()
        });
        Runtimes { main, snapshots }
    }

    /// The runtime for a lane's task, and thus for the connections that it opens.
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
    thread::Builder::new().name("balsa-transfer".to_owned()).spawn(run)?;
    started.await.map_err(io::Error::other)?
}
