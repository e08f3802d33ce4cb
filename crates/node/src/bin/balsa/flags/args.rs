//! Parses a command line with the syntax of Go's `flag` package, as etcd does.

use super::suggest::did_you_mean;
use super::table::{self, EXPERIMENTAL, Flag, Kind};

/// An error in the flags.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FlagError {
    /// The command line is malformed.
    #[error("{0}; see balsa --help")]
    Usage(String),
    /// A value is invalid.
    #[error("{0}")]
    Invalid(String),
    /// A file or a host that the flags name cannot be used. Unlike the other errors, this one may
    /// be temporary.
    #[error("{0}")]
    Unavailable(String),
}

/// A parsed command line.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Args {
    /// The flags with their values, in order.
    pub flags: Vec<(&'static str, String)>,
    /// The positional arguments.
    pub words: Vec<String>,
    /// Whether `--help` was given.
    pub help: bool,
    /// Warnings about etcd's experimental flags.
    pub warnings: Vec<String>,
}

/// Parses a command line, without the program name. The syntax is Go's: `--name x`, `--name=x`,
/// `-name x`, or just the name for a boolean. Up to `max_words` positional arguments may appear
/// between the flags. A command that has such arguments also accepts etcdutl's forms: arguments after
/// `--`, and a flag of one letter that is joined with its value, such as `-wjson`.
pub(crate) fn parse_args(
    args: impl IntoIterator<Item = String>,
    flags: &'static [Flag],
    max_words: usize,
) -> Result<Args, FlagError> {
    let mut parsed = Args::default();
    let mut args = args.into_iter().peekable();

    while let Some(arg) = args.next() {
        if arg == "--" {
            parsed.words.extend(args.by_ref().take(max_words - parsed.words.len()));
            return args.next().map_or(Ok(parsed), |arg| Err(not_a_flag(&arg)));
        }
        let Some(body) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) else {
            if parsed.words.len() == max_words {
                return Err(not_a_flag(&arg));
            }
            parsed.words.push(arg);
            continue;
        };

        let (name, value) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (body, None),
        };
        if name.is_empty() || name.starts_with('-') {
            return Err(FlagError::Usage(format!("bad flag syntax: {arg}")));
        }

        let Some(flag) = table::find(flags, name) else {
            if let Some((letter, value)) = arg[1..].split_at_checked(1)
                && let Some(flag) = table::find(flags, letter).filter(|_| max_words > 0)
            {
                parsed.flags.push((flag.name, value.to_owned()));
                continue;
            }
            if matches!(name, "h" | "help") {
                parsed.help = true;
                continue;
            }
            if name.starts_with(EXPERIMENTAL) || name.starts_with("test.") {
                parsed.warnings.push(format!("--{name} is not known and has no effect"));
                if value.is_none() {
                    // Skip its value, unless it is a boolean.
                    args.next_if(|arg| !arg.starts_with('-'));
                }
                continue;
            }
            let hint = did_you_mean(name, flags);
            return Err(FlagError::Usage(format!("flag provided but not defined: -{name}{hint}")));
        };

        let value = match (value, flag.kind) {
            (Some(value), _) => value,
            (None, Kind::Bool) => "true".to_owned(),
            (None, _) => args
                .next()
                .ok_or_else(|| FlagError::Usage(format!("flag needs an argument: -{name}")))?,
        };
        parsed.flags.push((flag.name, value));
    }
    Ok(parsed)
}

fn not_a_flag(arg: &str) -> FlagError {
    FlagError::Usage(format!("{arg:?} is not a valid flag"))
}

#[cfg(test)]
mod tests {
    use super::table::FLAGS;
    use super::*;

    fn parsed(line: &str) -> Result<Args, FlagError> {
        parse_args(line.split_whitespace().map(str::to_owned), FLAGS, 0)
    }

    fn flags(line: &str) -> Vec<(&'static str, String)> {
        parsed(line).expect("the line is valid").flags
    }

    #[test]
    fn all_flag_forms_of_go_are_parsed() {
        let expected = vec![("name", "a".to_owned())];
        for line in ["--name a", "-name a", "--name=a", "-name=a", "--name a --"] {
            assert_eq!(flags(line), expected, "{line}");
        }
        assert_eq!(flags("--name="), [("name", String::new())]);
        assert_eq!(flags("--initial-cluster a=b"), [("initial-cluster", "a=b".to_owned())]);
    }

    #[test]
    fn a_switch_has_no_separate_value() {
        assert_eq!(flags("--pre-vote"), [("pre-vote", "true".to_owned())]);
        assert_eq!(flags("-pre-vote=false"), [("pre-vote", "false".to_owned())]);
        assert!(parsed("--pre-vote false").is_err());
    }

    #[test]
    fn invalid_flags_are_rejected() {
        for (line, message) in [
            ("serve", "\"serve\" is not a valid flag; see balsa --help"),
            ("-- serve", "\"serve\" is not a valid flag; see balsa --help"),
            (
                "--nome a",
                "flag provided but not defined: -nome (did you mean --name?); see balsa --help",
            ),
            ("--name", "flag needs an argument: -name; see balsa --help"),
            ("---name a", "bad flag syntax: ---name; see balsa --help"),
            ("-", "bad flag syntax: -; see balsa --help"),
        ] {
            assert_eq!(parsed(line).map_err(|error| error.to_string()), Err(message.to_owned()));
        }
    }

    #[test]
    fn experimental_flags_cause_warnings() {
        for line in [
            "--experimental-a --name n",
            "-experimental-a=1 -name n",
            "--experimental-a 1s --name n",
        ] {
            let args = parsed(line).expect("the line is valid");
            assert_eq!(args.flags, [("name", "n".to_owned())], "{line}");
            assert_eq!(args.warnings, ["--experimental-a is not known and has no effect"]);
        }
    }

    #[test]
    fn renamed_experimental_flags_still_work() {
        let expected = [("corrupt-check-time", "1h".to_owned())];
        assert_eq!(flags("--experimental-corrupt-check-time 1h"), expected);
    }

    #[test]
    fn help_is_detected() {
        assert!(parsed("-h").is_ok_and(|args| args.help));
        assert!(parsed("--name a --help").is_ok_and(|args| args.help));
    }
}
