//! Tests that the Makefile selects process tests that exist.
//!
//! `cargo test` accepts a filter that matches nothing, so a renamed module would silently stop
//! running on RocksDB.

use balsa_testkit::repository::{self, Source};

const PROCESS_TESTS: &str = "crates/node/tests/process";

#[test]
fn every_filter_for_stateful_tests_selects_some() {
    let makefile = repository::read("Makefile").text;
    let unused = unused_filters(&makefile, &repository::files(&[PROCESS_TESTS], "rs"));
    assert!(unused.is_empty(), "these words of STATEFUL match no process test: {unused:?}");
}

#[test]
fn a_filter_that_selects_nothing_is_reported() {
    let source = |name: &str, text: &str| Source {
        path: format!("{PROCESS_TESTS}/{name}"),
        text: text.to_owned(),
    };
    let sources = [
        source("auth/logins.rs", "#[test]\nfn a_login_works() {}\nfn helper() {}"),
        source("disks/mod.rs", "#[tokio::test]\nasync fn a_disk_fills() {}"),
        source("many_watches.rs", "#[test]\nfn all_arrive() {}"),
    ];
    let makefile = "STATEFUL := a_login auth::logins:: helper \\\n\tdisks:: watches:: \
                    --skip many_watches --skip gone\nOTHER := word\n";
    assert_eq!(unused_filters(makefile, &sources), ["helper", "watches::", "gone"]);
}

/// The words of `STATEFUL` that select no test, or that skip none.
fn unused_filters(makefile: &str, sources: &[Source]) -> Vec<String> {
    let makefile = makefile.replace("\\\n", " ");
    let list = makefile.lines().find_map(|line| line.strip_prefix("STATEFUL :="));
    let words = list.expect("the Makefile defines STATEFUL").split_whitespace();

    // `cargo test` takes any substring, but `watches::` is not meant to select `many_watches::`.
    let names: Vec<String> = sources.iter().flat_map(test_names).collect();
    let is_used = |filter: &str| names.iter().any(|name| name.contains(&format!("::{filter}")));
    words.filter(|word| *word != "--skip" && !is_used(word)).map(str::to_owned).collect()
}

/// The tests in a file, as `::module::function`.
fn test_names(source: &Source) -> Vec<String> {
    let file = source.path.trim_start_matches(PROCESS_TESTS).trim_end_matches(".rs");
    let module = file.trim_end_matches("/mod").replace('/', "::");

    let text = source.text.replace("#[tokio::test", "#[test");
    let name = |after_attribute: &str| {
        let (function, _) = after_attribute.split_once("fn ")?.1.split_once('(')?;
        Some(format!("{module}::{function}"))
    };
    text.split("#[test").skip(1).filter_map(name).collect()
}
