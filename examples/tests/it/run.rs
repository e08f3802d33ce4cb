//! Runs each example and checks its output.

use std::path::Path;
use std::process::Command;

#[test]
fn the_state_machine_tutorial_works() {
    let page = include_str!("../../../docs/tutorials/state-machine.md");
    follow(page, include_str!("../../counter.rs"), env!("CARGO_BIN_EXE_counter"));
}

#[test]
fn the_embedding_tutorial_works() {
    let page = include_str!("../../../docs/tutorials/embedding.md");
    follow(page, include_str!("../../embed.rs"), env!("CARGO_BIN_EXE_embed"));
    // `make test-docs` runs this one, because it needs etcd's port.
    assert_shows(page, include_str!("../../serve.rs"));
}

/// `make test-docs` runs the program, because it needs etcd's port.
#[test]
fn the_client_tutorial_shows_its_program() {
    assert_shows(
        include_str!("../../../docs/tutorials/client.md"),
        include_str!("../../remote.rs"),
    );
}

#[test]
fn the_upgrade_tutorial_quotes_the_job_queue() {
    let page = include_str!("../../../docs/tutorials/upgrade.md");
    let sources = [
        include_str!("../../job_queue/queue.rs"),
        include_str!("../../job_queue/replication.rs"),
        include_str!("upgrade/version_3.rs"),
        include_str!("upgrade/mod.rs"),
    ];

    let excerpts = blocks(page, "rust,ignore");
    assert!(!excerpts.is_empty());
    for excerpt in excerpts {
        assert!(
            sources.iter().any(|source| source.contains(excerpt)),
            "not in the code:\n{excerpt}"
        );
    }
}

#[test]
fn the_recovery_tutorial_quotes_its_test() {
    let excerpts = blocks(include_str!("../../../docs/tutorials/recovery.md"), "rust,ignore");
    let test = include_str!("../../../crates/raft/tests/it/recovery.rs");
    assert!(!excerpts.is_empty() && excerpts.iter().all(|excerpt| test.contains(excerpt)));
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
    let lines = run(env!("CARGO_BIN_EXE_custom_storage"));
    assert!(lines.contains(&"run 1 begins with 0 visits".to_owned()), "{lines:?}");
    assert!(lines.contains(&"run 2 begins with 3 visits".to_owned()), "{lines:?}");
    assert_eq!(lines.last().map(String::as_str), Some("run 2 ended: stopped"));
}

/// Checks that a tutorial shows this program, and what it prints in two runs.
fn follow(page: &str, source: &str, program: &str) {
    assert_shows(page, source);
    let directory = tempfile::tempdir().expect("create temp dir");
    let printed = [(); 2].map(|()| run_in(directory.path(), program).join("\n") + "\n");
    assert_eq!(blocks(page, "text"), printed);
}

fn assert_shows(page: &str, source: &str) {
    let (_header, code) = source.split_once("\n\n").expect("the file begins with a comment");
    assert!(blocks(page, "rust,no_run").contains(&code), "the page does not show:\n{code}");
}

fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    page.split("```").filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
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
