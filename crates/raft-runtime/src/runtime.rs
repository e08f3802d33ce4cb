//! The tokio runtimes of a node.

#![expect(missing_debug_implementations, reason = "internal, and never printed")]
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "part of the environment")]

use std::io;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use balsa_panics::lock;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::closing::wait_at_exit;
use crate::directory::DataDir;
use crate::environment::{BoxFuture, Environment, Executor, STACK_BYTES, TaskGroup};
use crate::error::StartError;
use crate::telemetry::MemberSpan;

/// How long [`OwnedRuntime::end`] waits for threads that are busy.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a start waits for an earlier node of this process to release the data directory.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// The data directories of this process's nodes whose threads are ending. Each token is cancelled
/// when its node has released the directory.
static ENDING: Mutex<Vec<(DataDir, CancellationToken)>> = Mutex::new(Vec::new());

/// A tokio runtime that is owned by one part of a node.
///
/// Dropping it stops its threads in the background, because a drop must not block. Use
/// [`OwnedRuntime::end`] to wait until the threads have exited and released their resources.
#[derive(Debug)]
pub struct OwnedRuntime(Option<Runtime>);

impl OwnedRuntime {
    /// Takes ownership of a runtime.
    pub fn new(runtime: Runtime) -> OwnedRuntime {
        OwnedRuntime(Some(runtime))
    }

    /// The handle for spawning tasks.
    pub fn handle(&self) -> &Handle {
        self.0.as_ref().expect("only `end` and `drop` take the runtime").handle()
    }

    /// Cancels the tasks and waits up to five seconds for the threads to exit.
    ///
    /// Call this before the process exits. Exiting while a thread is still closing a database
    /// aborts the process.
    pub async fn end(self) {
        let (sender, ended) = oneshot::channel::<()>();
        let member = MemberSpan::current();
        let wait = move || {
            let _member = member.enter();
            self.join();
            drop(sender);
        };
        match thread::Builder::new().name("balsa-retire".to_owned()).spawn(wait) {
            // The thread sends nothing; the channel closes when it ends.
            Ok(_) => {
                let _ = ended.await;
            }
            Err(error) => tracing::warn!(%error, "cannot spawn a thread to wait for the runtime"),
        }
    }

    /// Like [`OwnedRuntime::end`], but blocks.
    fn join(mut self) {
        if let Some(runtime) = self.0.take() {
            let start = Instant::now();
            runtime.shutdown_timeout(END_TIMEOUT);
            if start.elapsed() >= END_TIMEOUT {
                tracing::warn!("abandoning a thread that is still blocked after {END_TIMEOUT:?}");
            }
        }
    }
}

impl Drop for OwnedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// The number of cores per transport thread. The transport has little work, so more threads would
/// cost more time in wakeups than they would save.
const CORES_PER_NET_THREAD: usize = 4;
/// The maximum number of transport threads. The allocator caches freed memory for each thread, so
/// without this cap a node on a host with many cores could exceed its memory limit.
const MAX_NET_THREADS: usize = 8;
/// The number of threads for reads that may block.
///
/// Large reads may use only some of the threads, so that small reads always find a free one. The
/// application may occupy two of the threads permanently with background loops.
pub const READ_THREADS: usize = 32;

/// A node's threads other than its workers: one pool for the transport and background tasks, and
/// one for slow reads.
///
/// The transport resolves peer host names on its pool. If the DNS server does not respond, each
/// lookup blocks a thread for ten seconds or more, so reads have a separate pool.
///
/// In a simulation, both pools are replaced by one group of tasks on the simulation's runtime.
pub struct NodeRuntime {
    net: Executor,
    /// The pool for slow reads. Only the blocking threads of this runtime are used.
    read_threads: Executor,
    /// The runtimes that the executors use, or the task group in a simulation. Dropping this field
    /// cancels their tasks.
    owned: Owned,
}

enum Owned {
    Threads(Threads),
    Tasks(CancelOnDrop),
}

/// The runtimes of a real node. A drop must not block, so dropping this leaves it to another thread
/// to wait for their end.
struct Threads {
    net: Executor,
    runtimes: Vec<OwnedRuntime>,
    data_dir: DataDir,
    /// What is left to do once the runtimes have ended, in this order. The mutex makes them `Sync`.
    last_steps: Mutex<Vec<BoxFuture<()>>>,
    /// Cancelled after the last step.
    released: CancellationToken,
    /// Whether a caller waits for the last step, and decides for how long.
    is_awaited: bool,
}

impl Drop for Threads {
    fn drop(&mut self) {
        // Callers on other runtimes may still be polling the executor's timers, and polling a timer
        // panics once its runtime has shut down.
        *self.net.is_shut_down.write().unwrap_or_else(balsa_panics::recover) = true;

        lock(&ENDING).push((self.data_dir.clone(), self.released.clone()));
        let release = ReleaseOnDrop(self.released.clone());
        let runtimes = std::mem::take(&mut self.runtimes);
        let last_steps = std::mem::take(&mut *lock(&self.last_steps));
        let finish = move || {
            let _release = release;
            // In parallel, so that a blocked name lookup does not keep the reads running.
            thread::scope(|scope| {
                for runtime in runtimes {
                    let thread = thread::Builder::new().name("balsa-retire".to_owned());
                    // If there is no thread, the runtime is dropped, and ends in the background.
                    drop(thread.spawn_scoped(scope, || runtime.join()));
                }
            });
            match Builder::new_current_thread().build() {
                Ok(runtime) => last_steps.into_iter().for_each(|step| runtime.block_on(step)),
                Err(error) => tracing::warn!(%error, "cannot wait for the node's workers"),
            }
        };

        // The last step may close a database.
        let thread = thread::Builder::new().name("balsa-retire".to_owned()).stack_size(STACK_BYTES);
        match thread.spawn(finish) {
            Ok(_) if self.is_awaited => {}
            Ok(closing) => wait_at_exit(closing),
            Err(error) => tracing::warn!(%error, "cannot spawn a thread to wait for the runtime"),
        }
    }
}

/// Removes a node from [`ENDING`], and wakes those that wait for it.
struct ReleaseOnDrop(CancellationToken);

impl Drop for ReleaseOnDrop {
    fn drop(&mut self) {
        let mut ending = lock(&ENDING);
        self.0.cancel();
        ending.retain(|(_, released)| !released.is_cancelled());
    }
}

struct CancelOnDrop(Arc<TaskGroup>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl NodeRuntime {
    pub(crate) fn new(
        environment: &Environment,
        data_dir: &DataDir,
    ) -> Result<NodeRuntime, StartError> {
        if let Some((group, executor)) = environment.task_group() {
            return Ok(NodeRuntime {
                net: executor.clone(),
                read_threads: executor,
                owned: Owned::Tasks(CancelOnDrop(group)),
            });
        }

        let member = MemberSpan::current();
        let mut net = Builder::new_multi_thread();
        member.cover(&mut net);
        let net = net
            .thread_name("balsa-net")
            .thread_stack_size(STACK_BYTES)
            .worker_threads(environment.cores().div_ceil(CORES_PER_NET_THREAD).min(MAX_NET_THREADS))
            .enable_all()
            .build();
        let mut pool = Builder::new_current_thread();
        member.cover(&mut pool);
        pool.max_blocking_threads(READ_THREADS).thread_stack_size(STACK_BYTES);
        let read_threads = pool.thread_name("balsa-read").build();

        let own = |runtime: io::Result<Runtime>| {
            let failed = |error| StartError::System { what: "cannot start threads", error };
            runtime.map(OwnedRuntime::new).map_err(failed)
        };
        let runtimes = [own(net)?, own(read_threads)?];
        let [net, read_threads] =
            runtimes.each_ref().map(|runtime| Executor::from(runtime.handle().clone()));
        let threads = Threads {
            net: net.clone(),
            runtimes: runtimes.into(),
            data_dir: data_dir.clone(),
            last_steps: Mutex::default(),
            released: CancellationToken::new(),
            is_awaited: false,
        };
        Ok(NodeRuntime { net, read_threads, owned: Owned::Threads(threads) })
    }

    /// Waits until the nodes that this process has dropped have released this node's data directory
    /// and their ports. If one hangs, this gives up, and the start finds the directory locked.
    pub(crate) async fn wait_for_dropped_nodes(&self) {
        let Owned::Threads(Threads { data_dir, .. }) = &self.owned else { return };
        let ending = lock(&ENDING).clone();
        let released = async {
            for (other, released) in ending {
                if other.is_same(data_dir) {
                    released.cancelled().await;
                }
            }
        };
        tokio::select! {
            biased;
            () = released => {}
            () = self.net.sleep(RELEASE_TIMEOUT) => {}
        }
    }

    /// Runs `step` after the tasks have ended and the earlier steps are done, whether the node is
    /// stopped or dropped. The data directory counts as released after the last step.
    ///
    /// `step` may block, and cannot use timers or sockets. A simulated node skips it, since its
    /// files are released when its process ends.
    pub fn at_end(&self, step: impl Future<Output = ()> + Send + 'static) {
        if let Owned::Threads(threads) = &self.owned {
            lock(&threads.last_steps).push(Box::pin(step));
        }
    }

    /// The runtime for tasks.
    pub fn handle(&self) -> Executor {
        self.net.clone()
    }

    /// The threads for slow reads. Use `spawn_blocking` and `spawn_loop` only.
    pub fn read_threads(&self) -> Executor {
        self.read_threads.clone()
    }

    /// Cancels all tasks and waits for the threads.
    pub async fn end(self) {
        match self.owned {
            Owned::Threads(mut threads) => {
                threads.is_awaited = true;
                let released = threads.released.clone();
                drop(threads);
                released.cancelled().await;
            }
            Owned::Tasks(tasks) => tasks.0.end().await,
        }
    }

    /// Runs blocking work on a thread where it delays no other task.
    ///
    /// # Errors
    ///
    /// The error of `work`, or [`StartError::System`] if it panics.
    pub async fn blocking<T, E>(
        &self,
        work: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, StartError>
    where
        T: Send + 'static,
        E: Send + 'static,
        StartError: From<E>,
    {
        // Pass the result through a channel, so that the task's type does not depend on `T` and
        // tokio's task code is compiled only once.
        let (sender, mut result) = oneshot::channel();
        let done = self.net.spawn_blocking(move || drop(sender.send(work()))).await;
        let failed =
            |error| StartError::System { what: "startup panicked", error: io::Error::other(error) };
        done.map_err(failed)?;
        Ok(result.try_recv().expect("the work has finished")?)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Barrier};

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_read_finds_a_thread_while_hosts_are_looked_up() {
        let runtime = NodeRuntime::new(&Environment::default(), &DataDir::in_memory())
            .expect("threads can be started");
        // These simulate lookups. They end only when the read runs.
        let end = Arc::new(Barrier::new(READ_THREADS + 1));
        for _ in 0..READ_THREADS {
            let end = Arc::clone(&end);
            runtime.handle().spawn_blocking(move || end.wait());
        }
        let read = runtime.read_threads().spawn_blocking(move || end.wait());
        let read = timeout(Duration::from_secs(120), read).await;
        read.expect("a thread is free").expect("the read does not panic");
        runtime.end().await;
    }

    #[tokio::test]
    async fn a_caller_that_sleeps_on_a_runtime_outlives_it() {
        let runtime = NodeRuntime::new(&Environment::default(), &DataDir::in_memory()).unwrap();
        let sleep = runtime.handle().sleep(Duration::from_secs(3600));
        tokio::join!(sleep, runtime.end());
    }
}
