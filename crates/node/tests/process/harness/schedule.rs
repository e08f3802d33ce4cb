//! Decides which tests may run at the same time.
//!
//! Most tests only check outcomes, and up to [`MAX_SHARED`] of them share the machine. A test that
//! measures time or saturates the CPU or the disk calls [`run_alone`] first.
//!
//! `cargo test` runs tests as threads of one process, and this module makes them wait. Nextest
//! runs each test in its own process and schedules them by `.config/nextest.toml`; there,
//! [`run_alone`] checks that the file lists the test.

use std::cell::RefCell;
use std::env;
use std::rc::{Rc, Weak};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use super::resources::raise_open_files;

/// The number of tests that may run nodes at the same time. It does not grow with the number of
/// cores, because all clusters fsync to the same disk.
const MAX_SHARED: usize = 4;

static QUEUE: Mutex<Queue> = Mutex::new(Queue { arrived: 0, admitted: 0, free: MAX_SHARED });
static QUEUE_CHANGED: Condvar = Condvar::new();

thread_local! {
    /// The slots of the test on this thread, which all its clusters share.
    static HELD: RefCell<Weak<Slots>> = const { RefCell::new(Weak::new()) };
}

/// Permission to run nodes. A test gives up its turn when it drops its last permit.
#[must_use = "other tests start as soon as the permit is dropped"]
pub struct Permit {
    _slots: Rc<Slots>,
}

/// Waits until no other test runs nodes, and keeps it that way until the permit is dropped.
///
/// # Panics
///
/// If the test has already started a node, or if nextest does not run it alone.
pub fn run_alone() -> Permit {
    if let Ok(group) = env::var("NEXTEST_TEST_GROUP") {
        assert_eq!(group, "exclusive", "add this test to that group in .config/nextest.toml");
    }
    permit(MAX_SHARED)
}

/// Waits for a share of the machine. Returns immediately if the test already holds a permit.
pub(super) fn run_shared() -> Permit {
    permit(1)
}

fn permit(count: usize) -> Permit {
    let slots = HELD.with_borrow(Weak::upgrade).unwrap_or_else(|| Rc::new(Slots::acquire(count)));
    assert!(slots.0 >= count, "call run_alone() before the test starts a node");
    HELD.set(Rc::downgrade(&slots));
    Permit { _slots: slots }
}

/// A first-in, first-out semaphore, so that tests that share the machine cannot starve the others.
struct Queue {
    arrived: u64,
    admitted: u64,
    free: usize,
}

/// A number of slots taken from the [`Queue`].
struct Slots(usize);

impl Slots {
    fn acquire(count: usize) -> Slots {
        // The sockets of all running tests count against the limit of this process.
        raise_open_files();
        let mut queue = lock_queue();
        let ticket = queue.arrived;
        queue.arrived += 1;
        while queue.admitted != ticket || queue.free < count {
            queue = QUEUE_CHANGED.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
        queue.admitted += 1;
        queue.free -= count;
        QUEUE_CHANGED.notify_all();
        Slots(count)
    }
}

impl Drop for Slots {
    fn drop(&mut self) {
        lock_queue().free += self.0;
        QUEUE_CHANGED.notify_all();
    }
}

fn lock_queue() -> MutexGuard<'static, Queue> {
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}
