//! Assertions of protocol invariants, enabled in release builds too. A node in an impossible state
//! does less harm if it stops.
//!
//! With the feature `planted-bugs`, the simulator can count broken invariants instead of panicking,
//! to see whether its own checks catch a bug. Counting applies to one call on one thread.

/// Asserts an invariant of the protocol. The message names the invariant.
macro_rules! invariant {
    ($holds:expr, $($what:tt)+) => {
        let holds: bool = $holds;
        if !holds {
            $crate::invariant::broken(format_args!($($what)+));
        }
    };
}

pub(crate) use invariant;

/// Panics, which stops the node.
#[cfg(not(feature = "planted-bugs"))]
#[cold]
#[track_caller]
pub(crate) fn broken(what: std::fmt::Arguments<'_>) -> ! {
    panic!("{what}")
}

#[cfg(feature = "planted-bugs")]
pub(crate) use counting::broken;
#[cfg(feature = "planted-bugs")]
pub use counting::count_broken_invariants;

#[cfg(feature = "planted-bugs")]
mod counting {
    use std::cell::Cell;
    use std::fmt;

    thread_local! {
        /// The number of broken invariants; `None` if they panic.
        static BROKEN: Cell<Option<u64>> = const { Cell::new(None) };
    }

    /// Runs a function in which broken invariants of the core are counted and do not panic. Returns
    /// its result and their number.
    pub fn count_broken_invariants<T>(run: impl FnOnce() -> T) -> (T, u64) {
        let before = RestoreGuard(BROKEN.replace(Some(0)));
        let result = run();
        let number = BROKEN.get().unwrap_or(0);
        drop(before);
        (result, number)
    }

    /// Restores the previous value of `BROKEN` when it is dropped, even after a panic.
    struct RestoreGuard(Option<u64>);

    impl Drop for RestoreGuard {
        fn drop(&mut self) {
            BROKEN.set(self.0);
        }
    }

    /// Panics, or counts the broken invariant.
    #[cold]
    #[track_caller]
    pub(crate) fn broken(what: fmt::Arguments<'_>) {
        match BROKEN.get() {
            Some(number) => BROKEN.set(Some(number + 1)),
            None => panic!("{what}"),
        }
    }
}
