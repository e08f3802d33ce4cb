//! Runs each example and checks its output.

use std::path::Path;
use std::process::Command;

#[test]
fn a_counter_keeps_its_value_over_a_restart() {
    let directory = tempfile::tempdir().expect("create temp dir");
    for expected in [[5, 5, 6], [11, 11, 12]] {
        let lines = run_in(directory.path(), env!("CARGO_BIN_EXE_counter"));
        let [written, read, without] = expected;
        let written = format!("written on a: {written}");
        assert_eq!(
            lines,
            [written, format!("read on b: {read}"), format!("written without a: {without}")]
        );
    }
}

#[test]
fn the_example_embed_works() {
    let lines = run(env!("CARGO_BIN_EXE_embed"));
    let expected = [
        "revision 2: green",
        "colour/leaf = green",
        "colour/sky = blue",
        "the node ended: stopped",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn three_nodes_run_in_one_process() {
    let lines = run(env!("CARGO_BIN_EXE_three_nodes"));
    let count = |text: &str| lines.iter().filter(|line| line.contains(text)).count();
    assert_eq!(count("written on"), 2, "before and after the leader is stopped: {lines:?}");
    assert_eq!(count("was the leader, and ended: stopped"), 1, "{lines:?}");
    assert_eq!(count("ended: stopped"), 3, "{lines:?}");
}

#[test]
fn the_custom_parts_keep_their_data_over_a_restart() {
    let lines = run(env!("CARGO_BIN_EXE_own_parts"));
    assert!(lines.contains(&"run 1 begins with 0 visits".to_owned()), "{lines:?}");
    assert!(lines.contains(&"run 2 begins with 3 visits".to_owned()), "{lines:?}");
    assert_eq!(lines.last().map(String::as_str), Some("run 2 ended: stopped"));
}

fn run(program: &str) -> Vec<String> {
    run_in(Path::new("."), program)
}

fn run_in(directory: &Path, program: &str) -> Vec<String> {
    let output = Command::new(program).current_dir(directory).output().expect("run example");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program}: {}\n{errors}", output.status);
    String::from_utf8(output.stdout).expect("stdout is UTF-8").lines().map(str::to_owned).collect()
}
