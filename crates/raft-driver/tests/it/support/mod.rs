//! Shared by the driver tests: entries, disks that survive restarts, and running the workers.

pub(crate) mod disks;

use balsa_raft_core::{Entry, EntryKind, Index, Term, Time};
use balsa_raft_driver::{Driver, Worker};
use balsa_testkit::journal::{self, Journal};

/// An entry with a command.
pub(crate) fn entry(term: u64, index: u64, text: &str) -> Entry {
    let term = Term(term);
    let index = Index(index);
    let kind = EntryKind::COMMAND;
    Entry { term, index, kind, format: 1, payload: journal::command(text), request: None }
}

/// Runs a worker that has work. Returns whether there was one.
pub(crate) fn run_worker(driver: &mut Driver<Journal>) -> bool {
    let ready = Worker::ALL.into_iter().find(|worker| driver.has_work(*worker, Time(0)));
    let Some(worker) = ready else { return false };
    driver.run(worker, Time(0)).expect("run worker");
    true
}

/// Runs the workers until none has work.
pub(crate) fn run_until_idle(driver: &mut Driver<Journal>) {
    while run_worker(driver) {}
}
