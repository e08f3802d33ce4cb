//! Tests what each crate depends on. `cargo tree --package CRATE --invert DEPENDENCY` explains a
//! failure. deny.toml has the rules that hold whichever features are enabled.

use std::collections::BTreeSet;
use std::process::Command;

use balsa_testkit::repository;

/// Each crate may use the crates beside it, and whatever those may use. ARCHITECTURE.md has the
/// picture.
const LAYERS: &[(&str, &[&str])] = &[
    ("proto", &["panics"]),
    ("console", &[]),
    ("health", &["proto"]),
    ("go-syntax", &[]),
    ("input", &[]),
    ("panics", &[]),
    ("memory-budget", &["panics"]),
    ("sockets", &["panics", "input"]),
    ("raft-core", &[]),
    ("raft-storage", &["raft-core", "panics"]),
    ("raft-net", &["raft-storage", "proto", "sockets"]),
    ("raft-driver", &["raft-net"]),
    ("raft-runtime", &["raft-driver"]),
    ("raft", &["raft-runtime"]),
    ("kv-types", &["raft-core", "proto"]),
    ("client", &["kv-types", "sockets"]),
    ("kv-statemachine", &["kv-types", "raft-storage", "memory-budget"]),
    ("kv-model", &["kv-statemachine"]),
    ("kv-service", &["client", "kv-statemachine", "raft-runtime"]),
    ("http-server", &["sockets", "memory-budget"]),
    ("etcd-api", &["kv-service", "http-server", "console", "health"]),
    ("node", &["etcd-api", "backup", "go-syntax"]),
    ("backup", &["client", "kv-statemachine"]),
    ("cli", &["backup", "sockets", "console", "go-syntax", "health"]),
    ("examples", &["node", "raft"]),
    ("sim", &["node", "raft", "kv-model"]),
    ("testkit", &["etcd-api", "raft", "backup"]),
    ("bench", &["testkit"]),
    ("embedded", &["node"]),
];

/// The packages for threads, sockets, clocks and random numbers.
const SYSTEM: &[&str] =
    &["fastrand", "getrandom", "mio", "rand_core", "rocksdb", "tokio", "tracing"];

/// Arguments for cargo, and the packages that such a build must not compile.
const EXCLUDED: &[(&str, &[&str])] = &[
    // The quick build needs no C++ compiler, protoc or Linux, and has no HTTP client.
    (
        "--workspace --edges build,dev",
        &["rocksdb", "etcd-client", "fuser", "object_store", "reqwest"],
    ),
    ("-p balsa-raft-core -p balsa-raft-driver -p balsa-console --all-features", SYSTEM),
    ("-p balsa-sim --no-default-features --features planted-bugs", SYSTEM),
    ("-p balsa-raft-storage --all-features", &["tokio"]),
    ("-p balsa-raft --all-features", &["bcrypt"]),
    // A user with their own transport compiles neither gRPC nor TLS.
    ("-p balsa-raft --no-default-features", &["aws-lc-rs", "h2", "hyper", "rustls", "tonic"]),
    // The client compiles none of the server, and no C.
    ("-p balsa-client --edges build", &["aws-lc-sys", "balsa-raft-storage", "prost-build"]),
    ("-p balsa-sim -p balsa-examples", &["balsa-etcd-api"]),
    // The benchmark measures the store only from outside.
    ("-p balsa-bench", &["balsa-kv-statemachine"]),
];

#[test]
fn crates_use_only_the_layers_below_them() {
    for package in names("--workspace --depth 0") {
        let name = package.trim_start_matches("balsa-");
        for dependency in names(&format!("-p {package} --all-features")) {
            if let Some(dependency) = dependency.strip_prefix("balsa-") {
                assert!(may_use(name, dependency), "{name} uses {dependency}");
            }
        }
    }
}

#[test]
fn builds_leave_out_what_they_do_not_need() {
    for (arguments, excluded) in EXCLUDED {
        for package in names(arguments) {
            assert!(!excluded.contains(&&*package), "`cargo build {arguments}` compiles {package}");
        }
    }

    let mut smallest =
        names("-p balsa-testkit -p balsa-panics -p balsa-go-syntax --no-default-features");
    smallest.retain(|name| !name.starts_with("balsa-"));
    assert_eq!(Vec::from_iter(smallest), ["bytes", "pin-project-lite"]);
}

/// With two providers enabled, `rustls::ClientConfig::builder` panics. So a library that enables one
/// breaks every program that has chosen the other.
#[test]
fn only_programs_choose_a_crypto_provider() {
    for (arguments, is_program) in [
        ("-p balsa-raft", false),
        ("-p balsa-client", false),
        ("-p balsa-node --no-default-features --features rocksdb,server", false),
        ("-p balsa-node", true),
        ("-p balsa-cli", true),
    ] {
        assert_eq!(has_feature(arguments, "rustls", "aws_lc_rs"), is_program, "{arguments}");
        assert!(!has_feature(arguments, "rustls", "ring"), "{arguments}");
    }
}

/// The feature makes tokio's clock pausable, which only tests and simulations need.
#[test]
fn released_binaries_have_no_test_util() {
    assert!(has_feature("", "tokio", "test-util"));
    assert!(!has_feature("-p balsa-node -p balsa-cli -p balsa-bench", "tokio", "test-util"));
}

/// Cargo merges the features that dev-dependencies ask for only when it builds tests. One such
/// feature on tokio would make `make test` compile most of what `make run` has compiled.
#[test]
fn tests_change_no_features() {
    let all = tree("--edges build,dev");
    let without_extras =
        "--edges build,dev --workspace --exclude balsa-examples --exclude balsa-bench";
    for arguments in ["--edges build", without_extras] {
        let rebuilt = &tree(arguments) - &all;
        assert!(
            rebuilt.is_empty(),
            "add the missing features to `one-build` in testkit: {rebuilt:#?}"
        );
    }
}

fn may_use(name: &str, dependency: &str) -> bool {
    let layer = LAYERS.iter().find(|(layer, _)| *layer == name);
    let (_, below) = layer.unwrap_or_else(|| panic!("add {name} to LAYERS"));
    name == dependency || below.iter().any(|lower| may_use(lower, dependency))
}

fn names(arguments: &str) -> BTreeSet<String> {
    tree(arguments).into_iter().map(|(name, _)| name).collect()
}

fn has_feature(arguments: &str, package: &str, feature: &str) -> bool {
    let has_it = |details: &str| details.split([' ', ',']).any(|word| word == feature);
    tree(arguments).iter().any(|(name, details)| name == package && has_it(details))
}

/// The name of each package in a build, and its version and features.
fn tree(arguments: &str) -> BTreeSet<(String, String)> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--quiet", "--edges", "normal", "--prefix", "none", "--format", "{p} {f}"])
        .args(arguments.split_whitespace())
        .current_dir(repository::root())
        .output()
        .expect("start cargo");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let tree = String::from_utf8(output.stdout).expect("cargo writes UTF-8");
    let packages = tree.lines().filter_map(|line| line.trim_end_matches(" (*)").split_once(' '));
    packages.map(|(name, details)| (name.to_owned(), details.to_owned())).collect()
}
