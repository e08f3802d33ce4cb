//! What the state machine returns for a command.

use std::fmt;
use std::time::Duration;

use balsa_memory_budget::Meter;
use balsa_raft_core::Entry;

use crate::codec;
use crate::read::view::KvView;
use crate::types::error::{KvError, ReadError};
use crate::types::response::Response;

/// The reply to a command. Two replies are equal if their outcomes are.
#[derive(Clone)]
pub struct Reply {
    /// The outcome. If it is an error, the command changed nothing.
    pub outcome: Result<Response, KvError>,
    /// How long this replica took to apply the command; zero unless the state machine
    /// [has a clock](crate::KvStateMachine::set_clock).
    pub took: Duration,
    /// Whether the command has raised the store's revision. If not, the revision in its response is
    /// that of an earlier command.
    pub has_new_revision: bool,
    /// The view from which to read a [`Response::Deferred`]. `None` for any other outcome.
    pub view: Option<Box<KvView>>,
}

impl Reply {
    /// Creates a reply that has nothing but the outcome.
    pub fn new(outcome: Result<Response, KvError>) -> Reply {
        Reply { outcome, took: Duration::ZERO, has_new_revision: false, view: None }
    }

    /// Reads a deferred response in full, with no memory limit. `entry` is the log entry that
    /// produced this reply.
    ///
    /// A server should use [`KvView::read_deferred`] instead, which limits the memory.
    ///
    /// # Errors
    ///
    /// Those of [`KvView::read_deferred`].
    pub fn complete(&mut self, entry: &Entry) -> Result<(), ReadError> {
        if let (Ok(Response::Deferred(outline)), Some(view)) = (&self.outcome, &self.view) {
            let (_, operation) = codec::decode(entry)??;
            self.outcome = Ok(view.read_deferred(&operation, outline, &mut Meter::unlimited())?);
            self.view = None;
        }
        Ok(())
    }

    pub(crate) fn is_deferred(&self) -> bool {
        matches!(self.outcome, Ok(Response::Deferred(_)))
    }
}

impl PartialEq for Reply {
    fn eq(&self, other: &Reply) -> bool {
        self.outcome == other.outcome
    }
}

impl Eq for Reply {}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reply")
            .field("outcome", &self.outcome)
            .field("took", &self.took)
            .finish_non_exhaustive()
    }
}
