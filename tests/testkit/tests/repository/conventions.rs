//! Tests the conventions that clippy cannot check. clippy.toml has the others.

use balsa_testkit::repository;

/// The crates that run in a simulation of whole nodes.
const SIMULATED: &[&str] = &[
    "client/src/leases.rs",
    "client/src/locks",
    "memory-budget/src",
    "kv-service/src",
    "raft/src",
    "raft-net/src/local.rs",
    "raft-runtime/src",
];

#[test]
fn the_raft_crates_know_neither_the_store_nor_flags() {
    let words = ["etcdserver", "kvctl", "revision", "Revision", "LeaseRe", "\"--"];
    forbid(&words, &["raft-", "sockets/"], &["raft-storage/tests"]);
}

#[test]
fn the_libraries_of_the_store_know_neither_flags_nor_the_prefix_of_errors() {
    let store = ["kv-service/src", "kv-statemachine/src", "kv-types/src"];
    forbid(&["--", "etcdserver:"], &store, &["kv-types/src/messages.rs"]);
    // The text format of age begins with dashes.
    let exceptions = ["node/src/bin", "node/src/backups/encryption.rs"];
    forbid(&["--"], &["client/src", "etcd-api/src", "node/src"], &exceptions);
}

#[test]
fn generated_types_stop_at_the_codecs() {
    let codecs = ["raft-net/", "/codec", "kv-service/src/calls.rs"];
    forbid(&["prost::", "balsa_proto::"], &["raft", "kv-", "node/src", "sim/"], &codecs);
}

/// `balsa_panics::recover` ends the server after a contained panic under a lock.
#[test]
fn the_server_does_not_ignore_poisoned_locks() {
    let server =
        ["memory-budget/", "http-server/", "etcd-api/", "kv-", "node/src", "raft", "sockets/"];
    forbid(&["PoisonError::into_inner", "not poisoned"], &server, &["/test"]);
}

#[test]
fn simulated_nodes_share_no_variables() {
    // These have the guard that keeps a real thread inside its span, and lists that only real nodes use.
    let exceptions = ["telemetry/member.rs", "src/runtime.rs", "src/closing.rs"];
    forbid(&[" static ", "\nstatic "], SIMULATED, &exceptions);
}

#[test]
fn simulated_nodes_choose_no_branch_at_random() {
    for (path, code) in sources(SIMULATED, &[]) {
        for branches in code.split("select! {").skip(1) {
            assert!(branches.trim_start().starts_with("biased;"), "{path} lacks a `biased;`");
        }
    }
}

/// No test is switched off: an ignored test is a long one, or one that needs RocksDB.
#[test]
fn an_ignored_test_names_the_command_that_runs_it() {
    for source in repository::rust() {
        for line in source.text.lines().filter(|line| line.trim().starts_with("#[ignore")) {
            let endings = ["run by `make test-long`\"]", "needs RocksDB; run by `.ci/run`\"]"];
            assert!(endings.iter().any(|ending| line.ends_with(ending)), "{}: {line}", source.path);
        }
    }
}

fn forbid(words: &[&str], prefixes: &[&str], exceptions: &[&str]) {
    for (path, code) in sources(prefixes, exceptions) {
        for word in words {
            assert!(!code.contains(word), "{path} contains `{word}`");
        }
    }
}

/// The path and the code of the files below `crates` and `tests` that begin with a prefix and
/// contain no exception. The code has neither comment lines nor unit tests.
fn sources(prefixes: &[&str], exceptions: &[&str]) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for source in repository::rust() {
        let path = source.path.trim_start_matches("crates/").trim_start_matches("tests/");
        if prefixes.iter().any(|prefix| path.starts_with(prefix))
            && !exceptions.iter().any(|exception| path.contains(exception))
        {
            let lines = source.text.lines().take_while(|line| !line.ends_with("mod tests {"));
            let code: Vec<&str> = lines.filter(|line| !line.trim().starts_with("//")).collect();
            found.push((source.path, code.join("\n")));
        }
    }
    assert!(!found.is_empty(), "no file matches {prefixes:?}");
    found
}
