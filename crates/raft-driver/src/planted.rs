//! Bugs that are planted on purpose: the tests of whole clusters must find them. They exist only
//! with the feature `planted-bugs`. Without it, `has_planted_bug!` is the constant `false`.

/// Whether a bug is planted in this worker.
#[cfg(feature = "planted-bugs")]
macro_rules! has_planted_bug {
    ($worker:expr, $bug:ident) => {
        $worker.planted == Some($crate::Bug::$bug)
    };
}

/// Whether a bug is planted: never.
#[cfg(not(feature = "planted-bugs"))]
macro_rules! has_planted_bug {
    ($worker:expr, $bug:ident) => {
        false
    };
}

pub(crate) use has_planted_bug;

/// A bug in the writes to the disks. Each copies a failure of a real system, or of a design for
/// one; see `docs/known-failures.md`.
#[cfg(feature = "planted-bugs")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Bug {
    /// Hard states (term and vote) are written after the entries that came with them. A crash in
    /// between leaves entries of a term that the node does not know (openraft, `io_ordering.md`).
    LogBeforeHardState,
    /// A hard state is written without its vote. After a restart, the node may vote again in the same
    /// term.
    KeepsVoteInMemory,
    /// The log is reset to begin after a received snapshot, before that snapshot has become the
    /// node's newest one.
    ResetsLogFirst,
}

#[cfg(feature = "planted-bugs")]
impl Bug {
    /// All of them, in the order of the table in `docs/known-failures.md`.
    pub const ALL: &[Bug] = &[Bug::LogBeforeHardState, Bug::KeepsVoteInMemory, Bug::ResetsLogFirst];

    /// Its name on a command line.
    pub fn name(self) -> &'static str {
        match self {
            Bug::LogBeforeHardState => "log-before-hard-state",
            Bug::KeepsVoteInMemory => "keeps-vote-in-memory",
            Bug::ResetsLogFirst => "resets-log-first",
        }
    }

    /// Its row in the table in `docs/known-failures.md`.
    pub fn row(self) -> u8 {
        match self {
            Bug::LogBeforeHardState => 20,
            Bug::KeepsVoteInMemory => 31,
            Bug::ResetsLogFirst => 42,
        }
    }
}
