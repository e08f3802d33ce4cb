//! Tests that the release binary contains no planted bugs, by searching it for their names. The
//! bugs exist only to check that the tests catch them. `crates/sim/tests/it/mutations.rs` shows
//! that a binary with planted bugs does contain the names.

use testkit::repository;

#[test]
fn the_release_binary_contains_no_planted_bug() {
    let program = std::fs::read(env!("CARGO_BIN_EXE_balsa")).expect("read the binary");
    let names: Vec<String> = repository::planted_bugs().into_values().flatten().collect();
    assert!(names.len() > 30, "only {} bugs can be planted", names.len());
    let planted: Vec<&String> = names.iter().filter(|name| contains_text(&program, name)).collect();
    assert!(planted.is_empty(), "balsa contains {planted:?}");
    assert!(contains_text(&program, "data-dir"), "the search missed a known string");
}

fn contains_text(program: &[u8], name: &str) -> bool {
    let name = name.as_bytes();
    let mut starts = program.iter().enumerate().filter(|(_, byte)| **byte == name[0]);
    starts.any(|(start, _)| program[start..].starts_with(name))
}
