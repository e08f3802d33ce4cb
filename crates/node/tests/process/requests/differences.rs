//! The allowed differences between Balsa's and etcd's responses, each with its reason. A stale
//! entry fails the test.

use super::call::Outcome;

/// What may differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    /// The message. The code must be equal.
    Message,
    /// The whole response.
    Response,
}

// The reasons for the differences.
const PER_CHUNK: &str = "etcd sorts each chunk of a stream separately, and leaves out keys of a \
                        longer stream";
const EMPTY: &str = "etcd never responds to an empty request";
const STRICT: &str = "bytes after a message are an error in Balsa; etcd ignores them";
const KIND: &str = "a field of the wrong type is an error in Balsa; Go treats it as unknown";
const GZIP: &str = "Balsa does not accept compressed messages, and says so";

/// The test cases whose responses differ.
const DIFFERENCES: &[(&str, Scope, &str)] = &[
    ("range stream: limit 1 in order 0 by 1", Scope::Response, PER_CHUNK),
    ("message: a field of another kind", Scope::Response, KIND),
    ("message: none", Scope::Response, EMPTY),
    ("message: a head cut off", Scope::Message, "Go has another message if the head is incomplete"),
    ("message: with bytes behind it", Scope::Response, STRICT),
    ("message: longer than it says", Scope::Response, STRICT),
    ("header: a known encoding that is not used", Scope::Response, GZIP),
    ("header: a known encoding of garbage", Scope::Response, GZIP),
];

/// Compares the responses to a test case.
pub fn compare(row: &str, etcd: &Outcome, balsa: &Outcome) -> Result<(), String> {
    let known = DIFFERENCES.iter().find(|(name, ..)| *name == row);
    let code = |outcome: &Outcome| outcome.status.as_ref().map(|(code, _)| *code);
    match known {
        None if etcd == balsa => Ok(()),
        None => Err("they differ".to_owned()),
        Some(_) if etcd == balsa => Err("they are equal; remove it from the list".to_owned()),
        Some((_, Scope::Message, why)) if code(etcd) != code(balsa) => {
            Err(format!("more than the message differs ({why})"))
        }
        Some(_) => Ok(()),
    }
}
