//! Moves expensive work on requests off the threads that serve connections.
//!
//! The connection threads also serve urgent requests, so no task may occupy them for long. Work
//! runs on a blocking thread instead if it is large, or if a few received bytes cause a lot of it.
//! The pool `conversions` shares the blocking threads fairly between clients.
//!
//! - [`run`] offloads one function, such as decompressing or parsing a message.
//! - [`drive`] offloads the rest of a call. This is for large requests, which are expensive at
//!   every step: decoding, validating, authorizing, executing and dropping.

use std::future::poll_fn;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};

use balsa_panics::{Scope, catch};
use tokio::sync::Notify;
use tokio::task::{JoinError, spawn_blocking};
use tokio_util::task::AbortOnDropHandle;

use crate::call::{Call, CallError};

/// Waits until a blocking thread is available to the call's client, and runs `work` on it.
/// Dropping the future cancels the work unless it has already started.
///
/// # Errors
///
/// If the server stops, or the work panics.
pub async fn run<T: Send + 'static>(
    call: &Call,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, CallError> {
    // Wait for the thread's permit in a separate task. The caller may not be polled for a long
    // time, for example if it is a stream whose client does not read. If the caller itself were
    // granted the permit, nobody else could use the thread during that time.
    let turn = call.presumed_accounts().conversions.acquire(1);
    let task = tokio::spawn(async move {
        let thread = turn.await;
        let work = move || {
            let _thread = thread;
            catch(Scope::Request, work)
        };
        tokio::spawn(run_to_end(work)).await?
    });

    match AbortOnDropHandle::new(task).await {
        Ok(Ok(output)) => output.map_err(|panic| CallError::Panicked(panic.to_string())),
        Ok(Err(_)) | Err(_) => Err(CallError::Stopped),
    }
}

/// Runs `work` on a blocking thread, and makes a runtime shutdown wait for it.
///
/// This future runs in a task that is never aborted, so it is dropped early only by a runtime
/// shutdown. Dropping it then blocks until `work` has finished. Otherwise `work` could use a timer
/// after the runtime has stopped, and panic.
async fn run_to_end<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    struct WaitOnDrop(mpsc::Receiver<()>);

    impl Drop for WaitOnDrop {
        fn drop(&mut self) {
            // Nothing is sent; the channel closes when the work has ended or was cancelled.
            let _ = self.0.recv();
        }
    }

    let (is_running, ended) = mpsc::channel();
    let _wait = WaitOnDrop(ended);
    spawn_blocking(move || {
        let _is_running = is_running;
        work()
    })
    .await
}

/// Runs the future that serves a call, and moves it to blocking threads if it turns out to be
/// expensive.
///
/// The future starts on the current thread. After it calls [`leave_connection_thread`], each poll
/// runs on a blocking thread, and no thread is held between polls. Before the future moves, it is
/// passed to `carry_over`, which can wrap it to preserve its task-local values.
///
/// # Errors
///
/// If the server stops, or the work panics.
pub async fn drive<F, G>(
    call: &Call,
    mut future: F,
    carry_over: impl FnOnce(F) -> G,
) -> Result<F::Output, CallError>
where
    F: Future<Output: Send> + Unpin,
    G: Future<Output = F::Output> + Send + 'static,
{
    let while_cheap = poll_fn(|context| match Pin::new(&mut future).poll(context) {
        Poll::Pending if !call.is_expensive() => Poll::Pending,
        poll => Poll::Ready(poll),
    });
    match while_cheap.await {
        Poll::Ready(output) => Ok(output),
        // Boxed, so that other calls do not pay for the size of this future.
        Poll::Pending => Box::pin(poll_on_threads(call, carry_over(future))).await,
    }
}

/// Moves the rest of the call to blocking threads. The call must be running inside [`drive`].
pub async fn leave_connection_thread(call: &Call) {
    call.set_expensive();
    tokio::task::yield_now().await;
}

/// Waits until the other tasks that are ready have run.
///
/// A plain `yield_now` is not enough, because it completes on its second poll, whether or not other
/// tasks have run. A streaming call can poll its future twice without returning to the scheduler:
/// once before it sends its pending responses, and once after.
pub async fn let_others_run() {
    // This fails only if the server stops.
    let _ = tokio::spawn(tokio::task::yield_now()).await;
}

async fn poll_on_threads<F>(call: &Call, future: F) -> Result<F::Output, CallError>
where
    F: Future<Output: Send> + Send + 'static,
{
    let mut future = Box::pin(future);
    let wakeup = Arc::new(Wakeup::default());

    loop {
        let waker = Waker::from(Arc::clone(&wakeup));
        let poll = move || match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => ControlFlow::Break(output),
            Poll::Pending => ControlFlow::Continue(future),
        };

        future = match run(call, poll).await? {
            ControlFlow::Break(output) => return Ok(output),
            ControlFlow::Continue(future) => future,
        };

        wakeup.0.notified().await;
    }
}

/// Records a wakeup of a future, so that a wakeup during a poll is not lost.
#[derive(Default)]
struct Wakeup(Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Duration;

    use balsa_memory_budget::Pools;
    use futures_util::FutureExt as _;
    use http::HeaderMap;
    use tokio::sync::oneshot;

    use super::*;
    use crate::clients::ClientRegistry;

    fn new_call() -> (Pools, Arc<Call>) {
        let pools = crate::test_pools();
        let connection = Arc::new(ClientRegistry::default()).open(None, &pools, None);
        (pools, Call::begin(&connection, &HeaderMap::new()).expect("there is room for a call"))
    }

    #[tokio::test]
    async fn an_expensive_call_stays_off_the_thread_of_its_connection() {
        let (_pools, call) = new_call();
        let own_call = Arc::clone(&call);
        let future = async move {
            let before = thread::current().id();
            leave_connection_thread(&own_call).await;
            let after = thread::current().id();
            tokio::task::yield_now().await;
            [before, after, thread::current().id()]
        };

        let threads = drive(&call, future.boxed(), std::convert::identity)
            .await
            .expect("the runtime is running");
        assert_eq!(threads.map(|id| id == thread::current().id()), [true, false, false]);
    }

    #[test]
    fn work_can_use_a_timer_while_the_runtime_shuts_down() {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_time().build().unwrap();
        let (_pools, call) = runtime.block_on(async { new_call() });
        let (begun, has_begun) = mpsc::channel();
        let (report, result) = mpsc::channel();
        let work = move || {
            let mut timer = Box::pin(tokio::time::sleep(Duration::from_secs(60)));
            begun.send(()).unwrap();
            // The shutdown wakes all timers when it ends them. It must not get that far.
            for _ in 0..100 {
                assert!(timer.as_mut().now_or_never().is_none());
                thread::sleep(Duration::from_millis(1));
            }
            report.send(()).unwrap();
        };

        runtime.spawn(async move { run(&call, work).await });
        has_begun.recv().unwrap();
        runtime.shutdown_background();
        result.recv().expect("the work has not panicked");
    }

    #[tokio::test]
    async fn a_caller_that_is_not_polled_keeps_no_thread() {
        let (pools, call) = new_call();
        let take = || pools.conversions.account().try_acquire(1);
        let others: Vec<_> = std::iter::from_fn(take).collect();

        let (sender, has_run) = oneshot::channel();
        let mut neglected = Box::pin(run(&call, move || sender.send(())));
        assert!(neglected.as_mut().now_or_never().is_none());

        drop(others);
        has_run.await.expect("the work runs without its caller");
    }
}
