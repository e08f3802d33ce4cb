//! Tests that the source has no forbidden words, and one binding for each `let`.

use balsa_testkit::repository::{self, Source};

/// Words that are forbidden in the code of some directories. Comments may use them.
struct Ban {
    directories: &'static [&'static str],
    /// Subdirectories without this rule.
    but: &'static [&'static str],
    words: &'static [&'static str],
    why: &'static str,
}

const BANS: &[Ban] = &[
    Ban {
        directories: &[
            "crates/budget/src/",
            "crates/connection/src/",
            "crates/etcd-api/src/",
            "crates/kv-service/src/",
            "crates/kv-statemachine/src/",
            "crates/node/src/",
            "crates/raft/src/",
            "crates/raft-net/src/",
            "crates/raft-replica/src/",
            "crates/raft-storage/src/",
        ],
        but: &["crates/raft-storage/src/testing/"],
        words: &["PoisonError::into_inner", "not poisoned"],
        why: "`balsa_panics::recover` ends the server after a contained panic under a lock",
    },
    Ban {
        directories: &[
            "crates/raft-core/src/",
            "crates/raft-driver/src/",
            "crates/raft/src/machine/",
        ],
        // It logs a failed check.
        but: &["crates/raft/src/machine/snapshot.rs"],
        words: &["async fn", "std::thread", "tokio", "tracing::", "println!"],
        why: "the protocol and the driver have no threads and no I/O",
    },
    Ban {
        directories: &[
            "crates/raft-core/src/",
            "crates/raft-driver/src/",
            "crates/raft/src/machine/",
            "crates/kv-statemachine/src/",
            "crates/kv-model/src/",
            "crates/sim/src/",
        ],
        // It reads tokio's paused clock.
        but: &["crates/sim/src/nodes/world.rs"],
        words: &["HashMap", "HashSet", "Instant::now", "SystemTime", "rand::", "thread_rng"],
        why: "the same input must give the same output, byte for byte",
    },
    Ban {
        directories: &[
            "crates/raft-core/",
            "crates/raft-storage/",
            "crates/kv-statemachine/",
            "crates/raft-driver/",
            "crates/raft/",
            "crates/raft-replica/",
            "crates/kv-service/",
            "crates/node/src/",
            "crates/sim/",
        ],
        but: &[
            "crates/kv-statemachine/src/codec/",
            "crates/kv-statemachine/tests/it/codec.rs",
            "crates/kv-service/src/calls.rs",
        ],
        words: &["prost::", "balsa_proto::"],
        why: "generated types stop at the codecs",
    },
    Ban {
        directories: &["crates/raft-"],
        // These tests start themselves with the flags of the test harness.
        but: &["crates/raft-storage/tests/"],
        words: &["etcdserver", "kvctl", "revision", "Revision", "LeaseRe", "\"--"],
        why: "the Raft crates know nothing of the key-value store or of command-line flags",
    },
    Ban {
        directories: &[
            "crates/etcd-api/src/",
            "crates/kv-service/src/",
            "crates/kv-statemachine/src/",
            "crates/node/src/",
        ],
        but: &["crates/node/src/bin/"],
        words: &["--"],
        why: "a program that embeds a node does not have the flags of the binary",
    },
    Ban {
        directories: &["crates/kv-service/src/", "crates/kv-statemachine/src/"],
        but: &[],
        words: &["etcdserver:"],
        why: "etcd's prefix belongs only on the wire",
    },
    Ban {
        directories: &["crates/", "proto/"],
        but: &["crates/testkit/tests/repository/"],
        words: &["dbg!(", "todo!(", "unimplemented!(", "unsafe {"],
        why: "unfinished or unsafe code is not allowed",
    },
    Ban {
        directories: &["crates/", "examples/", "proto/"],
        but: &["crates/testkit/tests/repository/style.rs"],
        words: &["|it|", "|&it|", "|it:", "|it,", "|(it,", " it|", " it)|"],
        why: "a closure parameter is named for what it is",
    },
];

#[test]
fn banned_words_do_not_occur() {
    let sources = repository::rust();
    let found: Vec<String> = sources.iter().flat_map(|source| banned_words(source, BANS)).collect();
    assert!(found.is_empty(), "\n  {}", found.join("\n  "));
}

#[test]
fn a_banned_word_is_reported_with_its_place() {
    let bans =
        [Ban { directories: &["core/"], but: &["core/codec/"], words: &["tokio"], why: "pure" }];
    let text = "// tokio is not used\nlet a = 1; // nor tokio here\nuse tokio::spawn;\n";
    let source = |path: &str| Source { path: path.to_owned(), text: text.to_owned() };
    assert_eq!(banned_words(&source("core/a.rs"), &bans), ["core/a.rs:3 says `tokio`: pure"]);
    assert_eq!(banned_words(&source("core/codec/a.rs"), &bans), Vec::<String>::new());
    assert_eq!(banned_words(&source("other/a.rs"), &bans), Vec::<String>::new());
    let longer = Source { path: "core/a.rs".into(), text: "use mytokio::spawn;\n".into() };
    assert_eq!(banned_words(&longer, &bans), Vec::<String>::new(), "a longer word is another");
    let in_a_text = Source { path: "core/a.rs".into(), text: "a(\"http://b\", tokio)".into() };
    assert_eq!(banned_words(&in_a_text, &bans).len(), 1, "a // within a string is no comment");
}

#[test]
fn each_let_has_one_binding() {
    let found: Vec<String> = repository::rust().iter().flat_map(packed_lets).collect();
    assert!(found.is_empty(), "write one `let` for each value at:\n  {}", found.join("\n  "));
}

#[test]
fn a_let_that_packs_values_is_reported() {
    let check = |rest: &str| {
        packed_lets(&Source { path: "a.rs".into(), text: format!("start();\nlet {rest}\n") })
    };

    for packed in [
        "(a, b) = (x, y);",
        "(mut a, b): (u8, Vec<(u8, u8)>) = (f(x, 1), vec![]);",
        "(a, b) =\n    (x, // why\n y);",
    ] {
        assert_eq!(check(packed), ["a.rs:2"], "{packed}");
    }
    for fine in [
        "(a, b) = split(x, y);",
        "(a, b) = (x, y).into();",
        "(a, b) = (self.split)(x, y);",
        "(Some(a), Some(b)) = (x, y) else { return };",
        "pair = (x, y);",
    ] {
        assert_eq!(check(fine), Vec::<String>::new(), "{fine}");
    }
}

/// The places where a `let` builds a tuple only to take it apart again.
fn packed_lets(source: &Source) -> Vec<String> {
    let lines: Vec<&str> = source.text.lines().map(without_comment).collect();
    let mut found = Vec::new();

    for (number, line) in lines.iter().enumerate() {
        if !line.trim_start().starts_with("let (") {
            continue;
        }

        let code = lines[number..].concat();
        let value = code.split_once('=').map_or("", |(_, value)| value.trim_start());
        if after_parentheses(value).is_some_and(|rest| rest.starts_with(';')) {
            found.push(format!("{}:{}", source.path, number + 1));
        }
    }
    found
}

/// If the code begins with a parenthesis, returns what follows the one that closes it.
fn after_parentheses(code: &str) -> Option<&str> {
    let inside = code.strip_prefix('(')?;
    let mut depth = 0;

    for (at, character) in inside.char_indices() {
        match character {
            '(' => depth += 1,
            ')' if depth == 0 => return Some(&inside[at + 1..]),
            ')' => depth -= 1,
            _ => {}
        }
    }
    None
}

fn banned_words(source: &Source, bans: &[Ban]) -> Vec<String> {
    let lies_in = |directories: &[&str]| {
        directories.iter().any(|directory| source.path.starts_with(directory))
    };
    let mut found = Vec::new();
    for ban in bans.iter().filter(|ban| lies_in(ban.directories) && !lies_in(ban.but)) {
        for (number, line) in source.text.lines().enumerate() {
            let code = without_comment(line);
            for word in ban.words.iter().filter(|word| has_word(code, word)) {
                found.push(format!("{}:{} says `{word}`: {}", source.path, number + 1, ban.why));
            }
        }
    }
    found
}

/// Whether the code has the word, and not only as the end of a longer word.
pub(crate) fn has_word(code: &str, word: &str) -> bool {
    let is_part = |letter: char| letter.is_alphanumeric() || letter == '_';
    code.match_indices(word).any(|(at, _)| !code[..at].ends_with(is_part))
}

/// Returns a line without its comment. Two slashes after an odd number of quotes count as part
/// of a string.
pub(crate) fn without_comment(line: &str) -> &str {
    line.match_indices("//")
        .find(|(at, _)| line[..*at].matches('"').count().is_multiple_of(2))
        .map_or(line, |(at, _)| &line[..at])
}
