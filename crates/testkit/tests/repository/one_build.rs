//! Tests that `make test` reuses everything that `make run` has compiled.
//!
//! Cargo merges the features that dev-dependencies ask for only when it builds tests. One such
//! feature on tokio would compile most of the workspace a second time.

use std::collections::BTreeSet;
use std::process::Command;

use balsa_testkit::repository;

#[test]
fn tests_change_no_features() {
    let built = packages_with_features("normal,build", &[]);
    let tested = packages_with_features("normal,build,dev", &[]);
    assert!(built.iter().any(|package| package.starts_with("tokio ")), "{built:?}");

    let rebuilt: Vec<_> = built.difference(&tested).collect();
    assert!(
        rebuilt.is_empty(),
        "a dev-dependency adds features to {rebuilt:#?}; add them to `one-build` in testkit"
    );
}

/// `make build` and `make dist` select these packages. The feature makes tokio's clock pausable,
/// which only tests and simulations need.
#[test]
fn released_binaries_have_no_test_util() {
    let has_test_util = |packages: &[&str]| {
        let built = packages_with_features("normal,build", packages);
        built.iter().any(|package| package.starts_with("tokio ") && package.contains("test-util"))
    };
    assert!(has_test_util(&[]));
    assert!(!has_test_util(&["balsa-node", "balsa-cli", "balsa-bench"]));
}

/// What is built for these packages, or for the default ones.
fn packages_with_features(edges: &str, packages: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--quiet", "--prefix", "none", "--format", "{p} {f}", "--edges", edges])
        .args(packages.iter().flat_map(|package| ["--package", package]))
        .current_dir(repository::root())
        .output()
        .expect("start cargo");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let tree = String::from_utf8(output.stdout).expect("cargo writes UTF-8");
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}
