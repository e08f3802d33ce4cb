//! Decides which panics end one task, and which end the process.
//!
//! A panic usually means a broken invariant. A member that continued could corrupt data, or look
//! healthy while one of its jobs is gone, so it should abort. But network libraries also panic on
//! input that they did not expect, and an attacker can send that input to all members at once.
//!
//! | A panic | Ends |
//! |---|---|
//! | in a [`Scope`], marked by [`contain`] or [`catch`] | that task; it is counted |
//! | while [`uncontained`] suspends the scope | the process |
//! | under a lock | the process, when the next task takes that lock and calls [`recover`] |
//! | anywhere else | the process |
//!
//! The process only ends if it has called [`abort_unless_contained`]. A program that embeds a node
//! keeps its own panic hook.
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
/// The contained panics, in the order of [`Scope::ALL`].
static PANICS: [AtomicU64; Scope::ALL.len()] = [const { AtomicU64::new(0) }; Scope::ALL.len()];

thread_local! {
    static CURRENT: Cell<Option<Scope>> = const { Cell::new(None) };
}

/// A kind of task that can end without harm to the rest of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// A connection that was accepted, including its TLS handshake.
    Connection,
    /// One request on such a connection.
    Request,
    /// A connection to another server, or a call on it.
    Dial,
    /// Sending traces or metrics to a collector.
    Export,
}

impl Scope {
    /// All scopes.
    pub const ALL: [Scope; 4] = [Scope::Connection, Scope::Request, Scope::Dial, Scope::Export];

    /// Its name in logs and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Scope::Connection => "connection",
            Scope::Request => "request",
            Scope::Dial => "dial",
            Scope::Export => "export",
        }
    }

    /// How many panics this process has contained in it. Each one is a bug.
    pub fn panics(self) -> u64 {
        PANICS[self as usize].load(Ordering::Relaxed)
    }
}

/// The result of a task that has panicked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Panicked;

impl fmt::Display for Panicked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an internal error ended the task; the log has the panic")
    }
}

impl std::error::Error for Panicked {}

/// Replaces the panic hook. `report` gets each panic, with the scope that contains it. If there is
/// none, the process then aborts.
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

/// Runs a function in a scope.
///
/// # Errors
///
/// If it panics.
pub fn catch<T>(scope: Scope, work: impl FnOnce() -> T) -> Result<T, Panicked> {
    let _entered = ScopeGuard::enter(Some(scope));
    panic::catch_unwind(AssertUnwindSafe(work)).map_err(|_| {
        PANICS[scope as usize].fetch_add(1, Ordering::Relaxed);
        Panicked
    })
}

/// Polls and drops a future in a scope. That does not include the tasks that it spawns.
pub fn contain<F: Future>(scope: Scope, future: F) -> Contained<F> {
    Contained { scope, future: Some(future) }
}

pin_project_lite::pin_project! {
    /// The future of [`contain`].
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

/// Suspends the current scope until the guard is dropped. This is for work that a task does on
/// behalf of the whole process, such as running the Raft worker.
pub fn uncontained() -> ScopeGuard {
    ScopeGuard::enter(None)
}

/// Restores the previous scope of its thread. It cannot be held across an `await`.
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

/// Locks a mutex. See [`recover`] for one that is poisoned.
#[inline]
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(recover)
}

/// Handles a lock under which another task has panicked: `rw_lock.read().unwrap_or_else(recover)`.
///
/// The data may be half changed, so this ends the process after [`abort_unless_contained`].
/// Otherwise it returns the guard: a node that is embedded must still be able to shut down.
#[cold]
pub fn recover<G>(poisoned: PoisonError<G>) -> G {
    if ABORTS.load(Ordering::Relaxed) {
        let _fatal = uncontained();
        panic!("an earlier panic has poisoned a shared lock");
    }
    poisoned.into_inner()
}

/// A value whose destructor may panic after an earlier panic, which would abort the process from
/// any scope. The streams of `h2` do so once their connection has panicked under its own lock.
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
            // The first panic is the one that counts.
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
