//! Where a node gets its time, its random numbers and its threads.
//!
//! | | By default | In a [`SimulatedProcess`] |
//! |---|---|---|
//! | time | the system's clocks | tokio's paused clock |
//! | random numbers | the system's | from a seed |
//! | tasks | the node's own runtime | the caller's runtime |
//! | blocking work | thread pools | a task, which runs it inline |
//! | workers and other loops | a thread each | a task each |
//!
//! A node runs the same code in both environments. To keep simulations deterministic, that code
//! follows these rules, which clippy and the repository's tests enforce:
//!
//! - Spawn through an [`Executor`], so that a simulated crash ends the task, and a simulated pause
//!   suspends it.
//! - Measure time with [`tokio::time`]. If a caller passes an instant to the node's threads, take
//!   it from [`Environment::now`], because the caller's runtime may have its own paused clock.
//! - Begin every `select!` with `biased;`, and use [`watch`] instead of tokio's channel of that
//!   name. Otherwise tokio's random numbers decide what runs first.
//! - Blocking work may wait for a disk, but not for another task.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "this module wraps them")]

mod simulated;
mod threads;
pub mod watch;

use std::future::poll_fn;
use std::io;
use std::num::NonZero;
use std::pin::{Pin, pin};
use std::sync::{Arc, RwLock};
use std::task::Poll;
use std::time::{Duration, SystemTime};

use balsa_raft_driver::Worker;
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tokio::time::Instant;

pub use simulated::SimulatedProcess;
pub(crate) use simulated::TaskGroup;
pub use threads::Parker;
pub(crate) use threads::Thread;

/// The stack size of a node's threads.
///
/// The stack is twice as large as that of a typical main thread. Decoding a nested command is
/// recursive, and the node must be able to decode any command that a caller was able to encode. The
/// unused part of a stack takes no memory.
pub const STACK_BYTES: usize = 16 << 20;

use simulated::Process;

/// The number of cores that a simulated machine reports. It is fixed, so that a seed gives the same
/// run on every host.
const SIMULATED_CORES: usize = 4;

/// The source of a node's time, random numbers and threads. The default uses the operating system;
/// [`SimulatedProcess::environment`] returns a simulated environment.
#[derive(Clone, Debug, Default)]
pub struct Environment(Option<Arc<Process>>);

impl Environment {
    /// The monotonic time, which is the same for all threads of the node and for its callers.
    pub fn now(&self) -> Instant {
        match &self.0 {
            None => Instant::from_std(std::time::Instant::now()),
            Some(_) => Instant::now(),
        }
    }

    /// Converts a duration to the time that this machine's clock would measure. The result differs
    /// from `elapsed` only in a simulation; see [`SimulatedProcess::set_clock_rate`].
    pub fn with_drift(&self, elapsed: Duration) -> Duration {
        self.0.as_ref().map_or(elapsed, |process| process.with_drift(elapsed))
    }

    /// The time of day, which may jump.
    pub fn system_time(&self) -> SystemTime {
        match &self.0 {
            None => SystemTime::now(),
            Some(process) => process.system_time(),
        }
    }

    /// Returns random bytes. Outside a simulation they are suitable for secrets.
    ///
    /// # Errors
    ///
    /// If the system's random number generator fails.
    pub fn random_bytes<const N: usize>(&self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        match &self.0 {
            None => getrandom::fill(&mut bytes).map_err(io::Error::other)?,
            Some(process) => process.fill(&mut bytes),
        }
        Ok(bytes)
    }

    /// Returns a random number.
    ///
    /// # Errors
    ///
    /// If the system's random number generator fails.
    pub fn random(&self) -> io::Result<u64> {
        self.random_bytes().map(u64::from_le_bytes)
    }

    /// The number of cores that the process may use.
    pub fn cores(&self) -> usize {
        match &self.0 {
            None => std::thread::available_parallelism().map_or(1, NonZero::get),
            Some(_) => SIMULATED_CORES,
        }
    }

    /// Lets another thread have this core, if one is ready to run. Does nothing in a simulation.
    pub fn yield_core(&self) {
        if self.0.is_none() {
            std::thread::yield_now();
        }
    }

    /// Whether this is a simulation. Everything then runs on one thread, so blocking work must not
    /// wait for a task.
    pub fn is_simulated(&self) -> bool {
        self.0.is_some()
    }

    /// Whether [`SimulatedProcess::crash`] was called.
    pub(crate) fn has_crashed(&self) -> bool {
        self.0.as_ref().is_some_and(|process| process.tasks.has_ended())
    }

    /// Whether the simulated process is [paused](SimulatedProcess::pause); false outside a
    /// simulation.
    pub(crate) fn is_paused(&self) -> bool {
        self.0.as_ref().is_some_and(|process| process.pause_end().is_some())
    }

    /// The simulated duration of one run of this worker; zero outside a simulation.
    pub(crate) fn worker_delay(&self, worker: Worker) -> Duration {
        self.0.as_ref().map_or(Duration::ZERO, |process| process.worker_delay(worker))
    }

    /// Creates a group of tasks in the simulated process, and an executor that spawns into that
    /// group. Returns `None` outside a simulation.
    pub(crate) fn task_group(&self) -> Option<(Arc<TaskGroup>, Executor)> {
        let handle = self.0.as_ref()?.runtime.clone();
        let group = Arc::new(TaskGroup::new());
        let executor = Executor {
            handle,
            environment: self.clone(),
            group: Some(Arc::clone(&group)),
            is_shut_down: Arc::default(),
        };
        Some((group, executor))
    }
}

/// A boxed future, used to reduce compile time and binary size.
///
/// Tokio's task code is compiled again for each type of future that is spawned, and an `async fn`
/// is compiled again in each crate that awaits it. With a boxed future, both are compiled only
/// once.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Spawns the tasks and the blocking work of a node. It is used like tokio's [`Handle`].
///
/// The tasks are cancelled when the [`NodeRuntime`](crate::NodeRuntime) ends. A task that is spawned
/// after that is cancelled before it runs.
#[derive(Clone, Debug)]
pub struct Executor {
    handle: Handle,
    environment: Environment,
    /// The tasks that belong to this node. This is set only in a simulation, where all nodes share
    /// one runtime.
    group: Option<Arc<TaskGroup>>,
    /// Set just before the runtime shuts down, because polling one of its timers after that panics.
    pub(crate) is_shut_down: Arc<RwLock<bool>>,
}

impl From<Handle> for Executor {
    fn from(handle: Handle) -> Executor {
        Executor {
            handle,
            environment: Environment::default(),
            group: None,
            is_shut_down: Arc::default(),
        }
    }
}

impl Executor {
    /// The node's environment.
    pub fn environment(&self) -> &Environment {
        &self.environment
    }

    /// The underlying tokio runtime, for use by a transport. Tasks that are spawned on it directly
    /// survive a simulated crash.
    pub fn tokio(&self) -> &Handle {
        &self.handle
    }

    /// Spawns a task.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let task = self.handle.spawn(self.in_process(Box::pin(future)));
        self.track(&|| task.abort_handle());
        task
    }

    /// Spawns a task, and adds it to `set`.
    pub fn spawn_in<F>(&self, set: &mut JoinSet<F::Output>, future: F)
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let task = set.spawn_on(self.in_process(Box::pin(future)), &self.handle);
        self.track(&|| task.clone());
    }

    /// Runs work that blocks on a disk or takes much CPU time.
    pub fn spawn_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
        if self.environment.is_simulated() {
            self.spawn(async move { work() })
        } else {
            self.handle.spawn_blocking(work)
        }
    }

    /// Runs a loop that occupies one of the blocking threads until it ends. The loop may block, and
    /// must await nothing but its [`Parker`].
    pub fn spawn_loop(&self, run: impl Future<Output = ()> + Send + 'static) {
        if self.environment.is_simulated() {
            self.spawn(run);
        } else {
            self.spawn_blocking(move || threads::run_on_this_thread(run));
        }
    }

    /// Sleeps for `time`, or until the node's runtime ends. The timer belongs to the node's
    /// runtime, so the caller need not run on a tokio runtime.
    pub fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send + use<> {
        let _entered = self.handle.enter();
        let timer = tokio::time::sleep(time);
        let is_shut_down = Arc::clone(&self.is_shut_down);
        async move {
            let mut timer = pin!(timer);
            let has_elapsed = poll_fn(|context| {
                let is_shut_down = is_shut_down.read().unwrap_or_else(balsa_panics::recover);
                if *is_shut_down {
                    Poll::Ready(false)
                } else {
                    timer.as_mut().poll(context).map(|()| true)
                }
            });
            if !has_elapsed.await {
                // The runtime has shut down. Yield, so that a task that sleeps in a loop does not
                // spin without ever being cancellable.
                yield_now().await;
            }
        }
    }

    /// Wraps a task so that it does not run while its simulated process is paused.
    fn in_process<T: 'static>(&self, task: BoxFuture<T>) -> BoxFuture<T> {
        match &self.environment.0 {
            None => task,
            Some(process) => Arc::clone(process).run_task(task),
        }
    }

    /// Registers a simulated task, so that it is cancelled when its node ends or its process
    /// crashes.
    fn track(&self, task: &dyn Fn() -> AbortHandle) {
        if let Some(group) = &self.group {
            group.add(task());
        }
        if let Some(process) = &self.environment.0 {
            process.tasks.add(task());
        }
    }
}

/// Yields once to the other ready tasks on this thread, in any async runtime.
pub async fn yield_now() {
    let mut have_run = false;
    poll_fn(|context| {
        if std::mem::replace(&mut have_run, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
