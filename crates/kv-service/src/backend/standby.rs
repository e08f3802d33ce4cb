//! The calls of a [standby](balsa_kv_statemachine::standby).

use balsa_kv_statemachine::standby::{StandbyCommand, StandbyStatus};
use balsa_kv_statemachine::{Operation, Response, Revision};

use super::Maintenance;
use crate::error::Error;

impl Maintenance<'_> {
    /// Whether the cluster is a standby. This is cheaper than [`Maintenance::standby_status`].
    pub fn is_standby(self) -> bool {
        self.backend.inner.reader.is_standby()
    }

    /// This node's revision and standby state, which may be stale. For a linearizable read, call
    /// [`Client::read_barrier`](balsa_client::Client::read_barrier) first.
    pub fn standby_status(self) -> StandbyStatus {
        let view = self.backend.inner.reader.view();
        StandbyStatus { revision: Revision(view.revision()), standby: view.standby().cloned() }
    }

    /// Replicates a standby command, and returns the resulting status.
    ///
    /// # Errors
    ///
    /// A [`StandbyError`](balsa_kv_statemachine::standby::StandbyError), or those of a put. The
    /// command is safe to repeat after any error.
    pub async fn execute_standby(self, command: StandbyCommand) -> Result<StandbyStatus, Error> {
        match self.backend.write(Operation::Standby(Box::new(command))).await? {
            Response::Standby(status) => Ok(*status),
            _ => unreachable!("the response to a standby's command is its status"),
        }
    }
}
