//! The receive window of a connection's HTTP/2 streams.
//!
//! While a request waits for memory, the server buffers up to one window of its data. With a small
//! window, a large request takes many round trips. With a large window, the buffers of many waiting
//! requests can exhaust the `calls` pool. `h2` cannot resize the window of a single stream, so this
//! module changes the setting for all streams of a connection:
//!
//! - The window starts at HTTP/2's default of 64 KiB.
//! - When a large request arrives, the window grows to fit a whole message. That request takes two
//!   round trips, and later requests take one.
//! - All connections with a large window get equal shares of a fixed *allowance* of memory. Each
//!   connection divides its share among its *uploads*, the large requests that it is receiving.
//!   Under load the windows therefore shrink, and request data waits at the client.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Context;
use std::time::Duration;

use balsa_memory_budget::SMALL_BYTES;
use balsa_panics::lock;
use futures_util::task::AtomicWaker;
use h2::FlowControl;
use h2::server::Connection;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Sleep, sleep};

use crate::call::{Call, Chunk};
use crate::clients::{AtomicCount, ClientRegistry};

/// Three window sizes: HTTP/2's maximum, HTTP/2's default, and the smallest size that this module
/// sets.
pub(crate) const MAX_WINDOW: u32 = (1 << 31) - 1;
pub(crate) const DEFAULT_WINDOW: u64 = (1 << 16) - 1;
const MIN_WINDOW: u64 = 16 << 10;

/// Connections with a large window share one sixteenth of the `calls` pool.
///
/// This fraction is small because the real memory use can be several times higher. When a window
/// shrinks, its requests keep the data that they have already buffered.
const ALLOWANCE_DIVISOR: u64 = 16;

/// A connection that has received no large request for this long gives up its large window, if
/// other connections need the memory.
const IDLE_PERIOD: Duration = Duration::from_secs(5);

/// Decides the window of one connection.
pub(crate) struct WindowController {
    streams: Arc<StreamRegistry>,
    clients: Arc<ClientRegistry>,
    allowance: u64,
    /// The largest useful window, which fits a message of the maximum size.
    largest: u64,
    /// The window size that was last announced to the client.
    size: u64,
    /// Whether the last announced window size was smaller than the size before it.
    has_shrunk: bool,
    share: Option<WindowShare>,
}

/// Tracks the streams on which a connection is still receiving a request body.
#[derive(Default)]
pub(crate) struct StreamRegistry {
    /// The flow-control handles of the streams, by stream id.
    windows: Mutex<BTreeMap<u32, FlowControl>>,
    /// The number of uploads, which are short-lived calls that have received more than
    /// [`SMALL_BYTES`].
    uploads: AtomicCount,
    /// Whether a large request has arrived recently. A request is large if it exceeds half of the
    /// default window.
    has_large: AtomicBool,
    connection_task: AtomicWaker,
}

/// A stream's entry in [`StreamRegistry`], which is removed on drop.
pub(crate) struct Registration {
    streams: Arc<StreamRegistry>,
    id: u32,
    is_upload: bool,
}

/// A connection's claim on the memory that all large windows share.
struct WindowShare {
    clients: Arc<ClientRegistry>,
    idle_timer: Pin<Box<Sleep>>,
}

impl WindowController {
    /// Creates the controller for a new connection. `pool_bytes` is the capacity of the pool for
    /// calls, and `message_bytes` is the maximum size of a message.
    pub(crate) fn new(
        clients: &Arc<ClientRegistry>,
        pool_bytes: u64,
        message_bytes: usize,
    ) -> WindowController {
        WindowController {
            streams: Arc::default(),
            clients: Arc::clone(clients),
            allowance: pool_bytes / ALLOWANCE_DIVISOR,
            largest: (message_bytes as u64).min(MAX_WINDOW.into()),
            size: DEFAULT_WINDOW,
            has_shrunk: false,
            share: None,
        }
    }

    pub(crate) fn streams(&self) -> &Arc<StreamRegistry> {
        &self.streams
    }

    /// Announces a new window size to the client if the size should change. Call it after each poll
    /// of the connection.
    pub(crate) fn adjust(
        &mut self,
        connection: &mut Connection<impl AsyncRead + AsyncWrite + Unpin, Chunk>,
        context: &mut Context<'_>,
    ) {
        self.update_share(context);

        let size = self.next_size();
        if size == self.size && !self.has_shrunk {
            return;
        }

        // This fails until the client has acknowledged the previous size.
        if connection.set_initial_window_size(size as u32).is_err() {
            return;
        }
        context.waker().wake_by_ref();

        // Shrinking the window can deadlock a stream. `h2` sends a window update only when it
        // amounts to half a window, and checks this only when the stream releases bytes. A stream
        // that has released 100 KiB of a 2 MiB window has sent no update, and after a shrink to 64
        // KiB it would never receive data again. Releasing zero bytes makes `h2` repeat the check.
        //
        // This must happen after the client has acknowledged the smaller window. The only way to
        // detect that is to announce a size again, which has just succeeded.
        if self.has_shrunk {
            for window in lock(&self.streams.windows).values_mut() {
                let _ = window.release_capacity(0);
            }
        }

        self.has_shrunk = size < self.size;
        self.size = size;
    }

    fn update_share(&mut self, context: &mut Context<'_>) {
        self.streams.connection_task.register(context.waker());

        if self.share.is_none() && self.streams.has_large.load(Ordering::Relaxed) {
            self.share = Some(WindowShare::new(&self.clients));
        }

        while let Some(share) = &mut self.share
            && share.idle_timer.as_mut().poll(context).is_ready()
        {
            share.idle_timer.set(sleep(IDLE_PERIOD));
            let had_large = self.streams.has_large.swap(false, Ordering::Relaxed);
            if !had_large && self.streams.uploads.get() == 0 && self.share_bytes() < self.largest {
                self.share = None;
            }
        }
    }

    fn share_bytes(&self) -> u64 {
        self.allowance / self.clients.large_windows.get().max(1)
    }

    fn next_size(&self) -> u64 {
        let uploads = self.streams.uploads.get();
        if self.share.is_none() && uploads == 0 {
            return DEFAULT_WINDOW;
        }

        let limit = if self.share.is_some() { self.largest } else { DEFAULT_WINDOW };
        let fair = (self.share_bytes() / uploads.max(1)).max(MIN_WINDOW);

        // Changing the window takes time for every stream, on both sides. To make changes rare,
        // sizes are powers of two, and a window with several uploads grows only if it could triple.
        let size = limit.min(1 << fair.ilog2());

        let is_worth_growing = fair >= 3 * self.size;
        if size < self.size || is_worth_growing || uploads <= 1 { size } else { self.size }
    }
}

impl StreamRegistry {
    pub(crate) fn register(self: &Arc<StreamRegistry>, window: FlowControl) -> Registration {
        let id = window.stream_id().as_u32();
        lock(&self.windows).insert(id, window);
        Registration { streams: Arc::clone(self), id, is_upload: false }
    }
}

impl Registration {
    /// Records how many bytes the stream has received in total.
    pub(crate) fn update(&mut self, call: &Call, received: u64) {
        self.set_upload(received > SMALL_BYTES && !call.is_long_lived());

        let is_large = self.is_upload && received > DEFAULT_WINDOW / 2;
        if is_large && !self.streams.has_large.swap(true, Ordering::Relaxed) {
            self.streams.connection_task.wake();
        }
    }

    fn set_upload(&mut self, is_upload: bool) {
        if is_upload && !self.is_upload {
            self.streams.uploads.add(1);
        } else if !is_upload && self.is_upload {
            self.streams.uploads.subtract(1);
        }
        self.is_upload = is_upload;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.set_upload(false);
        lock(&self.streams.windows).remove(&self.id);
    }
}

impl WindowShare {
    fn new(clients: &Arc<ClientRegistry>) -> WindowShare {
        clients.large_windows.add(1);
        WindowShare { clients: Arc::clone(clients), idle_timer: Box::pin(sleep(IDLE_PERIOD)) }
    }
}

impl Drop for WindowShare {
    fn drop(&mut self) {
        self.clients.large_windows.subtract(1);
    }
}
