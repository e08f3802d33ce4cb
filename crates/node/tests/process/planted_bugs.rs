//! Test that the released program contains no planted bugs, which are built in only to check that
//! the tests find them. It searches for their names.
//! `crates/sim/tests/it/mutations.rs` shows that a program with planted bugs contains these names.

use testkit::repository;

#[test]
fn the_released_program_contains_no_planted_bug() {
    let program = std::fs::read(env!("CARGO_BIN_EXE_balsa")).expect("the program can be read");
    let names: Vec<String> = repository::planted_bugs().into_values().flatten().collect();
    assert!(names.len() > 30, "only {} bugs can be planted", names.len());
    let planted: Vec<&String> = names.iter().filter(|name| contains_text(&program, name)).collect();
    assert!(planted.is_empty(), "balsa holds {planted:?}");
    assert!(contains_text(&program, "data-dir"), "a text of the program is found");
}

fn contains_text(program: &[u8], name: &str) -> bool {
    let name = name.as_bytes();
    let mut starts = program.iter().enumerate().filter(|(_, byte)| **byte == name[0]);
    starts.any(|(start, _)| program[start..].starts_with(name))
}
