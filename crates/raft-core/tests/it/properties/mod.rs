//! Property tests. Some compare a part of the core with a simple model, others drive a whole node
//! with random events. Each runs 500 cases and its long form 10,000, unless `PROPTEST_CASES` is
//! set. A failing case is shrunk and printed.

/// Like `proptest!`, but defines a test and its long form for each property.
macro_rules! properties {
    ($($(#[$meta:meta])* fn $name:ident($($input:ident in $from:expr),+ $(,)?) $body:block)+) => {$(
        $(#[$meta])*
        fn $name() {
            $name::check(500);
        }

        mod $name {
            use super::*;

            #[test]
            #[ignore = "more cases; run by `make test-long`"]
            fn long() {
                check(10_000);
            }

            pub(crate) fn check(cases: u32) {
                let mut config = ProptestConfig::with_cases(cases);
                config.failure_persistence = None;
                proptest!(config, |($($input in $from),+)| $body);
            }
        }
    )+};
}

mod membership;
mod node;
mod quorum;
mod summary;
