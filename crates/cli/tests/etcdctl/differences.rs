//! The allowed differences between `kvctl` and `etcdctl`, and between two runs of one of them.
//! Anything else must be equal.

use std::process::Output;

use balsa_testkit::etcd::script::Invocation;

/// The output and the exit code of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub stdout: String,
    pub stderr: String,
    pub code: Option<i32>,
}

impl From<Output> for Outcome {
    fn from(output: Output) -> Outcome {
        let text = |bytes: &[u8]| match std::str::from_utf8(bytes) {
            Ok(text) => text.to_owned(),
            Err(_) => bytes.escape_ascii().to_string(),
        };
        Outcome {
            stdout: text(&output.stdout),
            stderr: text(&output.stderr),
            code: output.status.code(),
        }
    }
}

/// Lines of standard error that only one of the clients has.
const NO_COUNTERPART: &[(&str, &str)] = &[
    ("{\"level\":\"warn\"", "etcdctl's client library logs its retries and its environment"),
    ("kvctl: ", "kvctl's hints on what to do about an error"),
    ("\tdowngrade", "etcdctl suggests a command that kvctl does not have"),
];

/// Values that differ between two runs: `(text before the value, characters that end it, reason)`.
const VARYING_VALUES: &[(&str, &[char], &str)] = &[
    ("took = ", &['\n'], "how long a call took"),
    ("\"took\":\"", &['"'], "how long a call took"),
    ("\"Took\" : ", &['\n'], "how long a call took"),
    ("]. took ", &['\n', ' '], "how long a call took"),
    ("remaining(", &['s'], "the remaining time of a lease"),
    ("\"ttl\":", &[','], "as above"),
    ("\"TTL\" : ", &['\n'], "as above"),
    ("\"dbSize\":", &[',', '}'], "a file grows when it is written to, in the background"),
    ("\"dbSizeInUse\":", &[',', '}'], "as above"),
    ("\"DBSize\" : ", &['\n'], "as above"),
    ("\"DBSizeInUse\" : ", &['\n'], "as above"),
    (
        "\"raftIndex\":",
        &[',', '}'],
        "a node also writes entries without a request, in the background",
    ),
    ("\"raftAppliedIndex\":", &[',', '}'], "as above"),
    ("\"RaftIndex\" : ", &['\n'], "as above"),
    ("\"RaftAppliedIndex\" : ", &['\n'], "as above"),
    ("\"storageVersion\":\"", &['"'], "etcd raises it some seconds after its first start"),
    ("\"StorageVersion\" : ", &['\n'], "as above"),
];

/// Columns that differ between two runs, in the output formats `simple` and `table`:
/// `(subcommand of endpoint, column numbers from 0, reason)`.
const VARYING_CELLS: &[(&str, &[usize], &str)] = &[
    ("health", &[2], "how long a call took"),
    ("status", &[3, 4, 5, 6, 11, 12], "storage version, sizes and indices, as in VARYING_VALUES"),
];

/// An invocation on which the clients differ on purpose.
struct KnownDifference {
    /// Whether this difference is expected, judged by the result of `etcdctl`.
    applies: fn(&Invocation, &Outcome) -> bool,
    /// Whether the result of `kvctl` (the second one) is as expected.
    is_expected: fn(&Outcome, &Outcome) -> bool,
    /// Its name in `docs/differences.md`, which gives the reason.
    name: &'static str,
}

const KNOWN_DIFFERENCES: &[KnownDifference] = &[
    KnownDifference {
        applies: |_, etcdctl| etcdctl.stderr.contains("panic: Unknown result op"),
        is_expected: |_, kvctl| {
            kvctl.code == Some(3) && kvctl.stderr.starts_with("Error: malformed comparison: ")
        },
        name: "unknown operator",
    },
    KnownDifference {
        applies: |_, etcdctl| etcdctl.stderr.contains("panic: bad value"),
        is_expected: |_, kvctl| kvctl.code == Some(0) || kvctl.code == Some(3),
        name: "lease comparison",
    },
    KnownDifference {
        applies: |_, etcdctl| etcdctl.stderr.contains("{\"level\":\"fatal\""),
        is_expected: |_, kvctl| kvctl.code == Some(0) && kvctl.stderr.is_empty(),
        name: "flag and variable",
    },
    KnownDifference {
        applies: |_, etcdctl| etcdctl.stdout.starts_with("etcdctl version:"),
        is_expected: |_, kvctl| {
            kvctl.code == Some(0)
                && kvctl.stdout.starts_with("kvctl version: ")
                && kvctl.stdout.contains("\nAPI version: 3.")
                && kvctl.stderr.is_empty()
        },
        name: "version",
    },
    KnownDifference {
        applies: |_, etcdctl| etcdctl.code == Some(0) && etcdctl.stdout.contains("\nUsage:\n"),
        is_expected: |_, kvctl| {
            kvctl.code == Some(0)
                && kvctl.stdout.contains("Usage: kvctl")
                && comparable_stderr(&kvctl.stderr).is_empty()
        },
        name: "help",
    },
    KnownDifference {
        applies: |invocation, _| {
            invocation.text.starts_with("lease ") && invocation.text.ends_with("-w protobuf")
        },
        is_expected: |etcdctl, kvctl| {
            (etcdctl.code == Some(4) || etcdctl.stdout.len() < kvctl.stdout.len())
                && kvctl.code == Some(0)
                && !kvctl.stdout.is_empty()
        },
        name: "lease as protobuf",
    },
    KnownDifference {
        applies: |_, etcdctl| etcdctl.stderr == "Error: unknown consistency flag \"l\"\n",
        is_expected: |_, kvctl| {
            kvctl.code == Some(4) && kvctl.stderr.starts_with("Error: unknown consistency flag ")
        },
        name: "invalid consistency",
    },
    KnownDifference {
        applies: |invocation, etcdctl| {
            ["member ", "move-leader "].iter().any(|command| invocation.text.starts_with(command))
                && etcdctl.stderr.contains("strconv.ParseUint")
        },
        is_expected: |etcdctl, kvctl| {
            kvctl.code == etcdctl.code
                && kvctl.stderr.starts_with("Error: no member has the name or ID ")
        },
        name: "unknown member",
    },
];

/// The lease that an invocation has granted, in hexadecimal.
pub(crate) fn granted_lease(invocation: &Invocation, outcome: &Outcome) -> Option<String> {
    if !invocation.text.starts_with("lease grant") {
        return None;
    }
    let is_hex = outcome.stdout.starts_with("lease ") || invocation.text.ends_with("--hex");
    let before = ["lease ", "\"ID\":", "\"ID\" : "];
    let (_, id) = before.iter().find_map(|before| outcome.stdout.split_once(before))?;
    let id = id.split([' ', ',', '\n']).next()?;
    let id = i64::from_str_radix(id, if is_hex { 16 } else { 10 }).ok()?;
    Some(format!("{id:016x}"))
}

/// Masks the random lease ID in all its representations.
pub(crate) fn without_lease(lease: &str, outcome: Outcome) -> Outcome {
    let Ok(number @ 1..) = i64::from_str_radix(lease, 16) else { return outcome };
    let stdout = outcome.stdout.replace(lease, "LEASE").replace(&number.to_string(), "LEASE");
    Outcome { stdout, ..outcome }
}

/// Compares the results of the clients.
///
/// # Errors
/// A description of the difference.
pub(crate) fn check(
    invocation: &Invocation,
    etcdctl: &Outcome,
    kvctl: &Outcome,
) -> Result<(), String> {
    if let Some(difference) =
        KNOWN_DIFFERENCES.iter().find(|difference| (difference.applies)(invocation, etcdctl))
    {
        return if (difference.is_expected)(etcdctl, kvctl) {
            Ok(())
        } else {
            Err(format!("   kvctl differs, but not as expected ({}): {kvctl:?}", difference.name))
        };
    }
    let [etcdctl, kvctl] = [etcdctl, kvctl].map(|outcome| comparable(invocation, outcome));
    if etcdctl == kvctl {
        return Ok(());
    }
    Err(format!("   etcdctl: {etcdctl:?}\n   kvctl:   {kvctl:?}"))
}

/// The part of a result that is compared.
fn comparable(invocation: &Invocation, outcome: &Outcome) -> Outcome {
    Outcome {
        stdout: mask_varying(invocation, &outcome.stdout),
        stderr: mask_varying(invocation, &comparable_stderr(&outcome.stderr)),
        code: outcome.code,
    }
}

/// Normalizes stderr: drops lines that only one client prints, the client's name, and the text
/// after `Usage:`, which differs between the clients.
fn comparable_stderr(stderr: &str) -> String {
    let mut kept = String::new();
    let mut is_usage = false;
    for line in stderr.lines() {
        is_usage = if is_usage { !line.starts_with("Error: ") } else { line.starts_with("Usage:") };
        if is_usage || NO_COUNTERPART.iter().any(|(beginning, _)| line.starts_with(beginning)) {
            continue;
        }
        kept.push_str(&line.replace("etcdctl", "kvctl"));
        kept.push('\n');
    }
    kept
}

/// Replaces the values that differ between two runs with `_`.
fn mask_varying(invocation: &Invocation, text: &str) -> String {
    let mut text = text.to_owned();
    for (before, end_characters, _) in VARYING_VALUES {
        text = mask_after(&text, before, end_characters);
    }
    // Subcommands may be abbreviated.
    let is_called = |command: &str| {
        invocation
            .words
            .windows(2)
            .any(|pair| pair[0] == "endpoint" && command.starts_with(&pair[1]))
    };
    match VARYING_CELLS.iter().find(|(command, ..)| is_called(command)) {
        Some((_, cells, _)) => mask_cells(&text, cells),
        None => text,
    }
}

/// Replaces the text after each occurrence of `before` with `_`, up to one of the end characters.
fn mask_after(text: &str, before: &str, end_characters: &[char]) -> String {
    let mut parts = text.split(before);
    let mut masked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(end_characters).unwrap_or(part.len());
        masked.push_str(before);
        masked.push('_');
        masked.push_str(&part[end..]);
    }
    masked
}

/// Replaces the given columns with `_`, in a table or in lines with commas. Removes the padding,
/// since it depends on the replaced text.
fn mask_cells(text: &str, cells: &[usize]) -> String {
    let separator = if text.starts_with('┌') { '│' } else { ',' };
    let mut is_header = separator == '│';
    let mut masked = String::new();
    for line in text.lines() {
        if line.starts_with(['┌', '├', '└']) {
            masked.extend(line.chars().filter(|letter| *letter != '─'));
        } else if line.starts_with(['[', '{', '"']) || !line.contains(separator) {
            masked.push_str(line);
        } else {
            let row = line.split(separator).enumerate().map(|(number, cell)| {
                // A table's lines begin with the border, before the first cell.
                let is_masked =
                    cells.iter().any(|cell| number == cell + usize::from(separator == '│'));
                if is_masked && !is_header && !cell.trim().is_empty() { "_" } else { cell.trim() }
            });
            masked.push_str(&row.collect::<Vec<_>>().join("|"));
            is_header = false;
        }
        masked.push('\n');
    }
    masked
}

#[cfg(test)]
mod tests {
    use super::*;

    fn invocation(text: &str) -> Invocation {
        balsa_testkit::etcd::script::read(text).remove(0)
    }

    fn outcome(stdout: &str, stderr: &str, code: i32) -> Outcome {
        Outcome { stdout: stdout.to_owned(), stderr: stderr.to_owned(), code: Some(code) }
    }

    #[test]
    fn each_allowed_difference_has_a_reason() {
        let names = KNOWN_DIFFERENCES.iter().map(|difference| difference.name.to_owned());
        let names: std::collections::BTreeSet<String> = names.collect();
        assert_eq!(names, balsa_testkit::etcd::listed_differences("kvctl"));
        assert!(VARYING_VALUES.iter().all(|(.., why)| !why.is_empty()));
        assert!(VARYING_CELLS.iter().all(|(.., why)| !why.is_empty()));
        assert!(NO_COUNTERPART.iter().all(|(_, why)| !why.is_empty()));
    }

    #[test]
    fn a_difference_in_stdout_stderr_or_the_exit_code_is_found() {
        let get = invocation("get key");
        let etcdctl = outcome("key\nvalue\n", "", 0);
        assert_eq!(check(&get, &etcdctl, &etcdctl), Ok(()));
        assert!(check(&get, &etcdctl, &outcome("key\nvalue", "", 0)).is_err());
        assert!(check(&get, &etcdctl, &outcome("key\nvalue\n", "Error: x\n", 0)).is_err());
        assert!(check(&get, &etcdctl, &outcome("key\nvalue\n", "", 1)).is_err());
    }

    #[test]
    fn hints_logs_and_usage_are_not_compared() {
        let etcdctl = "{\"level\":\"warn\"}\nError: for \"etcdctl\"\nUsage:\n  etcdctl get\n\n";
        let kvctl = "Error: for \"kvctl\"\nkvctl: look there\nUsage: kvctl get\n";
        assert_eq!(comparable_stderr(etcdctl), comparable_stderr(kvctl));
        assert_eq!(comparable_stderr("Usage:\n x\n\nError: y\n"), "Error: y\n");
    }

    #[test]
    fn kvctl_must_differ_as_expected() {
        let version = invocation("version");
        let etcdctl = outcome("etcdctl version: 3.7.1\nAPI version: 3.7\n", "", 0);
        let kvctl = outcome("kvctl version: 0.1.0\nAPI version: 3.7\n", "", 0);
        assert_eq!(check(&version, &etcdctl, &kvctl), Ok(()));
        assert!(check(&version, &etcdctl, &etcdctl).is_err());
    }

    #[test]
    fn varying_cells_are_masked_in_lines_and_tables() {
        assert_eq!(mask_cells("a:1, id, 7 kB\n", &[2]), "a:1|id|_\n");
        let table = "┌───┬──┐\n│ E │ T │\n├───┼──┤\n│ a │ 7 │\n└───┴──┘\n";
        assert_eq!(mask_cells(table, &[1]), "┌┬┐\n|E|T|\n├┼┤\n|a|_|\n└┴┘\n");
    }
}
