//! Compares Balsa's and etcd's responses. They must differ exactly where `docs/differences.md` says
//! so.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use balsa_testkit::etcd::listed_differences;

use super::call::Outcome;

/// The test cases whose responses differ.
static RESPONSES: LazyLock<BTreeSet<String>> = LazyLock::new(|| listed_differences("request"));
/// The test cases whose error messages differ. The codes must be equal.
static MESSAGES: LazyLock<BTreeSet<String>> = LazyLock::new(|| listed_differences("request error"));

/// Compares the responses to a test case.
pub fn compare(row: &str, etcd: &Outcome, balsa: &Outcome) -> Result<(), &'static str> {
    let code = |outcome: &Outcome| outcome.status.as_ref().map(|(code, _)| *code);
    let is_listed = RESPONSES.contains(row) || MESSAGES.contains(row);
    match (is_listed, etcd == balsa) {
        (false, false) => Err("they differ, but docs/differences.md does not list this"),
        (true, true) => Err("they are equal; remove this from docs/differences.md"),
        _ if MESSAGES.contains(row) && code(etcd) != code(balsa) => {
            Err("more than the message differs")
        }
        _ => Ok(()),
    }
}
