//! The service `balsa.standby.v1.Standby`, and the checks that keep clients away from a standby
//! cluster (docs/operations/standby.md).
//!
//! A client's endpoints may include both a standby and its source cluster. The standby must
//! therefore reject calls with errors that make the client try another endpoint:
//!
//! | A call | On a standby |
//! |---|---|
//! | `Maintenance.Status`, Balsa's own services, or any call with the metadata `balsa-standby` | is served; writes fail |
//! | any other short-lived call | gets the error of an etcd learner, on which Go clients retry, even if the call is a write |
//! | any other stream, or a call that waits for a lock | gets `Unavailable` |

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use balsa_kv_service::server::Backend;
use balsa_kv_statemachine::KvError;
use balsa_kv_statemachine::auth::RequiredPermission;
use balsa_kv_statemachine::codec::standby::{read_command, state_message};
use balsa_kv_statemachine::standby::{StandbyError, StandbyState, StandbyStatus};
use balsa_proto::STANDBY_METADATA;
use balsa_proto::balsa::standby::v1::{self as wire, standby_server::Standby};
use tonic::{Request, Response, Status};

use super::{Context, LearnerPolicy};
use crate::status;

/// Executes the commands of a standby.
pub(crate) struct StandbyHandler {
    context: Arc<Context>,
}

impl StandbyHandler {
    pub(crate) fn new(context: Arc<Context>) -> StandbyHandler {
        StandbyHandler { context }
    }
}

#[tonic::async_trait]
impl Standby for StandbyHandler {
    async fn inspect(
        &self,
        request: Request<wire::StatusRequest>,
    ) -> Result<Response<wire::StatusResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let backend = &context.backend;
        backend.authorize(&[RequiredPermission::Root], "").await.map_err(status::from_error)?;

        backend.read_barrier().await.map_err(status::from_error)?;
        Ok(response(&backend.maintenance().standby_status()))
    }

    async fn execute(
        &self,
        request: Request<wire::StandbyCommand>,
    ) -> Result<Response<wire::StatusResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let command = read_command(request.into_inner());
        let command = command.ok_or_else(|| Status::invalid_argument("unknown standby command"))?;

        let after = context.backend.maintenance().execute_standby(command).await;
        Ok(response(&after.map_err(|error| context.write_error(error))?))
    }
}

/// Rejects a client's call if this cluster is a standby. This check must run before authentication.
/// Otherwise the client would get an authentication error, because its token is not valid on the
/// standby.
pub(crate) fn admit<B>(
    backend: &Backend,
    call: &http::Request<B>,
    is_short: bool,
) -> Result<(), Status> {
    if !backend.maintenance().is_standby() {
        return Ok(());
    }

    let path = call.uri().path();
    let is_served = path.starts_with("/balsa.")
        || path == "/etcdserverpb.Maintenance/Status"
        || call.headers().contains_key(STANDBY_METADATA);
    if is_served {
        Ok(())
    } else if is_short {
        Err(status::learner())
    } else {
        Err(Status::unavailable(format!("etcdserver: {}", StandbyError::ReadOnly)))
    }
}

/// Rejects a standby command if this cluster is not a standby. This check runs before the command
/// is read, because the command may be large.
pub(crate) fn admit_command(backend: &Backend, path: &str) -> Result<(), Status> {
    if path == "/balsa.standby.v1.Standby/Execute" && !backend.maintenance().is_standby() {
        return Err(status::from_error(KvError::from(StandbyError::NotStandby).into()));
    }
    Ok(())
}

/// How far a standby lags behind its source cluster, or `None` if it has not replayed anything yet.
pub(crate) fn lag(state: &StandbyState) -> Option<Duration> {
    let time_ms = state.position.map(|position| position.time_ms).filter(|time| *time > 0)?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Some(now.saturating_sub(Duration::from_millis(time_ms)))
}

fn response(status: &StandbyStatus) -> Response<wire::StatusResponse> {
    let standby = status.standby.as_ref().map(state_message);
    Response::new(wire::StatusResponse { revision: status.revision.0, standby })
}
