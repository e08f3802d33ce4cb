//! Long-running loops that run on their own thread in production, and as tasks in a simulation.
//!
//! Such a loop is written once, as an `async fn` that awaits only a [`Parker`] or another
//! [`Thread`]. On a real thread these block instead of returning `Pending`, so the loop needs no
//! runtime: a single poll runs it to its end.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::Environment;
use super::yield_now;
use crate::telemetry::MemberSpan;

/// The minimum time for which a simulated loop parks, equal to the resolution of tokio's timers.
///
/// Simulated time advances only while no task can run. A loop that kept parking for zero time would
/// therefore stop the clock forever.
const TICK: Duration = Duration::from_millis(1);

/// Lets a long-running loop sleep until it is woken, like [`thread::park`].
///
/// Only the loop that created the `Parker` may park or sleep on it. Any clone may wake the loop.
#[derive(Clone, Debug)]
pub struct Parker(Sleeper);

#[derive(Clone, Debug)]
enum Sleeper {
    Thread(thread::Thread),
    Task(Arc<Notify>),
}

impl Parker {
    /// Creates a parker. Call this from the loop that will park on it.
    pub fn new(environment: &Environment) -> Parker {
        if environment.is_simulated() {
            Parker(Sleeper::Task(Arc::default()))
        } else {
            Parker(Sleeper::Thread(thread::current()))
        }
    }

    /// Wakes the loop. If it is not parked, its next [`Parker::park`] returns at once.
    pub fn unpark(&self) {
        match &self.0 {
            Sleeper::Thread(thread) => thread.unpark(),
            Sleeper::Task(woken) => woken.notify_one(),
        }
    }

    /// Waits until the loop is woken, or until the optional timeout `limit` has passed. It may also
    /// return spuriously.
    pub async fn park(&self, limit: Option<Duration>) {
        match (&self.0, limit) {
            (Sleeper::Thread(_), None) => thread::park(),
            (Sleeper::Thread(_), Some(limit)) => thread::park_timeout(limit),
            (Sleeper::Task(woken), None) => woken.notified().await,
            (Sleeper::Task(woken), Some(limit)) => {
                let _timed_out = timeout(limit.max(TICK), woken.notified()).await;
            }
        }
    }

    /// Sleeps for `time`, ignoring [`Parker::unpark`]. In a simulation, this yields to other tasks
    /// even if `time` is zero.
    pub async fn sleep(&self, time: Duration) {
        match &self.0 {
            Sleeper::Thread(_) => thread::sleep(time),
            Sleeper::Task(_) if time.is_zero() => yield_now().await,
            Sleeper::Task(_) => sleep(time).await,
        }
    }
}

/// A handle to a running loop. Dropping the handle does not stop the loop.
pub(crate) enum Thread<T> {
    Real(thread::JoinHandle<T>),
    Simulated(tokio::task::JoinHandle<T>),
}

impl<T: Send + 'static> Thread<T> {
    /// Starts a loop on a new thread.
    ///
    /// # Errors
    ///
    /// If the thread cannot be spawned.
    pub(crate) fn spawn(
        environment: &Environment,
        name: String,
        run: impl Future<Output = T> + Send + 'static,
    ) -> io::Result<Thread<T>> {
        if let Some(process) = &environment.0 {
            return Ok(Thread::Simulated(process.spawn(run)));
        }
        let builder = thread::Builder::new().name(name).stack_size(super::STACK_BYTES);
        let member = MemberSpan::current();
        builder.spawn(move || member.in_scope(|| run_on_this_thread(run))).map(Thread::Real)
    }

    /// Waits until the loop has ended. Outside a simulation this blocks the thread, so call it only
    /// from another such loop.
    ///
    /// # Errors
    ///
    /// The payload of the loop's panic.
    pub(crate) async fn join(self) -> thread::Result<T> {
        match self {
            Thread::Real(thread) => thread.join(),
            Thread::Simulated(task) => task.await.map_err(|error| {
                error.try_into_panic().unwrap_or_else(|_| Box::new("the task was cancelled"))
            }),
        }
    }
}

/// Runs a loop to completion on the calling thread.
pub(super) fn run_on_this_thread<T>(run: impl Future<Output = T>) -> T {
    match pin!(run).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("a loop on a thread has awaited something other than its parker"),
    }
}
