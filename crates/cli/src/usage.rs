//! etcdctl-compatible errors for malformed command lines, and abbreviated command names.

use std::ffi::{OsStr, OsString};

use balsa_go_syntax::quote;
use clap::CommandFactory;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::args::Args;
use crate::failure::{ExitKind, Failure};

/// The error message for a malformed command line, without the prefix `Error: `.
///
/// `raw` is the original command line, needed to report an unknown letter within a group of short
/// flags.
pub(crate) fn describe(error: &clap::Error, raw: &[OsString]) -> String {
    let argument = text(error, ContextKind::InvalidArg);
    let value = text(error, ContextKind::InvalidValue);
    match error.kind() {
        ErrorKind::UnknownArgument if argument.starts_with('-') => unknown_flag(&argument, raw),
        ErrorKind::InvalidValue if value.is_empty() => missing_value(&argument, raw),
        ErrorKind::ValueValidation | ErrorKind::InvalidValue => {
            let reason =
                std::error::Error::source(error).map(ToString::to_string).unwrap_or_default();
            format!(
                "invalid argument {} for {} flag: {reason}",
                quote(value.as_bytes()),
                quote(flag_names(&argument).as_bytes())
            )
        }
        ErrorKind::MissingRequiredArgument => match error.get(ContextKind::InvalidArg) {
            Some(ContextValue::Strings(names)) => format!("missing {}", names.join(", ")),
            _ => "an argument is missing".to_owned(),
        },
        _ => {
            let rendered = error.to_string();
            let line = rendered.lines().next().unwrap_or_default();
            line.strip_prefix("error: ").unwrap_or(line).to_owned()
        }
    }
}

/// The usage line of the command, to be printed below the error.
pub(crate) fn usage(error: &clap::Error) -> Option<String> {
    error.get(ContextKind::Usage).map(ToString::to_string)
}

/// Returns a hint that suggests a similar flag, if the error is about an unknown flag.
pub(crate) fn suggest_flag(error: &clap::Error) -> Option<String> {
    let unknown = text(error, ContextKind::InvalidArg);
    let similar = text(error, ContextKind::SuggestedArg);
    let flag = match (unknown.as_str(), similar.as_str()) {
        (_, "--peer-urls") => "--peer-urls",
        // etcdctl 2 called this flag `--peers`. The other names come from other clients.
        ("--peers" | "--addr" | "--address" | "--host" | "--port" | "--server" | "--url", _) => {
            "--endpoints"
        }
        (_, "") => return None,
        (_, similar) => similar,
    };
    (error.kind() == ErrorKind::UnknownArgument).then(|| format!("did you mean {flag}?"))
}

fn unknown_flag(flag: &str, raw: &[OsString]) -> String {
    let Some(letter) = flag.strip_prefix('-').filter(|rest| !rest.starts_with('-')) else {
        let name = flag.split('=').next().unwrap_or(flag);
        return format!("unknown flag: {name}");
    };
    let letter = letter.chars().next().unwrap_or('-');
    format!("unknown shorthand flag: {} in {}", single_quoted(letter), flags_from(letter, raw))
}

fn missing_value(argument: &str, raw: &[OsString]) -> String {
    let long = flag_names(argument);
    let long = long.rsplit(", ").next().unwrap_or_default().to_owned();
    let last = raw.last().map(|word| word.to_string_lossy().into_owned()).unwrap_or_default();

    // Only the last word can lack its value, so it shows whether the short or the long name was
    // used.
    match last
        .strip_prefix('-')
        .filter(|rest| !rest.starts_with('-'))
        .and_then(|rest| rest.chars().last())
    {
        Some(letter) => format!("flag needs an argument: {} in {last}", single_quoted(letter)),
        None => format!("flag needs an argument: {long}"),
    }
}

/// Finds the first group of short flags that contains `letter`, and returns the rest of the group
/// from that letter on. For `-abc` and `b`, that is `-bc`.
fn flags_from(letter: char, raw: &[OsString]) -> String {
    raw.iter()
        .map(|word| word.to_string_lossy())
        .filter(|word| word.starts_with('-') && !word.starts_with("--"))
        .find_map(|word| word[1..].find(letter).map(|at| format!("-{}", &word[1 + at..])))
        .unwrap_or_else(|| format!("-{letter}"))
}

/// Turns clap's description of a flag, such as `--limit <LIMIT>`, into its name, `--limit`. A flag
/// with a short name gets both names, as in `-w, --write-out`.
fn flag_names(argument: &str) -> String {
    let long = argument.split([' ', '[', '=']).next().unwrap_or(argument);
    match long {
        "--interactive" | "-i" => "-i, --interactive".to_owned(),
        "--listen" | "-l" => "-l, --listen".to_owned(),
        "--write-out" | "-w" => "-w, --write-out".to_owned(),
        other => other.to_owned(),
    }
}

fn single_quoted(letter: char) -> String {
    format!("'{letter}'")
}

fn text(error: &clap::Error, kind: ContextKind) -> String {
    match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        _ => String::new(),
    }
}

/// All etcdctl commands, and whether kvctl implements them.
const COMMANDS: [(&str, bool); 25] = [
    ("get", true),
    ("put", true),
    ("del", true),
    ("txn", true),
    ("compaction", true),
    ("alarm", true),
    ("defrag", true),
    ("endpoint", true),
    ("move-leader", true),
    ("watch", true),
    ("version", true),
    ("lease", true),
    ("member", true),
    ("snapshot", true),
    ("make-mirror", true),
    ("lock", true),
    ("elect", true),
    ("auth", true),
    ("user", true),
    ("role", true),
    ("check", true),
    ("completion", true),
    ("downgrade", false),
    ("options", false),
    ("help", true),
];

/// Command names that users know from other tools, each paired with the kvctl command to suggest
/// instead.
const SYNONYMS: [(&str, &str); 5] = [
    ("rm", "del"),
    ("remove", "del"),
    ("list", "ls"),
    ("health", "status"),
    ("cluster-health", "status"),
];

/// The maximum edit distance at which a command is suggested.
const MAX_DISTANCE: usize = 2;

/// Expands an abbreviated command name. The abbreviation must be unambiguous among all etcdctl
/// commands, including those that kvctl lacks. That way it keeps its meaning when kvctl gains a
/// command.
pub(crate) fn complete_command(word: &OsStr) -> Option<&'static str> {
    let word = word.to_str().filter(|word| !word.is_empty())?;
    let mut candidates = COMMANDS.iter().filter(|(name, _)| name.starts_with(word));
    match (candidates.next(), candidates.next()) {
        (Some((name, true)), None) => Some(name),
        _ => None,
    }
}

/// The failure for an unknown command, with similar commands as suggestions.
pub(crate) fn unknown_command(words: &[OsString]) -> Failure {
    let word = words.first().map(|word| word.to_string_lossy().into_owned()).unwrap_or_default();
    let mut message = format!("unknown command {} for \"kvctl\"\n", quote(word.as_bytes()));
    let lower = word.to_lowercase();
    let commands = Args::command();
    let mut similar: Vec<&str> = commands.get_subcommands().map(clap::Command::get_name).collect();
    similar.push("help");
    similar.retain(|name| {
        // Allow fewer edits for short names, since two edits would turn any two-letter word into
        // `ls`.
        let max_distance = MAX_DISTANCE.min(name.len() - 1);
        name.starts_with(&lower)
            || SYNONYMS.contains(&(&lower, name))
            || strsim::levenshtein(&lower, name) <= max_distance
    });
    // If any of etcdctl's commands are similar, suggest only those, as etcdctl would.
    let is_in_etcdctl = |name: &&str| COMMANDS.contains(&(name, true));
    if similar.iter().any(is_in_etcdctl) {
        similar.retain(is_in_etcdctl);
    }

    if !similar.is_empty() {
        message += &format!("\nDid you mean this?\n\t{}\n\n", similar.join("\n\t"));
    }
    Failure::new(ExitKind::Error, message + "Run 'kvctl --help' for usage.")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::Command;

    fn described(line: &[&str]) -> String {
        let raw: Vec<OsString> = line.iter().map(Into::into).collect();
        let error = Args::try_parse_from(&raw).expect_err("malformed line is rejected");
        describe(&error, &raw[1..])
    }

    #[test]
    fn each_error_has_etcdctls_message() {
        assert_eq!(described(&["kvctl", "get", "a", "--nope"]), "unknown flag: --nope");
        assert_eq!(described(&["kvctl", "get", "a", "--nope=1"]), "unknown flag: --nope");
        assert_eq!(described(&["kvctl", "get", "a", "-x"]), "unknown shorthand flag: 'x' in -x");
        assert_eq!(described(&["kvctl", "put", "a", "-12"]), "unknown shorthand flag: '1' in -12");
        assert_eq!(described(&["kvctl", "get", "a", "--limit"]), "flag needs an argument: --limit");
        assert_eq!(described(&["kvctl", "get", "a", "-w"]), "flag needs an argument: 'w' in -w");
        assert_eq!(
            described(&["kvctl", "get", "a", "--limit", "x"]),
            r#"invalid argument "x" for "--limit" flag: strconv.ParseInt: parsing "x": invalid syntax"#
        );
        assert_eq!(
            described(&["kvctl", "txn", "--interactive=x"]),
            r#"invalid argument "x" for "-i, --interactive" flag: strconv.ParseBool: parsing "x": invalid syntax"#
        );
    }

    #[test]
    fn an_abbreviation_means_one_command() {
        for (word, name) in
            [("g", Some("get")), ("pu", Some("put")), ("t", Some("txn")), ("en", Some("endpoint"))]
        {
            assert_eq!(complete_command(OsStr::new(word)), name, "{word}");
        }
        for word in ["d", "e", "m", "com", "l", "zzz", ""] {
            assert_eq!(complete_command(OsStr::new(word)), None, "{word}");
        }
    }

    #[test]
    fn set_and_delete_are_aliases() {
        let command = |name| Args::parse_from(["kvctl", name, "key"]).command;
        assert!(matches!(command("set"), Some(Command::Put(_))));
        assert!(matches!(command("delete"), Some(Command::Del(_))));
    }

    #[test]
    fn similar_flags_are_suggested() {
        for (line, flag) in [
            ("kvctl --endpoint a get k", Some("--endpoints")),
            ("kvctl get k --endpoint=a", Some("--endpoints")),
            ("kvctl member list --peers=a", Some("--endpoints")),
            ("kvctl member add n --peers a", Some("--peer-urls")),
            ("kvctl get k --prefx", Some("--prefix")),
            ("kvctl get k --zzz", None),
        ] {
            let error = Args::try_parse_from(line.split(' ')).expect_err(line);
            assert_eq!(
                suggest_flag(&error),
                flag.map(|flag| format!("did you mean {flag}?")),
                "{line}"
            );
        }
    }

    #[test]
    fn similar_names_are_suggested() {
        assert!(unknown_command(&["rm".into()]).message().contains("this?\n\tdel\n\n"));
        assert!(unknown_command(&["stauts".into()]).message().contains("\tstatus\n"));
        assert_eq!(
            unknown_command(&["gett".into()]).message(),
            "unknown command \"gett\" for \"kvctl\"\n\nDid you mean this?\n\tget\n\nRun 'kvctl --help' for usage."
        );
        assert_eq!(
            unknown_command(&["zzzzzz".into()]).message(),
            "unknown command \"zzzzzz\" for \"kvctl\"\nRun 'kvctl --help' for usage."
        );
    }
}
