//! `txn`: executes a transaction, read as a script from stdin.
//!
//! The script has three parts. Each ends with an empty line.
//!
//! ```text
//! mod("key") > "0"            conditions
//!
//! put key "new value"         requests if all conditions hold
//! get key
//!
//! put key created             requests otherwise
//!
//! ```
//!
//! A condition is `target("key") op "value"`. Targets are `ver` or `version`, `c` or `create`, `m`
//! or `mod`, `val` or `value`, and `lease` (a hexadecimal ID). Operators are `=`, `!=`, `<` and
//! `>`.
//!
//! A request is split into words as in a shell, and takes the flags of `put`, `get` or `del`.

use std::ffi::OsString;
use std::io::{BufRead, Read};
use std::os::unix::ffi::OsStringExt;

use balsa_go_syntax::{parse_int, quote, unquote};
use balsa_proto::etcdserverpb::compare::{CompareResult, TargetUnion};
use balsa_proto::etcdserverpb::request_op::Request;
use balsa_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};
use clap::Parser;

use super::{bad_arguments, del, get, print_response, put};
use crate::args::{DelArgs, GetArgs, GlobalFlags, PutArgs, TxnArgs};
use crate::connection::{RequestKind, run_request};
use crate::failure::{ExitKind, Failure};
use crate::print::Response;
use crate::request::{compare, txn_op};
use crate::settings::Settings;
use crate::terminal;

/// A script may be this many times larger than the request size limit, to allow for flags and
/// escapes like `\x00`. The cap keeps endless input from exhausting memory.
const MAX_TEXT_FACTOR: u64 = 8;

/// Reads the transaction from standard input, commits it, and prints the response.
///
/// # Errors
/// There are arguments, the script is malformed, or the request failed.
pub(crate) async fn run(globals: &GlobalFlags, args: &TxnArgs) -> Result<(), Failure> {
    if !args.words.is_empty() {
        return Err(bad_arguments("txn command does not accept argument"));
    }

    let settings = Settings::resolve(globals)?;
    let announce = |heading: &str| {
        if args.interactive { terminal::print(format!("{heading}\n").as_bytes()) } else { Ok(()) }
    };

    let limit = settings.max_request_bytes;
    let max_text_bytes = u64::try_from(limit).unwrap_or(u64::MAX).saturating_mul(MAX_TEXT_FACTOR);
    let mut input = std::io::stdin().lock().take(max_text_bytes);
    let read = read_script(&mut input, announce);

    // The script was truncated at the limit, so any parse error is meaningless.
    if input.limit() == 0 {
        return Err(Failure::too_large(format_args!("over {limit}"), limit));
    }

    let txn = read?;
    let response =
        run_request(&settings, &settings.endpoints, RequestKind::Write, async |connection| {
            settings.check_size(&txn)?;
            Ok(connection.kv().txn(txn.clone()).await?.into_inner())
        })
        .await?;
    print_response(&Response::Txn(response), settings.output)
}

/// The operations allowed in a script. Any prefix of a name is accepted.
const OPERATIONS: [&str; 3] = ["put", "get", "del"];

/// Reads a whole script. `announce` is called with the heading of each part before it is read, for
/// interactive use.
///
/// # Errors
/// A line is malformed, or the script ends before its last empty line.
fn read_script(
    input: &mut impl BufRead,
    mut announce: impl FnMut(&str) -> Result<(), Failure>,
) -> Result<TxnRequest, Failure> {
    announce("compares:")?;
    let compare = part(input, parse_compare)?;
    announce("success requests (get, put, del):")?;
    let success = part(input, operation)?;
    announce("failure requests (get, put, del):")?;
    let failure = part(input, operation)?;
    Ok(TxnRequest { compare, success, failure })
}

/// Parses the lines up to the next empty one.
fn part<T>(
    input: &mut impl BufRead,
    parse: impl Fn(&str) -> Result<T, Failure>,
) -> Result<Vec<T>, Failure> {
    let mut parsed = Vec::new();
    loop {
        let mut line = String::new();
        input.read_line(&mut line).map_err(|error| {
            Failure::new(ExitKind::InvalidInput, format!("cannot read the transaction: {error}"))
        })?;
        if !line.ends_with('\n') {
            return Err(Failure::new(ExitKind::InvalidInput, "EOF").with_hint(
                "each of the three parts (compares, success requests, failure requests) ends with an empty line",
            ));
        }

        let line = line.trim();
        if line.is_empty() {
            return Ok(parsed);
        }
        parsed.push(parse(line)?);
    }
}

/// Parses a request such as `put key "a value"`.
fn operation(line: &str) -> Result<RequestOp, Failure> {
    let words = split_words(line)?;
    if words.len() < 2 {
        return Err(Failure::new(
            ExitKind::InvalidInput,
            format!("invalid txn compare request: {line}"),
        )
        .with_hint("a request is put, get or del with a key"));
    }

    let invalid = |error: Option<clap::Error>| {
        let hint = error.and_then(|error| error.to_string().lines().next().map(str::to_owned));
        Failure::new(ExitKind::InvalidInput, format!("invalid txn request: {line}")).with_hint(
            hint.unwrap_or_else(|| "a request is put, get or del with its arguments".to_owned()),
        )
    };

    let name = words[0].to_string_lossy().into_owned();
    match OPERATIONS.iter().find(|operation| !name.is_empty() && operation.starts_with(&name)) {
        Some(&"put") => {
            let args = PutArgs::try_parse_from(&words).map_err(|error| invalid(Some(error)))?;
            // Do not read a missing value from standard input, which holds the script.
            Ok(txn_op(Request::RequestPut(put::request(&args, &mut std::io::empty(), 0)?)))
        }
        Some(&"get") => {
            let args = GetArgs::try_parse_from(&words).map_err(|error| invalid(Some(error)))?;
            Ok(txn_op(Request::RequestRange(get::request(&args)?)))
        }
        Some(_) => {
            let args = DelArgs::try_parse_from(&words).map_err(|error| invalid(Some(error)))?;
            if args.compact {
                return Err(invalid(None));
            }
            Ok(txn_op(Request::RequestDeleteRange(del::request(&args)?)))
        }
        None => Err(invalid(None)),
    }
}

/// Parses a condition.
///
/// # Errors
/// The condition is malformed. The message shows the part that could be parsed.
fn parse_compare(line: &str) -> Result<Compare, Failure> {
    let malformed = |tail: String| {
        Failure::new(ExitKind::InvalidInput, format!("malformed comparison: {line}{tail}"))
            .with_hint("a condition looks like mod(\"key\") > \"0\"; operators are =, !=, < and >")
    };

    let (target, rest) = line.split_once('(').ok_or_else(|| malformed(String::new()))?;
    let ComparisonParts { key, op, value } = scan(rest);
    let Some(value) = value else {
        let tail = format!("; got {target}({}) {op} \"\"", quote(&key));
        return Err(malformed(tail));
    };

    let number = || {
        let text = String::from_utf8_lossy(&value);
        parse_int(&text, 10).map_err(|error| {
            Failure::new(ExitKind::InvalidInput, format!("invalid txn compare request: {line}"))
                .with_hint(error)
        })
    };

    // The target and the number are checked before the operator, as in etcdctl.
    let operand = match target {
        "ver" | "version" => TargetUnion::Version(number()?),
        "c" | "create" => TargetUnion::CreateRevision(number()?),
        "m" | "mod" => TargetUnion::ModRevision(number()?),
        "val" | "value" => TargetUnion::Value(value.into()),
        "lease" => {
            let text = String::from_utf8_lossy(&value);
            let lease = parse_int(&text, 16).map_err(|error| {
                Failure::new(
                    ExitKind::InvalidInput,
                    format!("bad lease ID ({error}), expecting ID in Hex"),
                )
            })?;
            TargetUnion::Lease(lease)
        }
        _ => return Err(malformed(format!(" (unknown target {target})"))),
    };

    let result = operator(op)
        .ok_or_else(|| malformed(format!(" (unknown operator {})", quote(op.as_bytes()))))?;
    Ok(compare(key.into(), result, operand))
}

/// The parts of `"key") op "value"` that could be parsed.
struct ComparisonParts<'a> {
    key: Vec<u8>,
    op: &'a str,
    value: Option<Vec<u8>>,
}

/// Parses the text up to the first error.
fn scan(text: &str) -> ComparisonParts<'_> {
    let mut scanned = ComparisonParts { key: Vec::new(), op: "", value: None };
    let Some((key, rest)) = unquote(text.trim_start()) else { return scanned };
    scanned.key = key;
    let Some(rest) = rest.strip_prefix(')') else { return scanned };
    // A space must precede the operator, so `"key")= "value"` is rejected.
    let Some(rest) = rest.strip_prefix(char::is_whitespace) else { return scanned };
    let rest = rest.trim_start();
    let end = rest.find(char::is_whitespace).unwrap_or(rest.len());
    scanned.op = &rest[..end];
    scanned.value = unquote(rest[end..].trim_start()).map(|(value, _)| value);
    scanned
}

fn operator(text: &str) -> Option<CompareResult> {
    match text {
        "=" => Some(CompareResult::Equal),
        "!=" => Some(CompareResult::NotEqual),
        ">" => Some(CompareResult::Greater),
        "<" => Some(CompareResult::Less),
        _ => None,
    }
}

/// Splits a line into words. A word is unquoted, in single quotes, or in double quotes with
/// escapes.
///
/// An opening quote that is never closed is skipped. A quote in the middle of an unquoted word is
/// an ordinary character.
///
/// # Errors
/// An escape between double quotes is unknown.
pub(super) fn split_words(line: &str) -> Result<Vec<OsString>, Failure> {
    let mut words = Vec::new();
    let mut rest = line;
    while let Some(first) = rest.chars().next() {
        let length = match first {
            '"' => double_quoted(rest),
            '\'' => rest[1..].find('\'').map(|end| end + 2),
            _ if first.is_ascii_whitespace() => None,
            _ => Some(
                rest.find(|character: char| character.is_ascii_whitespace()).unwrap_or(rest.len()),
            ),
        };

        let Some(length) = length else {
            rest = &rest[first.len_utf8()..];
            continue;
        };

        let word = &rest[..length];
        words.push(OsString::from_vec(match first {
            '"' => unescape(word)?,
            '\'' => word.as_bytes()[1..length - 1].to_vec(),
            _ => word.as_bytes().to_vec(),
        }));
        rest = &rest[length..];
    }
    Ok(words)
}

/// The length of the quoted word at the start of `text`, including the quotes.
fn double_quoted(text: &str) -> Option<usize> {
    let mut escaped = false;
    for (at, character) in text.char_indices().skip(1) {
        match character {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '"' => return Some(at + 1),
            _ => {}
        }
    }
    None
}

fn unescape(word: &str) -> Result<Vec<u8>, Failure> {
    unquote(word).map(|(bytes, _)| bytes).ok_or_else(|| {
        Failure::new(ExitKind::InvalidInput, "invalid syntax").with_hint(format_args!(
            "{word} has an unknown escape: valid ones include \\n \\t \\\" \\\\ \\xFF \\u00FF"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn script(text: &str) -> Result<(), Failure> {
        read_script(&mut text.as_bytes(), |_| Ok(())).map(|_| ())
    }

    #[test]
    fn a_script_has_three_parts() {
        assert_eq!(script("\n\n\n"), Ok(()));
        assert_eq!(script("mod(\"a\") > \"0\"\n\nput a b\nget a --prefix\n\nd a\n\n"), Ok(()));
        for text in ["", "\n", "\n\n", "\n\nget a", "\n\nget a\n"] {
            assert_eq!(script(text).unwrap_err().message(), "EOF", "{text:?}");
        }
    }

    #[test]
    fn headings_come_before_their_parts() {
        let mut headings = Vec::new();
        read_script(&mut "\n\n\n".as_bytes(), |heading| {
            headings.push(heading.to_owned());
            Ok(())
        })
        .expect("parse empty script");
        assert_eq!(
            headings,
            ["compares:", "success requests (get, put, del):", "failure requests (get, put, del):"]
        );
    }

    #[test]
    fn malformed_requests_are_named() {
        for (line, message, exit) in [
            ("get", "invalid txn compare request: get", ExitKind::InvalidInput),
            ("foo a", "invalid txn request: foo a", ExitKind::InvalidInput),
            ("put --x a b", "invalid txn request: put --x a b", ExitKind::InvalidInput),
            (
                "put a",
                "put command needs 1 argument and input from stdin or 2 arguments",
                ExitKind::BadArguments,
            ),
            ("get a --order up", "bad sort order up", ExitKind::BadFeature),
        ] {
            let failure = operation(line).expect_err("malformed line is rejected");
            assert_eq!((failure.message(), failure.exit), (message, exit));
        }
    }

    #[test]
    fn operations_may_be_abbreviated() {
        for line in ["p a b", "g a", "de a", "put -- -a -b"] {
            assert!(operation(line).is_ok(), "{line}");
        }
        assert!(operation("\"\" a b").is_err(), "the empty word abbreviates nothing");
    }

    fn message(line: &str) -> String {
        parse_compare(line).expect_err("malformed line is rejected").message().to_owned()
    }

    #[test]
    fn each_target_and_operator_is_known() {
        for target in ["ver", "version", "c", "create", "m", "mod", "val", "value", "lease"] {
            for op in ["=", "!=", "<", ">"] {
                let line = format!("{target}(\"key\") {op} \"12\"");
                assert!(parse_compare(&line).is_ok(), "{line}");
            }
        }
        let read = parse_compare("mod(\"k\\x00\")  > `7` and more")
            .expect("the text after the condition is ignored");
        assert_eq!(
            read,
            compare("k\0".into(), CompareResult::Greater, TargetUnion::ModRevision(7))
        );
    }

    #[test]
    fn condition_errors_show_the_parsed_part() {
        assert_eq!(
            message("mod(\"a\")= \"0\""),
            "malformed comparison: mod(\"a\")= \"0\"; got mod(\"a\")  \"\""
        );
        assert_eq!(message("mod"), "malformed comparison: mod");
        assert_eq!(
            message("mod(a) > \"0\""),
            "malformed comparison: mod(a) > \"0\"; got mod(\"\")  \"\""
        );
        assert_eq!(
            message("mod(\"a\") > 0"),
            "malformed comparison: mod(\"a\") > 0; got mod(\"a\") > \"\""
        );
        assert_eq!(
            message("rev(\"a\") > \"0\""),
            "malformed comparison: rev(\"a\") > \"0\" (unknown target rev)"
        );
        assert_eq!(
            message("mod(\"a\") > \"x\""),
            "invalid txn compare request: mod(\"a\") > \"x\""
        );
        assert_eq!(
            message("mod(\"a\") ~ \"0\""),
            "malformed comparison: mod(\"a\") ~ \"0\" (unknown operator \"~\")"
        );
    }

    fn words(line: &str) -> Vec<Vec<u8>> {
        let words = split_words(line).expect("split line");
        words.into_iter().map(OsString::into_vec).collect()
    }

    #[test]
    fn words_are_bare_or_quoted() {
        assert_eq!(words("put a b"), [&b"put"[..], b"a", b"b"]);
        assert_eq!(words(r#"put "a b" 'c "d'"#), [&b"put"[..], b"a b", b"c \"d"]);
        assert_eq!(words(r#"put "\x00\"\xff" ''"#), [&b"put"[..], b"\x00\"\xff", b""]);
        assert_eq!(
            words(r#"put k --prev-kv="x" a"b"#),
            [&b"put"[..], b"k", b"--prev-kv=\"x\"", b"a\"b"]
        );
    }

    #[test]
    fn an_unclosed_quote_is_ignored() {
        assert_eq!(words(r#"put "open a"#), [&b"put"[..], b"open", b"a"]);
        assert_eq!(words("put 'open"), [&b"put"[..], b"open"]);
    }

    #[test]
    fn unknown_escapes_are_rejected() {
        assert_eq!(split_words(r#"put "\q""#).unwrap_err().exit, ExitKind::InvalidInput);
    }
}
