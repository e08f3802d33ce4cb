//! Compares Balsa's and etcd's responses. They must differ exactly where `docs/differences.md` says
//! so.

use std::collections::BTreeSet;

use balsa_testkit::etcd::{Release, listed_differences};
use tonic::Code;

use super::call::{Outcome, Row};

/// The prefix of the test cases that call `RangeStream`, which etcd 3.6 does not have.
const RANGE_STREAM: &str = "range stream: ";

/// The expected differences between Balsa and one release of etcd.
pub(super) struct Differences {
    release: Release,
    /// The test cases whose responses differ.
    responses: BTreeSet<String>,
    /// The test cases whose error messages differ. The codes must be equal.
    messages: BTreeSet<String>,
}

impl Differences {
    /// Reads the differences that are listed for all releases, and those for this one. Panics if one
    /// is not among the test cases.
    pub(super) fn new(release: Release, rows: &[Row]) -> Differences {
        let listed = |prefix: &str| {
            &listed_differences(prefix) | &listed_differences(&format!("{prefix} {release}"))
        };
        let responses = listed("request");
        let messages = listed("request error");
        for name in responses.union(&messages) {
            let exists = rows.iter().any(|row| row.name == *name);
            assert!(exists, "docs/differences.md lists an unknown test case: {name}");
        }
        Differences { release, responses, messages }
    }

    /// Compares the responses to a test case.
    pub(super) fn compare(
        &self,
        row: &str,
        etcd: &Outcome,
        balsa: &Outcome,
    ) -> Result<(), &'static str> {
        let code = |outcome: &Outcome| outcome.status.as_ref().map(|(code, _)| *code);
        if self.release == Release::V3_6 && row.starts_with(RANGE_STREAM) {
            let is_missing = code(etcd) == Some(Code::Unimplemented);
            return if is_missing { Ok(()) } else { Err("etcd 3.6 has the method; compare it") };
        }

        let is_listed = self.responses.contains(row) || self.messages.contains(row);
        match (is_listed, etcd == balsa) {
            (false, false) => Err("they differ, but docs/differences.md does not list this"),
            (true, true) => Err("they are equal; remove this from docs/differences.md"),
            _ if self.messages.contains(row) && code(etcd) != code(balsa) => {
                Err("more than the message differs")
            }
            _ => Ok(()),
        }
    }
}
