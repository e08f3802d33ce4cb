//! Tests that `make test` reuses everything that `make run` has compiled.
//!
//! Cargo merges the features that dev-dependencies ask for only when it builds tests. One such
//! feature on tokio would compile most of the workspace a second time.

use std::collections::BTreeSet;
use std::process::Command;

use testkit::repository;

#[test]
fn tests_change_no_features() {
    let built = packages_with_features("normal,build");
    let tested = packages_with_features("normal,build,dev");
    assert!(built.iter().any(|package| package.starts_with("tokio ")), "{built:?}");

    let rebuilt: Vec<_> = built.difference(&tested).collect();
    assert!(
        rebuilt.is_empty(),
        "a dev-dependency adds features to {rebuilt:#?}; add them to `one-build` in testkit"
    );
}

fn packages_with_features(edges: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--quiet", "--prefix", "none", "--format", "{p} {f}", "--edges", edges])
        .current_dir(repository::root())
        .output()
        .expect("start cargo");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let tree = String::from_utf8(output.stdout).expect("cargo writes UTF-8");
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}
