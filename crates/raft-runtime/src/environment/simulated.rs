//! A simulated process, whose threads are tasks on the runtime of a simulation.

use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::ready;
use std::time::{Duration, SystemTime};

use balsa_panics::lock;
use balsa_raft_core::Random;
use balsa_raft_driver::Worker;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, sleep_until};

use super::yield_now;
use super::{BoxFuture, Environment};

/// One run of a program in a deterministic simulation, from its start to its crash. Clones are
/// handles to the same process.
///
/// All processes of a simulation share one current-thread tokio runtime that is built with
/// `start_paused`, which needs tokio's feature `test-util`. Time then passes only while no task can
/// run, in steps of whole milliseconds. With a transport and files that are simulated too, the same
/// seeds give the same run.
///
/// ```
/// use std::time::UNIX_EPOCH;
///
/// use balsa_raft_runtime::environment::SimulatedProcess;
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let process = SimulatedProcess::new(7, UNIX_EPOCH);
///
/// // A node gets this through `RuntimeConfig`, and is started within `process.spawn`.
/// let environment = process.environment();
/// assert_eq!(process.spawn(async move { environment.system_time() }).await?, UNIX_EPOCH);
///
/// let task = process.spawn(std::future::pending::<()>());
/// process.crash();
/// assert!(task.await.is_err());
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct SimulatedProcess(Arc<Process>);

impl SimulatedProcess {
    /// Starts a simulated process on the current runtime, with its wall clock set to `system_time`.
    ///
    /// The process gets its random numbers from `seed`. Give every process a different seed,
    /// including a process that simulates a restart.
    ///
    /// # Panics
    ///
    /// If the caller does not run on a current-thread runtime.
    pub fn new(seed: u64, system_time: SystemTime) -> SimulatedProcess {
        let runtime = Handle::current();
        let is_single = runtime.runtime_flavor() == RuntimeFlavor::CurrentThread;
        assert!(is_single, "a simulation needs a current-thread runtime");

        SimulatedProcess(Arc::new(Process {
            runtime,
            tasks: TaskGroup::new(),
            started: Instant::now(),
            system_time_at_start: system_time,
            random: Mutex::new(Random::new(seed)),
            worker_delay: Mutex::new(Box::new(|_| Duration::ZERO)),
            paused_until: Mutex::new(Instant::now()),
            clock_rate: OnceLock::new(),
        }))
    }

    /// Returns an environment that makes a node run in this process. Put it in the node's
    /// [`RuntimeConfig`](crate::config::RuntimeConfig).
    pub fn environment(&self) -> Environment {
        Environment(Some(Arc::clone(&self.0)))
    }

    /// Spawns a task that is cancelled if this process crashes. Use it, for example, to start the
    /// process's node.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        self.0.spawn(future)
    }

    /// Sets how much simulated time each run of a worker takes. By default a run takes no time.
    ///
    /// `delay` is called whenever a worker has work. The worker waits for the returned duration,
    /// and then processes the input that it had before the wait. For example, the log worker's
    /// delay models an fsync: a crash during the delay loses those writes.
    ///
    /// `delay` is not called for the Raft worker, which never blocks.
    pub fn delay_workers(&self, delay: impl FnMut(Worker) -> Duration + Send + 'static) {
        *lock(&self.0.worker_delay) = Box::new(delay);
    }

    /// Makes the clock that times Raft and the leases run at `rate` times the simulation's speed.
    /// Call this before the node starts. Sleeps, and the timeouts of calls, do not drift.
    ///
    /// # Panics
    ///
    /// If the rate is already set.
    pub fn set_clock_rate(&self, rate: f64) {
        self.0.clock_rate.set(rate).expect("a process's clock has one rate");
    }

    /// Suspends all tasks of the process until the given time, as `SIGSTOP` would.
    ///
    /// For a complete pause, also call
    /// [`LocalNetwork::pause`](balsa_raft_net::local::LocalNetwork::pause), and make calls to the
    /// node through [`SimulatedProcess::run`].
    pub fn pause(&self, until: Instant) {
        *lock(&self.0.paused_until) = until;
    }

    /// Whether the process is currently paused.
    pub fn is_paused(&self) -> bool {
        self.0.pause_end().is_some()
    }

    /// Awaits `future` on the caller's task, and suspends it whenever this process is paused.
    pub async fn run<F: Future>(&self, future: F) -> F::Output {
        self.0.run(pin!(future)).await
    }

    /// Ends the process at once, as `SIGKILL` does. None of its tasks or workers runs again, and
    /// nothing is flushed.
    ///
    /// This does not affect the transport or the files. Also call
    /// [`LocalNetwork::kill`](balsa_raft_net::local::LocalNetwork::kill), and crash the simulated
    /// disk.
    ///
    /// The runtime drops the process's tasks before any more simulated time passes. Dropping them
    /// releases their resources, fails all pending calls, and ends the node with
    /// [`NodeError::Crashed`](crate::NodeError::Crashed).
    pub fn crash(&self) {
        self.0.tasks.cancel();
    }
}

pub(super) struct Process {
    pub runtime: Handle,
    pub tasks: TaskGroup,
    started: Instant,
    system_time_at_start: SystemTime,
    random: Mutex<Random>,
    worker_delay: Mutex<Box<dyn FnMut(Worker) -> Duration + Send>>,
    paused_until: Mutex<Instant>,
    clock_rate: OnceLock<f64>,
}

impl Process {
    pub(crate) fn spawn<F>(self: &Arc<Process>, future: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let task = self.runtime.spawn(Arc::clone(self).run_task(Box::pin(future)));
        self.tasks.add(task.abort_handle());
        task
    }

    pub(crate) fn run_task<T: 'static>(self: Arc<Process>, mut task: BoxFuture<T>) -> BoxFuture<T> {
        Box::pin(async move { self.run(task.as_mut()).await })
    }

    /// Polls a future whenever the process is not paused.
    async fn run<F: Future + ?Sized>(&self, mut future: Pin<&mut F>) -> F::Output {
        let mut timer = None;
        poll_fn(|context| {
            if let Some(end) = self.pause_end() {
                ready!(timer.insert(Box::pin(sleep_until(end))).as_mut().poll(context));
            }
            future.as_mut().poll(context)
        })
        .await
    }

    /// When the current pause ends, if there is one.
    pub(crate) fn pause_end(&self) -> Option<Instant> {
        Some(*lock(&self.paused_until)).filter(|until| *until > Instant::now())
    }

    pub(crate) fn with_drift(&self, elapsed: Duration) -> Duration {
        self.clock_rate.get().map_or(elapsed, |rate| elapsed.mul_f64(*rate))
    }

    pub(crate) fn system_time(&self) -> SystemTime {
        self.system_time_at_start + self.started.elapsed()
    }

    pub(crate) fn fill(&self, bytes: &mut [u8]) {
        let mut random = lock(&self.random);
        for chunk in bytes.chunks_mut(size_of::<u64>()) {
            chunk.copy_from_slice(&random.bits().to_le_bytes()[..chunk.len()]);
        }
    }

    pub(crate) fn worker_delay(&self, worker: Worker) -> Duration {
        let mut delay = lock(&self.worker_delay);
        (*delay)(worker)
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Process").field("has_crashed", &self.tasks.has_ended()).finish()
    }
}

/// A set of tasks that can be cancelled together while their runtime keeps running. The list is
/// `None` once the group has been cancelled.
#[derive(Debug)]
pub(crate) struct TaskGroup(Mutex<Option<Vec<AbortHandle>>>);

impl TaskGroup {
    pub(crate) fn new() -> TaskGroup {
        TaskGroup(Mutex::new(Some(Vec::new())))
    }

    /// Adds a task, or cancels it if the group has ended.
    pub(crate) fn add(&self, task: AbortHandle) {
        let Some(tasks) = &mut *lock(&self.0) else { return task.abort() };
        if tasks.len() == tasks.capacity() {
            tasks.retain(|task| !task.is_finished());
            // Leave spare capacity. Otherwise every later `add` could scan the whole list again.
            tasks.reserve(tasks.len());
        }
        tasks.push(task);
    }

    pub(crate) fn has_ended(&self) -> bool {
        lock(&self.0).is_none()
    }

    /// Cancels all tasks, and returns them. They are not polled again.
    pub(crate) fn cancel(&self) -> Vec<AbortHandle> {
        let tasks = lock(&self.0).take().unwrap_or_default();
        tasks.iter().for_each(AbortHandle::abort);
        tasks
    }

    /// Cancels all tasks, and waits until they are dropped.
    pub(crate) async fn end(&self) {
        for task in self.cancel() {
            while !task.is_finished() {
                yield_now().await;
            }
        }
    }
}
