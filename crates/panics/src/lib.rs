//! Decides which panics end one task, and which end the process.
//!
//! A panic usually means a broken invariant. A cluster member that kept running could corrupt data,
//! or look healthy although one of its background tasks has died, so it should abort. But network
//! libraries also panic on unexpected input. If those panics aborted the process, an attacker could
//! crash a whole cluster by sending such input to every member. Panics in network tasks are
//! therefore *contained*: they end only that task.
//!
//! | A panic | Ends |
//! |---|---|
//! | in a [`Scope`], marked by [`contain`] or [`catch`] | that task; it is counted |
//! | while [`uncontained`] suspends the scope | the process |
//! | in a scope, while holding a lock | the process, when the next task takes that lock and calls [`recover`] |
//! | anywhere else | the process |
//!
//! The process is aborted only if the program has called [`abort_unless_contained`]. A program that
//! embeds a node as a library can omit that call and keep its own panic hook.
//!
//! ```
//! use balsa_panics::{Scope, abort_unless_contained, catch};
//!
//! abort_unless_contained(|panic, scope| eprintln!("{panic}, contained in {scope:?}"));
//!
//! let parsed = catch(Scope::Request, || "x".parse::<u8>().expect("a number"));
//! assert!(parsed.is_err());
//! assert_eq!(Scope::Request.panics(), 1);
//! ```

use std::cell::Cell;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::panic::{self, AssertUnwindSafe, PanicHookInfo};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::{fmt, process, thread};

/// Whether [`abort_unless_contained`] was called.
static ABORTS: AtomicBool = AtomicBool::new(false);
/// The number of contained panics for each scope, in the order of [`Scope::ALL`].
static PANICS: [AtomicU64; Scope::ALL.len()] = [const { AtomicU64::new(0) }; Scope::ALL.len()];

thread_local! {
    static CURRENT: Cell<Option<Scope>> = const { Cell::new(None) };
}

/// A kind of task that can end without harm to the rest of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// A connection that was accepted, including its TLS handshake.
    Connection,
    /// One request on an accepted connection.
    Request,
    /// An outgoing connection to another server, or a call on that connection.
    Dial,
    /// Sending traces or metrics to a collector.
    Export,
}

impl Scope {
    /// All scopes.
    pub const ALL: [Scope; 4] = [Scope::Connection, Scope::Request, Scope::Dial, Scope::Export];

    /// The scope's name in logs and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Scope::Connection => "connection",
            Scope::Request => "request",
            Scope::Dial => "dial",
            Scope::Export => "export",
        }
    }

    /// The number of panics that this process has contained in this scope. Each one is a bug.
    pub fn panics(self) -> u64 {
        PANICS[self as usize].load(Ordering::Relaxed)
    }
}

/// The error that is returned for a task that has panicked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Panicked;

impl fmt::Display for Panicked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an internal error ended the task; see the panic in the log")
    }
}

impl std::error::Error for Panicked {}

/// Installs a panic hook that aborts the process, unless the panic occurs inside a [`Scope`].
///
/// The hook first calls `report` with the panic and its scope, which is `None` outside any scope.
pub fn abort_unless_contained(
    report: impl Fn(&PanicHookInfo<'_>, Option<Scope>) + Send + Sync + 'static,
) {
    ABORTS.store(true, Ordering::Relaxed);
    panic::set_hook(Box::new(move |panic| {
        let scope = CURRENT.get();
        report(panic, scope);
        if scope.is_none() {
            process::abort();
        }
    }));
}

/// Runs `work` in a scope, so that a panic in it becomes an error instead of aborting the process.
///
/// # Errors
///
/// [`Panicked`] if `work` panics.
pub fn catch<T>(scope: Scope, work: impl FnOnce() -> T) -> Result<T, Panicked> {
    let _entered = ScopeGuard::enter(Some(scope));
    panic::catch_unwind(AssertUnwindSafe(work)).map_err(|_| {
        PANICS[scope as usize].fetch_add(1, Ordering::Relaxed);
        Panicked
    })
}

/// Wraps a future so that a panic while it is polled or dropped ends only that future. Tasks that
/// the future spawns do not inherit the scope.
pub fn contain<F: Future>(scope: Scope, future: F) -> Contained<F> {
    Contained { scope, future: Some(future) }
}

pin_project_lite::pin_project! {
    /// The future that [`contain`] returns.
    #[derive(Debug)]
    #[must_use = "futures do nothing unless they are polled"]
    pub struct Contained<F> {
        scope: Scope,
        #[pin]
        future: Option<F>,
    }

    impl<F> PinnedDrop for Contained<F> {
        fn drop(this: Pin<&mut Self>) {
            let mut this = this.project();
            let _ = catch(*this.scope, || this.future.set(None));
        }
    }
}

impl<F: Future> Future for Contained<F> {
    type Output = Result<F::Output, Panicked>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let future = this.future.as_pin_mut().expect("only `drop` takes the future");
        catch(*this.scope, || future.poll(context))?.map(Ok)
    }
}

/// Suspends the current scope until the guard is dropped, so that a panic aborts the process.
///
/// Use this when a task does work on behalf of the whole process, such as running the Raft worker.
pub fn uncontained() -> ScopeGuard {
    ScopeGuard::enter(None)
}

/// A guard that restores the thread's previous scope when it is dropped. It is not `Send`, and must
/// not be held across an `await`.
#[derive(Debug)]
#[must_use = "the previous scope applies again when this is dropped"]
pub struct ScopeGuard {
    previous: Option<Scope>,
    _not_send: PhantomData<*const ()>,
}

impl ScopeGuard {
    #[inline]
    fn enter(scope: Option<Scope>) -> ScopeGuard {
        ScopeGuard { previous: CURRENT.replace(scope), _not_send: PhantomData }
    }
}

impl Drop for ScopeGuard {
    #[inline]
    fn drop(&mut self) {
        CURRENT.set(self.previous);
    }
}

/// Locks a mutex. If the mutex is poisoned, this calls [`recover`].
#[inline]
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(recover)
}

/// Handles a poisoned lock, as in `rw_lock.read().unwrap_or_else(recover)`.
///
/// Another task has panicked while it held the lock, so the data may be inconsistent. If the
/// program has called [`abort_unless_contained`], this aborts the process. Otherwise it returns the
/// guard, because an embedded node must still be able to shut down.
#[cold]
pub fn recover<G>(poisoned: PoisonError<G>) -> G {
    if ABORTS.load(Ordering::Relaxed) {
        let _fatal = uncontained();
        panic!("an earlier panic has poisoned a shared lock");
    }
    poisoned.into_inner()
}

/// A wrapper that catches a double panic: a panic in the wrapped value's destructor while the
/// thread is already unwinding.
///
/// Rust aborts the process on such a double panic, even inside a [`Scope`]. For example, dropping
/// an `h2` stream panics if its connection has panicked while holding its internal lock.
#[derive(Debug)]
pub struct CatchDrop<T>(Option<T>);

impl<T> CatchDrop<T> {
    /// Wraps a value.
    pub fn new(value: T) -> CatchDrop<T> {
        CatchDrop(Some(value))
    }
}

impl<T> Deref for CatchDrop<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("only `drop` takes the value")
    }
}

impl<T> DerefMut for CatchDrop<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().expect("only `drop` takes the value")
    }
}

impl<T> Drop for CatchDrop<T> {
    fn drop(&mut self) {
        if thread::panicking() {
            // Ignore a second panic: the first one is already being handled.
            let _ = panic::catch_unwind(AssertUnwindSafe(|| self.0 = None));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::pin::pin;
    use std::task::Waker;

    use super::*;

    /// Runs `work` under the hook, in a child process that repeats the current test. Returns whether
    /// that aborted.
    fn aborts(work: fn()) -> bool {
        if std::env::var_os("IS_CHILD").is_some() {
            abort_unless_contained(|_, _| {});
            work();
            process::exit(0);
        }

        let test = thread::current().name().expect("a test's thread has its name").to_owned();
        let mut child = process::Command::new("sh");
        child.args(["-c", r#"ulimit -c 0; IS_CHILD=1 exec "$0" --exact "$1""#]);
        child.arg(std::env::current_exe().expect("find the test binary")).arg(test);
        let status = child.output().expect("run the child").status;
        assert!(status.success() || status.signal().is_some(), "{status}");
        !status.success()
    }

    struct PanicsOnDrop;

    impl Drop for PanicsOnDrop {
        fn drop(&mut self) {
            panic!("in a destructor");
        }
    }

    #[test]
    fn a_future_is_contained_while_it_is_polled_and_dropped() {
        assert!(!aborts(|| {
            let future = pin!(contain(Scope::Dial, async { panic!("in a poll") }));
            let result: Poll<Result<(), _>> = future.poll(&mut Context::from_waker(Waker::noop()));
            assert_eq!(result, Poll::Ready(Err(Panicked)));

            drop(contain(Scope::Dial, std::future::ready(PanicsOnDrop)));
            assert_eq!(Scope::ALL.map(Scope::panics), [0, 0, 2, 0]);
        }));
    }

    #[test]
    fn a_second_panic_in_a_wrapped_destructor_is_contained() {
        assert!(!aborts(|| {
            let _ = catch(Scope::Request, || {
                let _stream = CatchDrop::new(PanicsOnDrop);
                panic!("the first one");
            });
        }));
    }

    #[test]
    fn a_panic_after_a_scope_aborts() {
        assert!(aborts(|| {
            let _ = catch(Scope::Request, || panic!("inside"));
            panic!("outside");
        }));
    }

    #[test]
    fn a_panic_in_a_suspended_scope_aborts() {
        assert!(aborts(|| {
            let _ = catch(Scope::Request, || {
                let _worker = uncontained();
                panic!("in a worker");
            });
        }));
    }

    #[test]
    fn a_panic_under_a_lock_aborts_before_the_data_is_used() {
        assert!(aborts(|| {
            let shared = Mutex::new(());
            let _ = catch(Scope::Request, || {
                let _guard = shared.lock();
                panic!("under the lock");
            });
            let _ = catch(Scope::Request, || drop(lock(&shared)));
        }));
    }
}
