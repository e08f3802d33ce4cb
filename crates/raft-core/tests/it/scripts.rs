//! Golden scripts: each file under `tests/scripts` is one scenario of a cluster, with a comment
//! above every step. The output of the nodes is compared with the text in the file. The safety
//! properties are checked after every event.
//!
//! The commands are described in `tests/it/commands/mod.rs`. After a protocol change,
//! `UPDATE_GOLDENFILES=1 cargo test -p balsa-raft-core --test it scripts` rewrites the expected
//! output. Review the diff before committing it.
//!
//! Tests of the same cluster with random events are in `tests/it/fuzz`.

use std::path::Path;

use test_each_file::test_each_path;

use crate::commands;

test_each_path! { in "./crates/raft-core/tests/scripts" => run }

fn run(script: &Path) {
    goldenscript::run(&mut commands::Runner::default(), script).expect("run golden script");
}
