//! Keeps a process from exiting while a dropped node is still closing its files.
//!
//! An exit destroys RocksDB's global objects, and a thread that then closes a database aborts the
//! process. A drop must not block, so the dropping thread waits when it ends instead. The main
//! thread does that before the global objects are destroyed.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "part of the environment")]

use std::cell::RefCell;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// How long a thread waits at its end. A disk or a state machine may hang.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

thread_local! {
    static CLOSING: RefCell<ClosingThreads> = const { RefCell::new(ClosingThreads(Vec::new())) };
}

/// Makes the current thread wait for `closing` when it ends.
pub(crate) fn wait_at_exit(closing: JoinHandle<()>) {
    // A node's own thread must not wait, because `closing` may be waiting for it.
    if thread::current().name().is_some_and(|name| name.starts_with("balsa-")) {
        return;
    }
    // This fails only if the thread is ending already.
    let _ = CLOSING.try_with(|threads| {
        let threads = &mut threads.borrow_mut().0;
        threads.retain(|thread| !thread.is_finished());
        threads.push(closing);
    });
}

struct ClosingThreads(Vec<JoinHandle<()>>);

impl Drop for ClosingThreads {
    fn drop(&mut self) {
        let start = Instant::now();
        while !self.0.iter().all(JoinHandle::is_finished) && start.elapsed() < TIMEOUT {
            thread::sleep(POLL_INTERVAL);
        }
    }
}
