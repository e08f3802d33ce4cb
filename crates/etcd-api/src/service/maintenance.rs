//! The service `etcdserverpb.Maintenance`.

use std::sync::Arc;
use std::time::Instant;

use balsa_http_server::offload;
use balsa_kv_service::server::Backend;
use balsa_kv_service::{Cause, Consistency, Error, NodeStatus};
use balsa_kv_statemachine::auth::RequiredPermission;
use balsa_kv_statemachine::backup::STORAGE_VERSION;
use balsa_kv_statemachine::codec::requests;
use balsa_kv_statemachine::{Alarm, Revision};
use balsa_proto::etcdserverpb::{self as wire, maintenance_server::Maintenance};
use balsa_raft_core::NodeId;
use futures_util::stream;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};
use wire::alarm_request::AlarmAction;

use super::{Context, LearnerPolicy};
use crate::condition;
use crate::{convert, status};

/// The error that `Maintenance.Status` reports if this member needs a snapshot but has no disk
/// space for it.
const NO_SPACE_FOR_SNAPSHOT: &str = "the disk has no room for the snapshot that this member needs";

/// Status, alarms and maintenance, for operators.
pub(crate) struct MaintenanceHandler {
    context: Arc<Context>,
}

impl MaintenanceHandler {
    pub(crate) fn new(context: Arc<Context>) -> MaintenanceHandler {
        MaintenanceHandler { context }
    }

    /// Executes an alarm request, and returns the alarms it lists or changes.
    async fn execute_alarm(
        &self,
        backend: &Backend,
        request: &wire::AlarmRequest,
    ) -> Result<Vec<Alarm>, Status> {
        let action = AlarmAction::try_from(request.action);
        let action = action.map_err(|_| Status::invalid_argument("unknown alarm action"))?;
        let alarm = requests::alarm_of(request);

        if action == AlarmAction::Get {
            backend.authorize(&[], "").await.map_err(status::from_error)?;
            // In etcd, this request goes through the log, and `endpoint health` relies on that.
            let diagnosis = backend.cluster().replica().diagnosis();
            condition::check_health(&diagnosis).map_err(Status::unavailable)?;
            backend.maintenance().check_writes().await.map_err(status::from_error)?;

            let alarms = backend.maintenance().alarms(Consistency::Serializable).await;
            let mut alarms = alarms.map_err(status::from_error)?;
            alarms.retain(|found| alarm.is_none_or(|requested| requested.kind == found.kind));
            return Ok(alarms);
        }

        // As in etcd, a request without an alarm does nothing.
        let Some(alarm) = alarm else {
            return backend
                .authorize(&[RequiredPermission::Root], "")
                .await
                .map(|()| Vec::new())
                .map_err(status::from_error);
        };

        let has_effect = match action {
            AlarmAction::Deactivate => backend.maintenance().clear_alarm(alarm).await,
            _ => backend.maintenance().raise_alarm(alarm).await.map(|()| true),
        };
        let has_effect = has_effect.map_err(|error| self.context.write_error(error))?;
        Ok(has_effect.then_some(alarm).into_iter().collect())
    }
}

#[tonic::async_trait]
impl Maintenance for MaintenanceHandler {
    type SnapshotStream = BoxStream<wire::SnapshotResponse>;

    async fn status(
        &self,
        request: Request<wire::StatusRequest>,
    ) -> Result<Response<wire::StatusResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Serve)?;
        context.backend.authorize(&[], "").await.map_err(status::from_error)?;
        let backend = context.backend.clone();
        let status = offload::run(&context.call, move || backend.maintenance().status()).await;
        let status = status.map_err(|_| status::stopped())?;
        let header = context.header(status.revision);
        Ok(Response::new(status_response(&status, header)))
    }

    async fn alarm(
        &self,
        request: Request<wire::AlarmRequest>,
    ) -> Result<Response<wire::AlarmResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let alarms = self.execute_alarm(&context.backend, request.get_ref()).await?;
        let header = Some(context.header(context.backend.revision()));
        let alarms = alarms.into_iter().map(convert::alarm).collect();
        Ok(Response::new(wire::AlarmResponse { header, alarms }))
    }

    async fn hash_kv(
        &self,
        request: Request<wire::HashKvRequest>,
    ) -> Result<Response<wire::HashKvResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;

        let start = Instant::now();
        let hash = context
            .backend
            .maintenance()
            .hash_kv(Revision(request.get_ref().revision))
            .await
            .map_err(status::from_error)?;
        context.metrics.operations().history_hashes.record(start.elapsed());

        Ok(Response::new(wire::HashKvResponse {
            header: Some(context.header(hash.revision)),
            hash: hash.hash,
            compact_revision: hash.compact_revision.0,
            hash_revision: hash.hash_revision.0,
        }))
    }

    async fn hash(
        &self,
        request: Request<wire::HashRequest>,
    ) -> Result<Response<wire::HashResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let start = Instant::now();
        let (revision, hash) =
            context.backend.maintenance().hash().await.map_err(status::from_error)?;
        context.metrics.operations().hashes.record(start.elapsed());
        Ok(Response::new(wire::HashResponse { header: Some(context.header(revision)), hash }))
    }

    async fn defragment(
        &self,
        request: Request<wire::DefragmentRequest>,
    ) -> Result<Response<wire::DefragmentResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let start = Instant::now();
        context.backend.maintenance().defragment().await.map_err(status::from_error)?;
        context.metrics.operations().defragmentations.record(start.elapsed());
        // As in etcd, there is no header.
        Ok(Response::new(wire::DefragmentResponse { header: None }))
    }

    async fn snapshot(
        &self,
        request: Request<wire::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let backup = self
            .context
            .admit(&request, LearnerPolicy::Serve)?
            .backend
            .maintenance()
            .backup()
            .await
            .map_err(status::from_error)?;

        let timer = (Instant::now(), self.context.metrics.operations().backups.clone());
        let chunks = stream::try_unfold((backup, timer), async |(mut backup, timer)| {
            let Some(blob) = backup.next().await.map_err(status::from_error)? else {
                let (start, durations) = timer;
                durations.record(start.elapsed());
                return Ok(None);
            };
            // As in etcd, there is no header, and `remaining_bytes` excludes the trailing SHA-256.
            let remaining_bytes = backup.remaining_bytes().saturating_sub(32);
            let version = STORAGE_VERSION.to_owned();
            let chunk = wire::SnapshotResponse { header: None, remaining_bytes, blob, version };
            Ok(Some((chunk, (backup, timer))))
        });

        Ok(Response::new(Box::pin(chunks)))
    }

    async fn move_leader(
        &self,
        request: Request<wire::MoveLeaderRequest>,
    ) -> Result<Response<wire::MoveLeaderResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        context
            .backend
            .cluster()
            .move_leader(NodeId(request.get_ref().target_id))
            .await
            .map_err(status::from_error)?;
        // As in etcd, there is no header.
        Ok(Response::new(wire::MoveLeaderResponse { header: None }))
    }

    async fn downgrade(
        &self,
        request: Request<wire::DowngradeRequest>,
    ) -> Result<Response<wire::DowngradeResponse>, Status> {
        self.context.admit(&request, LearnerPolicy::Reject)?;
        Err(status::not_served("etcdserverpb.Maintenance/Downgrade"))
    }
}

/// Returns the storage quota in bytes. As in etcd, -1 means that there is no quota.
fn quota(status: &NodeStatus) -> i64 {
    status.quota_bytes.map_or(-1, |quota| i64::try_from(quota).unwrap_or(i64::MAX))
}

fn status_response(status: &NodeStatus, header: wire::ResponseHeader) -> wire::StatusResponse {
    let bytes = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
    let no_leader = status.leader.is_none().then(|| Error::NoLeader.message());

    let alarms = status.alarms.iter();
    let alarms = alarms.map(|alarm| format!("memberID:{} alarm:{}", alarm.member.0, alarm.kind));
    let no_space = status.lacks_space_for_snapshot.then(|| NO_SPACE_FOR_SNAPSHOT.to_owned());
    let causes = status.diagnosis.causes.iter().filter_map(|cause| match cause {
        Cause::Damage => Some(condition::DAMAGE.to_owned()),
        Cause::HungDisk => Some(condition::HUNG_DISK.to_owned()),
        _ => None,
    });
    let stall = status.diagnosis.is_stalled.then(|| condition::STALLED.to_owned());
    let errors =
        no_leader.into_iter().chain(alarms).chain(no_space).chain(causes).chain(stall).collect();

    wire::StatusResponse {
        header: Some(header),
        version: crate::version::API_VERSION.to_owned(),
        db_size: bytes(status.db_bytes),
        leader: status.leader.map_or(0, |leader| leader.0),
        raft_index: status.commit.0,
        raft_term: status.header.term.0,
        raft_applied_index: status.applied.0,
        errors,
        db_size_in_use: bytes(status.db_bytes_in_use),
        is_learner: status.is_learner(),
        storage_version: crate::version::API_VERSION.to_owned(),
        db_size_quota: quota(status),
        downgrade_info: Some(wire::DowngradeInfo::default()),
    }
}

#[cfg(test)]
mod tests {
    use balsa_kv_service::{Header, LeaseCounts};
    use balsa_kv_statemachine::AlarmKind;
    use balsa_raft_core::{Index, RoleName, Term};

    use super::*;

    #[test]
    fn a_node_without_a_leader_reports_it() {
        let mut status = NodeStatus {
            is_ready: true,
            header: Header { cluster: 1, member: NodeId(2), term: Term(3) },
            role: RoleName::Follower,
            leader: None,
            commit: Index(4),
            applied: Index(4),
            revision: Revision(5),
            disk_bytes: 5,
            db_bytes: 6,
            db_bytes_in_use: 2,
            lacks_space_for_snapshot: false,
            keys: 7,
            quota_bytes: None,
            free_bytes: None,
            disk_limit: None,
            quota_limit: None,
            diagnosis: balsa_kv_service::Diagnosis::default(),
            alarms: vec![Alarm { kind: AlarmKind::NO_SPACE, member: NodeId(2) }],
            waiting: 8,
            leases: LeaseCounts::default(),
            watches: balsa_kv_statemachine::watch::WatchCounts::default(),
        };
        let response = status_response(&status, Default::default());
        assert_eq!(response.errors, ["etcdserver: no leader", "memberID:2 alarm:NOSPACE"]);
        assert_eq!(response.db_size_quota, -1);
        assert_eq!((response.leader, response.is_learner), (0, false));
        status.leader = Some(NodeId(9));
        status.role = RoleName::Learner;
        status.alarms.clear();
        status.lacks_space_for_snapshot = true;
        assert_eq!(status_response(&status, Default::default()).errors, [NO_SPACE_FOR_SNAPSHOT]);
        status.lacks_space_for_snapshot = false;
        status.diagnosis.causes = vec![Cause::HungDisk];
        assert_eq!(status_response(&status, Default::default()).errors, [condition::HUNG_DISK]);
        status.diagnosis.causes.clear();
        status.quota_bytes = Some(5);
        let response = status_response(&status, Default::default());
        assert!(response.errors.is_empty());
        assert_eq!(response.db_size_quota, 5);
        assert_eq!((response.leader, response.is_learner), (9, true));
        assert_eq!((response.raft_index, response.raft_term), (4, 3));
        assert_eq!((response.db_size, response.db_size_in_use), (6, 2));
    }
}
