//! The switch for planted bugs: known failures of other systems, built into the real code to show
//! that the simulator catches them (tests/known-failures.md).
//!
//! A bug is one `planted!` line next to the code that it breaks. Skip these lines when you read:
//! without the feature `planted-bugs` they expand to nothing. With the feature, a line runs only
//! while its bug is planted on the current thread. A simulated cluster runs on a single thread, so
//! all its nodes get the bug, and runs on other threads do not.
//!
//! Each crate lists its bugs, and keeps their code, in its `planted.rs`.

/// Plants a bug from the calling crate's `planted::Bug`.
///
/// - `planted!(Bug, let name = wrong)` shadows a correct value with a wrong one.
/// - `planted!(Bug, action)` runs an extra statement, such as an early return.
///
/// In either form, write `Bug if condition` to trigger the bug only while the condition holds.
/// `planted!(_ if condition, action)` runs the action whenever the condition holds, even if no bug
/// is planted. The module `planted` is in scope in the arguments of a line that names a bug.
#[cfg(feature = "planted-bugs")]
#[doc(hidden)]
#[macro_export]
#[expect(clippy::crate_in_macro_def, reason = "each crate has its own list of bugs")]
macro_rules! planted {
    ($bug:ident $(if $when:expr)?, let $name:tt = $wrong:expr) => {
        #[cfg(feature = "planted-bugs")]
        let $name = {
            use crate::planted;
            let is_planted = $crate::is_planted(planted::Bug::$bug.name());
            if is_planted $(&& $when)? { $wrong } else { $name }
        };
    };
    ($bug:ident $(if $when:expr)?, $action:expr) => {
        #[cfg(feature = "planted-bugs")]
        {
            use crate::planted;
            if $crate::is_planted(planted::Bug::$bug.name()) $(&& $when)? {
                $action;
            }
        }
    };
    (_ if $when:expr, $action:expr) => {
        #[cfg(feature = "planted-bugs")]
        if $when {
            $action;
        }
    };
}

/// Expands to nothing: this build has no planted bugs.
#[cfg(not(feature = "planted-bugs"))]
#[doc(hidden)]
#[macro_export]
macro_rules! planted {
    ($($bug:tt)*) => {};
}

/// Declares the enum of a crate's bugs, with the name and the row of each.
#[cfg(feature = "planted-bugs")]
#[doc(hidden)]
#[macro_export]
macro_rules! planted_bugs {
    (
        $(#[$doc:meta])*
        pub enum $bugs:ident { $($(#[$what:meta])* $bug:ident = $name:literal, row $row:literal;)* }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $bugs { $($(#[$what])* $bug,)* }

        impl $bugs {
            /// All these bugs.
            pub const ALL: &[$bugs] = &[$($bugs::$bug),*];

            /// The name that selects the bug.
            pub fn name(self) -> &'static str {
                match self { $($bugs::$bug => $name,)* }
            }

            /// Its row in `tests/known-failures.md`.
            pub fn row(self) -> u8 {
                match self { $($bugs::$bug => $row,)* }
            }
        }
    };
}

#[cfg(feature = "planted-bugs")]
pub use enabled::{PlantGuard, is_planted, plant};

#[cfg(feature = "planted-bugs")]
mod enabled {
    use std::cell::Cell;
    use std::marker::PhantomData;

    thread_local! {
        /// The name of the bug that is planted on this thread.
        static PLANTED: Cell<Option<&'static str>> = const { Cell::new(None) };
    }

    /// Plants the bug with this name on the current thread, until the guard is dropped. The name
    /// comes from `Bug::name` of any crate.
    pub fn plant(name: &'static str) -> PlantGuard {
        PlantGuard { previous: PLANTED.replace(Some(name)), not_send: PhantomData }
    }

    /// Whether the bug with this name is planted on the current thread.
    #[inline]
    pub fn is_planted(name: &str) -> bool {
        PLANTED.get() == Some(name)
    }

    /// Removes a planted bug when dropped, even during a panic.
    #[derive(Debug)]
    #[must_use = "the bug is removed when the guard is dropped"]
    pub struct PlantGuard {
        previous: Option<&'static str>,
        not_send: PhantomData<*const ()>,
    }

    impl Drop for PlantGuard {
        fn drop(&mut self) {
            PLANTED.set(self.previous);
        }
    }
}
