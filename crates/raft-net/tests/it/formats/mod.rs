//! Tests with frames that the previous release has encoded.
//!
//! `previous.txt` has one frame per line: its bytes in hex, and what that version decoded. Each
//! release regenerates the file with `UPDATE_PREVIOUS_FORMAT=1` (docs/releasing.md).

use std::fmt::Write as _;

use balsa_raft_net::codec;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::TestRunner;

use crate::frames;

const FILE: &str = "tests/it/formats/previous.txt";

/// A field that the previous release lacks, with the value that its frames must yield.
const NEW_FIELD: &str = "is_stalled: false, ";

#[test]
fn frames_of_the_previous_version_are_read_and_written_the_same() {
    if std::env::var_os("UPDATE_PREVIOUS_FORMAT").is_some() {
        std::fs::write(FILE, random_frames()).expect("the file can be written");
    }
    let lines = std::fs::read_to_string(FILE).expect("the file exists");
    assert!(lines.lines().count() >= 100);
    for line in lines.lines() {
        let (hex, shown) = line.split_once(' ').expect("a line has two parts");
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("decode hex");
        let bytes: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();
        let frame = codec::decode(&bytes).unwrap_or_else(|error| panic!("{error}: {shown}"));
        let decoded = frame.to_string().replace(NEW_FIELD, "");
        assert_eq!(decoded.trim_end(), shown.replace(NEW_FIELD, ""));
        assert_eq!(codec::encode(&frame), bytes, "{shown}");
    }
}

/// Enough frames to have each kind several times.
fn random_frames() -> String {
    let mut runner = TestRunner::deterministic();
    let mut lines = String::new();
    for _ in 0..120 {
        let frame = frames::any_frame().new_tree(&mut runner).expect("generate a frame").current();
        let hex: String = codec::encode(&frame).iter().map(|byte| format!("{byte:02x}")).collect();
        writeln!(lines, "{hex} {}", frame.to_string().trim_end()).expect("a string has room");
    }
    lines
}
