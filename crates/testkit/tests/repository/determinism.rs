//! Tests that the code of a node gets time, random numbers and threads only from its environment,
//! so that a simulation of whole nodes is deterministic.
//!
//! crates/raft-replica/src/environment/mod.rs explains the rules. Unit tests are exempt.

use balsa_testkit::repository::{self, Source};

use crate::style::{has_word, without_comment};

const SIMULATED: &[&str] = &[
    "crates/budget/src/",
    "crates/kv-service/src/",
    "crates/node/src/builder.rs",
    "crates/node/src/node.rs",
    "crates/raft/src/",
    "crates/raft-net/src/local.rs",
    "crates/raft-replica/src/",
];

/// The environment itself, and a thread whose caller waits for it.
const EXEMPT: &[&str] = &[
    "crates/raft/src/pipe.rs",
    "crates/raft-replica/src/environment/",
    "crates/raft-replica/src/runtime.rs",
];

/// Forbidden code, and what to do instead. A path also matches within the braces of an import.
const RULES: &[(&[&str], &str)] = &[
    (&["std::time::Instant"], "use `tokio::time::Instant`"),
    (&["SystemTime::now", "UNIX_EPOCH.elapsed"], "use `Environment::system_time`"),
    (&["getrandom", "rand::", "bcrypt::hash("], "use `Environment::random`"),
    (&["std::thread", "available_parallelism"], "use the `Environment` and a `Parker`"),
    (
        &["tokio::spawn", "tokio::task::spawn", "spawn_on(", "Handle::current", "tokio().spawn"],
        "spawn through an `Executor`",
    ),
    (&["block_on", "blocking_", "Condvar", "std::sync::mpsc"], "a simulation has one thread"),
    (&["tokio::sync::watch"], "use `environment::watch`"),
    (&["HashMap", "HashSet"], "use a `BTreeMap` or a `BTreeSet`"),
    (&["as_ptr", "*const"], "addresses differ from run to run"),
    (&["thread_local!", "static "], "simulated nodes would share it"),
];

/// A file, a word that it may use, and why that does no harm.
const EXCEPTIONS: &[(&str, &str, &str)] = &[
    ("raft-net/src/local.rs", "Handle::current", "`LocalNetwork::kill` ends the network's tasks"),
    ("raft-net/src/local.rs", "tokio::spawn", "`LocalNetwork::kill` ends the network's tasks"),
    ("workers/observer.rs", "SystemTime::now", "only for the log"),
    ("workers/traces.rs", "static ", "the key of a task-local value"),
    (
        "node/state_lock.rs",
        "Condvar",
        "only if a reader on another thread has found the lock taken",
    ),
    ("client/backup.rs", "blocking_", "only if the queue is full, and a simulation's never is"),
    ("client/renewals.rs", "blocking_", "only if another thread has the lock"),
    ("client/defragment.rs", "block_on", "a state in memory never calls it"),
];

#[test]
fn simulated_code_uses_only_its_environment() {
    let is_in =
        |source: &Source, paths: &[&str]| paths.iter().any(|path| source.path.starts_with(path));
    let sources = repository::rust();
    let simulated =
        sources.iter().filter(|source| is_in(source, SIMULATED) && !is_in(source, EXEMPT));
    let found: Vec<String> = simulated.flat_map(violations).collect();
    assert!(found.is_empty(), "\n  {}", found.join("\n  "));

    for (file, word, _why) in EXCEPTIONS {
        let needs_it = |source: &Source| source.path.ends_with(file) && source.text.contains(word);
        assert!(sources.iter().any(needs_it), "{file} no longer needs its exception for `{word}`");
    }
}

#[test]
fn each_source_of_nondeterminism_is_reported() {
    let check = |text: &str| violations(&Source { path: "a.rs".into(), text: text.into() });
    assert_eq!(
        check("\nuse tokio::sync::{Notify, watch};"),
        ["a.rs:2 says `tokio::sync::watch`: use `environment::watch`"]
    );
    for bad in [
        "use std::time::{Duration, Instant};",
        "use std::{thread, vec};",
        "tokio::select! {\n    () = a => {}",
        "static COUNT: AtomicU64 = AtomicU64::new(0);",
        "keeper.blocking_lock()",
    ] {
        assert_eq!(check(bad).len(), 1, "{bad}");
    }
    for good in [
        "use tokio::time::{Instant, sleep};",
        "tokio::select! {\n    biased;",
        "fn name(text: &'static str) {}",
        "runtime.spawn_blocking(work) // not `tokio::spawn`",
        "#[cfg(test)]\nmod tests {\n    tokio::spawn(work);",
    ] {
        assert_eq!(check(good), [""; 0], "{good}");
    }
}

fn violations(source: &Source) -> Vec<String> {
    let lines: Vec<&str> = source.text.lines().map(without_comment).collect();
    let is_excepted = |word: &str| {
        EXCEPTIONS.iter().any(|(file, allowed, _)| source.path.ends_with(file) && *allowed == word)
    };

    let mut found = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        if line.ends_with("mod tests {") {
            break;
        }
        let place = format!("{}:{}", source.path, index + 1);
        let code = expand_import(line).replace("'static", "");
        for (words, advice) in RULES {
            for word in words.iter().filter(|word| has_word(&code, word) && !is_excepted(word)) {
                found.push(format!("{place} says `{word}`: {advice}"));
            }
        }
        let is_biased = lines.get(index + 1).is_some_and(|next| next.trim() == "biased;");
        if has_word(line, "select!") && !is_biased {
            found.push(format!("{place} chooses a branch at random: begin with `biased;`"));
        }
    }
    found
}

/// Turns `use a::{b, c};` into `use a::b use a::c};`.
fn expand_import(line: &str) -> String {
    let Some((prefix, names)) = line.split_once('{').filter(|(prefix, _)| prefix.ends_with("::"))
    else {
        return line.to_owned();
    };
    names.split(", ").map(|name| format!("{prefix}{name} ")).collect()
}
