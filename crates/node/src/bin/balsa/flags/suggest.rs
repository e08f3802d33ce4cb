//! Suggests similar flags when a user passes an unknown one.

use super::table::{Flag, Role};

/// Flag names that users know from other programs, each with Balsa's flags for the same purpose.
/// The names are listed without a plural `s`.
///
/// Matching by spelling would suggest the wrong flag, such as `--discovery-endpoints` for
/// `--endpoint`.
const SYNONYMS: &[(&[&str], &[&str])] = &[
    (&["cluster", "member", "node", "peer", "seed"], &["initial-cluster", "join", "nodes"]),
    (&["endpoint", "port"], &["listen-client-urls", "base-port"]),
    (&["addr", "address", "bind", "host"], &["listen-client-urls", "host"]),
    (&["debug", "verbose"], &["log-level"]),
];

const MAX_SUGGESTIONS: usize = 3;

/// Returns a text such as ` (did you mean --data-dir?)`, or an empty one.
pub(super) fn did_you_mean(unknown: &str, flags: &[Flag]) -> String {
    match similar(&unknown.to_lowercase().replace('_', "-"), flags).as_slice() {
        [] => String::new(),
        names => format!(" (did you mean --{}?)", names.join(" or --")),
    }
}

/// Returns the flags that resemble `unknown`. The rules for similarity are tried from strictest to
/// loosest, until one of them matches a flag.
fn similar(unknown: &str, flags: &[Flag]) -> Vec<&'static str> {
    let is_word = |word: &&str| matches!(unknown.strip_prefix(word), Some("" | "s"));
    let synonyms = SYNONYMS.iter().find(|(words, _)| words.iter().any(is_word));
    let distance = |name: &str| strsim::damerau_levenshtein(unknown, name);
    let rules: [&dyn Fn(&str) -> bool; 5] = [
        &|name| synonyms.is_some_and(|(_, names)| names.contains(&name)),
        &|name| distance(name) <= 1,
        &|name| name.starts_with(unknown),
        &|name| name.contains(&format!("-{unknown}")),
        &|name| distance(name) <= unknown.len() / 4,
    ];

    let implemented = flags.iter().filter(|flag| matches!(flag.role, Role::Implemented(_)));
    let names = implemented.map(|flag| flag.name);
    let mut matches = rules.iter().map(|rule| {
        names.clone().filter(|name| rule(name)).take(MAX_SUGGESTIONS).collect::<Vec<_>>()
    });
    matches.find(|names| !names.is_empty()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::DEV_FLAGS;
    use crate::flags::table::FLAGS;

    #[test]
    fn mistyped_flags_lead_to_the_right_ones() {
        for (flags, unknown, expected) in [
            (FLAGS, "data", "--data-dir"),
            (FLAGS, "DATA_DIR", "--data-dir"),
            (FLAGS, "peers", "--initial-cluster or --join"),
            (FLAGS, "endpoint", "--listen-client-urls"),
            (FLAGS, "nmae", "--name"),
            (FLAGS, "inital-clustr", "--initial-cluster"),
            (FLAGS, "advertise-peer-urls", "--initial-advertise-peer-urls"),
            (DEV_FLAGS, "peers", "--nodes"),
            (DEV_FLAGS, "port", "--base-port"),
            (DEV_FLAGS, "replicas", "--read-replicas"),
        ] {
            assert_eq!(did_you_mean(unknown, flags), format!(" (did you mean {expected}?)"));
        }
    }

    #[test]
    fn unrelated_and_ineffective_flags_are_not_suggested() {
        assert_eq!(did_you_mean("colour", FLAGS), "");
        assert_eq!(did_you_mean("max-wal", FLAGS), "");
    }
}
