//! Tests that each crate depends only on the crates that it may use.
//!
//! ARCHITECTURE.md has the picture of the layers.
//!
//! The tests check normal dependencies, direct and indirect ones. They call `cargo tree` for
//! one package at a time. `cargo metadata` would merge the features of all packages, and the
//! simulator would seem to depend on tokio.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use balsa_testkit::repository;

/// The direct dependencies of each package, by name.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// What one package may depend on, directly or indirectly.
struct Rule {
    package: &'static str,
    /// How it is built, as arguments to cargo.
    features: &'static [&'static str],
    /// The packages of this repository that it may use.
    ours: &'static [&'static str],
    /// The external packages that it may use.
    others: Others,
}

enum Others {
    /// Only these.
    Only(&'static [&'static str]),
    /// All except these.
    AllBut(&'static [&'static str]),
}

/// All except the packages for threads, sockets, clocks and random numbers.
const WITHOUT_SYSTEM_ACCESS: Others = Others::AllBut(&[
    "fastrand",
    "getrandom",
    "hyper",
    "librocksdb-sys",
    "mio",
    "rand",
    "rand_core",
    "rocksdb",
    "tokio",
    "tonic",
    "tracing",
]);

/// All except the packages that need a C++ compiler or `protoc`.
const WITHOUT_BUILD_TOOLS: Others = Others::AllBut(&["etcd-client", "librocksdb-sys", "rocksdb"]);

const DEFAULT_FEATURES: &[&str] = &[];
const NO_DEFAULT_FEATURES: &[&str] = &["--no-default-features"];

const RULES: &[Rule] = &[
    Rule {
        package: "balsa-proto",
        features: DEFAULT_FEATURES,
        ours: &[],
        others: WITHOUT_SYSTEM_ACCESS,
    },
    Rule {
        package: "balsa-proto-codegen",
        features: DEFAULT_FEATURES,
        ours: &[],
        others: WITHOUT_BUILD_TOOLS,
    },
    Rule {
        package: "balsa-raft-core",
        features: &["--features", "planted-bugs,testing"],
        ours: &[],
        others: Others::Only(&["bytes"]),
    },
    Rule {
        package: "balsa-raft-core",
        features: &["--all-features"],
        ours: &[],
        others: WITHOUT_SYSTEM_ACCESS,
    },
    Rule {
        package: "balsa-raft-storage",
        features: DEFAULT_FEATURES,
        ours: &["balsa-panics", "balsa-raft-core"],
        others: WITHOUT_SYSTEM_ACCESS,
    },
    Rule {
        package: "balsa-raft-storage",
        features: &["--all-features"],
        ours: &["balsa-panics", "balsa-raft-core"],
        others: Others::AllBut(&["hyper", "tokio", "tonic"]),
    },
    Rule {
        package: "balsa-raft-net",
        features: NO_DEFAULT_FEATURES,
        ours: &["balsa-panics", "balsa-proto", "balsa-raft-core", "balsa-raft-storage"],
        others: WITHOUT_SYSTEM_ACCESS,
    },
    Rule {
        package: "balsa-raft-net",
        features: DEFAULT_FEATURES,
        ours: &["balsa-panics", "balsa-proto", "balsa-raft-core", "balsa-raft-storage"],
        others: WITHOUT_BUILD_TOOLS,
    },
    Rule {
        package: "balsa-panics",
        features: DEFAULT_FEATURES,
        ours: &[],
        others: Others::Only(&["pin-project-lite"]),
    },
    Rule {
        package: "balsa-budget",
        features: DEFAULT_FEATURES,
        ours: &["balsa-panics"],
        others: WITHOUT_SYSTEM_ACCESS,
    },
    Rule {
        package: "balsa-go-syntax",
        features: DEFAULT_FEATURES,
        ours: &[],
        others: Others::Only(&[]),
    },
    Rule {
        package: "balsa-kv-statemachine",
        features: DEFAULT_FEATURES,
        ours: &[
            "balsa-budget",
            "balsa-panics",
            "balsa-proto",
            "balsa-raft-core",
            "balsa-raft-storage",
        ],
        others: WITHOUT_SYSTEM_ACCESS,
    },
    Rule {
        package: "balsa-kv-model",
        features: DEFAULT_FEATURES,
        ours: &[
            "balsa-budget",
            "balsa-kv-statemachine",
            "balsa-panics",
            "balsa-proto",
            "balsa-raft-core",
            "balsa-raft-storage",
        ],
        others: WITHOUT_SYSTEM_ACCESS,
    },
    // The driver and the replica know the trait of the state machine, not the key-value store.
    Rule {
        package: "balsa-raft-driver",
        features: &["--all-features"],
        ours: &[
            "balsa-panics",
            "balsa-proto",
            "balsa-raft-core",
            "balsa-raft-net",
            "balsa-raft-storage",
        ],
        others: WITHOUT_SYSTEM_ACCESS,
    },
    Rule {
        package: "balsa-raft-replica",
        features: DEFAULT_FEATURES,
        ours: &[
            "balsa-panics",
            "balsa-proto",
            "balsa-raft-core",
            "balsa-raft-driver",
            "balsa-raft-net",
            "balsa-raft-storage",
        ],
        others: WITHOUT_BUILD_TOOLS,
    },
    Rule {
        package: "balsa-raft",
        features: DEFAULT_FEATURES,
        ours: &[
            "balsa-panics",
            "balsa-proto",
            "balsa-raft-core",
            "balsa-raft-driver",
            "balsa-raft-net",
            "balsa-raft-replica",
            "balsa-raft-storage",
        ],
        others: WITHOUT_BUILD_TOOLS,
    },
    // A user with their own transport compiles neither gRPC nor TLS.
    Rule {
        package: "balsa-raft",
        features: NO_DEFAULT_FEATURES,
        ours: &[
            "balsa-panics",
            "balsa-proto",
            "balsa-raft-core",
            "balsa-raft-driver",
            "balsa-raft-net",
            "balsa-raft-replica",
            "balsa-raft-storage",
        ],
        others: Others::AllBut(&["aws-lc-rs", "h2", "hyper", "librocksdb-sys", "rustls", "tonic"]),
    },
    Rule {
        package: "balsa-kv-service",
        features: DEFAULT_FEATURES,
        ours: &[
            "balsa-budget",
            "balsa-kv-statemachine",
            "balsa-panics",
            "balsa-proto",
            "balsa-raft-core",
            "balsa-raft-driver",
            "balsa-raft-net",
            "balsa-raft-replica",
            "balsa-raft-storage",
        ],
        others: WITHOUT_BUILD_TOOLS,
    },
    // The connections know neither the store nor its API. They share the listeners of the peer port.
    Rule {
        package: "balsa-connection",
        features: DEFAULT_FEATURES,
        ours: &[
            "balsa-budget",
            "balsa-panics",
            "balsa-proto",
            "balsa-raft-core",
            "balsa-raft-net",
            "balsa-raft-storage",
        ],
        others: WITHOUT_BUILD_TOOLS,
    },
    Rule {
        package: "balsa-console",
        features: DEFAULT_FEATURES,
        ours: &[],
        others: WITHOUT_SYSTEM_ACCESS,
    },
    Rule {
        package: "balsa-etcd-api",
        features: DEFAULT_FEATURES,
        ours: &[
            "balsa-budget",
            "balsa-connection",
            "balsa-console",
            "balsa-kv-service",
            "balsa-kv-statemachine",
            "balsa-panics",
            "balsa-proto",
            "balsa-raft-core",
            "balsa-raft-driver",
            "balsa-raft-net",
            "balsa-raft-replica",
            "balsa-raft-storage",
        ],
        others: WITHOUT_BUILD_TOOLS,
    },
    Rule {
        package: "balsa-node",
        features: NO_DEFAULT_FEATURES,
        ours: &[
            "balsa-budget",
            "balsa-kv-service",
            "balsa-kv-statemachine",
            "balsa-panics",
            "balsa-proto",
            "balsa-raft-core",
            "balsa-raft-driver",
            "balsa-raft-net",
            "balsa-raft-replica",
            "balsa-raft-storage",
        ],
        others: WITHOUT_BUILD_TOOLS,
    },
    // The quick build must not need a C++ compiler or protoc.
    Rule {
        package: "balsa-node",
        features: DEFAULT_FEATURES,
        ours: &[
            "balsa-budget",
            "balsa-connection",
            "balsa-console",
            "balsa-etcd-api",
            "balsa-go-syntax",
            "balsa-kv-service",
            "balsa-kv-statemachine",
            "balsa-panics",
            "balsa-proto",
            "balsa-raft-core",
            "balsa-raft-driver",
            "balsa-raft-net",
            "balsa-raft-replica",
            "balsa-raft-storage",
        ],
        others: WITHOUT_BUILD_TOOLS,
    },
    // The benchmark measures the engine in its own process, but the store only from outside.
    Rule {
        package: "balsa-bench",
        features: DEFAULT_FEATURES,
        ours: &[
            "balsa-panics",
            "balsa-proto",
            "balsa-raft",
            "balsa-raft-core",
            "balsa-raft-driver",
            "balsa-raft-net",
            "balsa-raft-replica",
            "balsa-raft-storage",
            "balsa-testkit",
        ],
        others: WITHOUT_BUILD_TOOLS,
    },
    // Every crate's tests may use the test kit, so its core must cost little to compile.
    Rule {
        package: "balsa-testkit",
        features: NO_DEFAULT_FEATURES,
        ours: &["balsa-raft-core"],
        others: Others::Only(&["bytes"]),
    },
    // The quick build must not compile an HTTP client.
    Rule {
        package: "balsa-standby",
        features: DEFAULT_FEATURES,
        ours: &[
            "balsa-budget",
            "balsa-kv-statemachine",
            "balsa-panics",
            "balsa-proto",
            "balsa-raft-core",
            "balsa-raft-storage",
        ],
        others: Others::AllBut(&["librocksdb-sys", "object_store", "reqwest", "rocksdb"]),
    },
    // The command-line client knows the protocol of the nodes, and shares their TLS (ADR 19).
    Rule {
        package: "balsa-cli",
        features: DEFAULT_FEATURES,
        ours: &[
            "balsa-budget",
            "balsa-console",
            "balsa-go-syntax",
            "balsa-kv-statemachine",
            "balsa-panics",
            "balsa-proto",
            "balsa-raft-core",
            "balsa-raft-net",
            "balsa-raft-storage",
            "balsa-standby",
        ],
        others: WITHOUT_BUILD_TOOLS,
    },
    // Users copy the examples. These must not need a C++ compiler.
    Rule {
        package: "balsa-examples",
        features: DEFAULT_FEATURES,
        ours: &[
            "balsa-budget",
            "balsa-kv-service",
            "balsa-kv-statemachine",
            "balsa-node",
            "balsa-panics",
            "balsa-proto",
            "balsa-raft",
            "balsa-raft-core",
            "balsa-raft-driver",
            "balsa-raft-net",
            "balsa-raft-replica",
            "balsa-raft-storage",
        ],
        others: WITHOUT_BUILD_TOOLS,
    },
    Rule {
        package: "balsa-sim",
        features: &["--no-default-features", "--features", "planted-bugs"],
        ours: &[
            "balsa-budget",
            "balsa-kv-model",
            "balsa-kv-statemachine",
            "balsa-panics",
            "balsa-proto",
            "balsa-raft-core",
            "balsa-raft-driver",
            "balsa-raft-net",
            "balsa-raft-storage",
        ],
        others: WITHOUT_SYSTEM_ACCESS,
    },
    // Whole nodes are simulated without the API and RocksDB.
    Rule {
        package: "balsa-sim",
        features: &["--all-features"],
        ours: &[
            "balsa-budget",
            "balsa-kv-model",
            "balsa-kv-service",
            "balsa-kv-statemachine",
            "balsa-node",
            "balsa-panics",
            "balsa-proto",
            "balsa-raft",
            "balsa-raft-core",
            "balsa-raft-driver",
            "balsa-raft-net",
            "balsa-raft-replica",
            "balsa-raft-storage",
        ],
        others: WITHOUT_BUILD_TOOLS,
    },
];

#[test]
fn crates_depend_only_on_allowed_packages() {
    for rule in RULES {
        let graph = graph_of(rule.package, rule.features);
        assert!(graph.contains_key(rule.package), "cargo tree did not list {}", rule.package);
        let broken = violations(&graph, rule);
        assert!(broken.is_empty(), "dependencies break the rules:\n  {}", broken.join("\n  "));
    }
}

/// A program that only replicates its own state must not pay for the store, whichever features it
/// enables.
#[test]
fn the_replica_compiles_neither_the_store_nor_bcrypt() {
    let store_packages = |package| {
        let mut graph = graph_of(package, &["--all-features", "--edges", "build"]);
        graph.retain(|name, _| name.starts_with("balsa-kv-") || name == "bcrypt");
        graph.into_keys().collect::<Vec<_>>()
    };
    assert_eq!(store_packages("balsa-raft"), Vec::<String>::new());
    let of_the_store = ["balsa-kv-service", "balsa-kv-statemachine", "bcrypt"];
    assert_eq!(store_packages("balsa-kv-service"), of_the_store);
}

/// With two providers enabled, `rustls::ClientConfig::builder` panics. So a library that enables one
/// breaks every program that has chosen the other.
#[test]
fn only_programs_choose_a_crypto_provider() {
    let providers = |package, features| {
        let graph = graph_of(package, features);
        let dependencies = graph.get("rustls").cloned().unwrap_or_default();
        Vec::from_iter(
            ["aws-lc-rs", "ring"].into_iter().filter(|name| dependencies.contains(*name)),
        )
    };

    let libraries = [
        ("balsa-raft-net", &["--features", "srv"][..]),
        ("balsa-raft", DEFAULT_FEATURES),
        ("balsa-node", &["--no-default-features", "--features", "rocksdb,server"]),
    ];
    for (package, features) in libraries {
        assert_eq!(providers(package, features), Vec::<&str>::new(), "{package}");
    }
    for program in ["balsa-node", "balsa-cli"] {
        assert_eq!(providers(program, DEFAULT_FEATURES), ["aws-lc-rs"], "{program}");
    }
}

#[test]
fn every_package_has_a_rule() {
    for manifest in repository::files(&["crates", "examples", "proto"], "toml") {
        let Some(name) = manifest.text.lines().find_map(|line| line.strip_prefix("name = ")) else {
            continue;
        };
        let name = name.trim_matches('"');
        assert!(
            RULES.iter().any(|rule| rule.package == name),
            "{} has no rule: say in RULES what {name} may depend on",
            manifest.path
        );
    }
}

#[test]
fn a_broken_graph_is_reported() {
    let rule = Rule {
        package: "core",
        features: DEFAULT_FEATURES,
        ours: &["balsa-proto"],
        others: Others::AllBut(&["tokio"]),
    };
    let good = graph(&[("core", "helper"), ("core", "balsa-proto"), ("helper", "bytes")]);
    assert_eq!(violations(&good, &rule), Vec::<String>::new());

    let through_another = graph(&[("core", "helper"), ("helper", "pool"), ("pool", "tokio")]);
    assert_eq!(
        violations(&through_another, &rule),
        ["core must not reach tokio, but: core -> helper -> pool -> tokio"]
    );

    let own = graph(&[("core", "balsa-proto"), ("balsa-proto", "balsa-node")]);
    assert_eq!(
        violations(&own, &rule),
        ["core must not reach balsa-node, but: core -> balsa-proto -> balsa-node"]
    );

    let only = Rule { others: Others::Only(&["bytes"]), ..rule };
    assert_eq!(violations(&good, &only), ["core must not reach helper, but: core -> helper"]);

    let with_cycle = graph(&[("core", "helper"), ("helper", "core"), ("helper", "bytes")]);
    assert_eq!(violations(&with_cycle, &only).len(), 1);
}

#[test]
fn the_output_of_cargo_tree_is_parsed() {
    let tree = "0a v1 (/x)\n1b v1\n2c v2 (proc-macro)\n1c v2 (proc-macro) (*)\n2d v1\n";
    assert_eq!(parse_tree(tree), graph(&[("a", "b"), ("b", "c"), ("a", "c"), ("c", "d")]));
}

/// All forbidden packages that the package depends on, each with a path of dependencies.
fn violations(graph: &Graph, rule: &Rule) -> Vec<String> {
    paths_from(graph, rule.package)
        .into_iter()
        .filter(|(reached, _)| !allows(rule, reached))
        .map(|(reached, path)| {
            format!("{} must not reach {reached}, but: {}", rule.package, path.join(" -> "))
        })
        .collect()
}

fn allows(rule: &Rule, reached: &str) -> bool {
    if reached == rule.package {
        return true;
    }
    if reached.starts_with("balsa-") {
        return rule.ours.contains(&reached);
    }
    match rule.others {
        Others::Only(allowed) => allowed.contains(&reached),
        Others::AllBut(forbidden) => !forbidden.contains(&reached),
    }
}

/// All direct and indirect dependencies, each with a shortest path.
fn paths_from(graph: &Graph, start: &str) -> BTreeMap<String, Vec<String>> {
    let mut paths = BTreeMap::from([(start.to_owned(), vec![start.to_owned()])]);
    let mut frontier = vec![start.to_owned()];
    while !frontier.is_empty() {
        let mut next = Vec::new();
        for package in frontier {
            let path = paths[&package].clone();
            for dependency in graph.get(&package).into_iter().flatten() {
                if !paths.contains_key(dependency) {
                    let mut path = path.clone();
                    path.push(dependency.clone());
                    paths.insert(dependency.clone(), path);
                    next.push(dependency.clone());
                }
            }
        }
        frontier = next;
    }
    paths
}

fn graph_of(package: &str, features: &[&str]) -> Graph {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--quiet", "--edges", "normal", "--prefix", "depth", "--package", package])
        .args(features)
        .current_dir(repository::root())
        .output()
        .expect("cargo can be started");
    assert!(
        output.status.success(),
        "cargo tree of {package} failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    parse_tree(&String::from_utf8(output.stdout).expect("cargo writes UTF-8"))
}

/// Parses lines such as `2bytes v1.12.1 (*)`. Only the depth and the name are used.
fn parse_tree(tree: &str) -> Graph {
    let mut graph = Graph::new();
    let mut ancestors: Vec<String> = Vec::new();
    for line in tree.lines().filter(|line| !line.is_empty()) {
        let digits = line.bytes().take_while(u8::is_ascii_digit).count();
        let (depth, rest) = line.split_at(digits);
        let depth: usize = depth.parse().expect("each line begins with its depth");
        let name = rest.split(' ').next().expect("split gives one part at least");
        ancestors.truncate(depth);
        if let Some(parent) = ancestors.last() {
            graph.entry(parent.clone()).or_default().insert(name.to_owned());
        }
        graph.entry(name.to_owned()).or_default();
        ancestors.push(name.to_owned());
    }
    graph
}

fn graph(edges: &[(&str, &str)]) -> Graph {
    let mut graph = Graph::new();
    for (from, to) in edges {
        graph.entry((*from).to_owned()).or_default().insert((*to).to_owned());
        graph.entry((*to).to_owned()).or_default();
    }
    graph
}
