//! The service `balsa.monitor.v1.Monitor`: the live status of all members, for `kvctl top` and the
//! web console. Its methods for keys are in [`browse`].
//!
//! ```text
//!   client ─ Members ─▶ this member ══ Status, on the connections for Raft ══▶ the others
//!          ─ Timeline ─▶ this member: what it has recorded, and what the others have sent it
//!          ─ Prefixes ─▶ this member: reads its own state, once for all clients
//! ```
//!
//! The service computes its results only when a client asks for them. The only background work is
//! recording the [timeline](crate::timeline), which is cheap because it samples existing metrics.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use balsa_http_server::{Call, ClientLoad, offload};
use balsa_kv_service::server::Backend;
use balsa_kv_service::{Cause, Consistency, Diagnosis, Error};
use balsa_kv_statemachine::auth::RequiredPermission;
use balsa_kv_statemachine::codec::standby::state_message;
use balsa_kv_statemachine::{
    Alarm, KvView, PrefixCounter, PrefixSummary, PrefixUsage, SpaceCursor, storage_error,
};
use balsa_proto::balsa::monitor::v1::{self as wire, member_status::Role, monitor_server::Monitor};
use balsa_raft_core::{NodeId, RoleName};
use balsa_raft_net::MemberStatus;
use balsa_sockets::tls::TlsStatus;
use futures_util::future::join_all;
use prost::Message;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

use super::standby::lag;
use super::{Context, LearnerPolicy, browse};
use crate::metrics::{LatencyHistogram, Metrics};
use crate::status;
use crate::timeline::Scope;
use crate::version::BALSA_VERSION;

/// How long another member may take to respond.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the summary of recent writes is cached.
const WRITES_AGE: Duration = Duration::from_millis(500);

/// The minimum time for which the space usage by prefix is cached.
///
/// The result of a slow scan is cached for longer, so that scanning does not keep the node busy. It
/// is kept for [`SPACE_AGE_FACTOR`] times the scan's duration. For example, the result of a scan
/// that took 3 s is reused for 150 s. A scan sleeps for half of its duration, so scans take at most
/// 1 % of a core.
const SPACE_AGE: Duration = Duration::from_secs(10);
const SPACE_AGE_FACTOR: u32 = 50;

/// How long a request waits for a new scan of the space usage before it returns the previous
/// result.
const SPACE_WAIT: Duration = Duration::from_millis(500);

/// The maximum number of prefixes in a list.
const MAX_PREFIXES: usize = 100;

/// Kubernetes limits the name of a pod to this length.
const MAX_NAME_BYTES: usize = 253;

/// Reports what a cluster is doing.
pub(crate) struct MonitorHandler {
    context: Arc<Context>,
    writes: Mutex<Option<(Instant, Arc<RecentWrites>)>>,
    /// The result of the last scan of the space usage. It is still served while a new scan runs.
    space: watch::Sender<Option<Arc<SpaceUsage>>>,
    /// Locked while the space usage is being scanned, so that only one scan runs at a time.
    counting: Arc<Mutex<()>>,
}

/// Space usage by prefix.
struct SpaceUsage {
    summary: PrefixSummary,
    counted: Instant,
    took: Duration,
}

/// The changes of the last seconds, by prefix.
struct RecentWrites {
    summary: PrefixSummary,
    revisions: RangeInclusive<i64>,
    period: Duration,
}

impl MonitorHandler {
    pub(crate) fn new(context: Arc<Context>) -> MonitorHandler {
        MonitorHandler {
            context,
            writes: Mutex::default(),
            space: watch::Sender::new(None),
            counting: Arc::default(),
        }
    }

    /// Builds the description of one member. `alarms` contains the alarms of all members.
    async fn member(&self, call: &Call, member: MemberStatus, alarms: &[Alarm]) -> wire::Member {
        let (status, failure) = match self.ask(call, &member).await {
            Ok(status) => (Some(status), String::new()),
            Err(failure) => (None, failure),
        };
        let own = alarms.iter().filter(|alarm| alarm.member == member.id);

        wire::Member {
            id: member.id.0,
            name: member.name,
            client_urls: member.client_urls,
            peer_urls: member.peer_urls,
            is_learner: member.is_learner,
            is_read_replica: member.is_read_replica,
            alarms: own.map(|alarm| alarm.kind.to_string()).collect(),
            status,
            failure,
        }
    }

    /// Asks a member for its status.
    async fn ask(&self, call: &Call, member: &MemberStatus) -> Result<wire::MemberStatus, String> {
        let backend = &self.context.backend;
        if member.id == backend.header().member {
            // Use a blocking thread, because finding the busiest clients takes longer with each
            // open connection.
            let backend = backend.clone();
            let metrics = Arc::clone(&self.context.metrics);
            let status = move || member_status(&backend, &metrics);
            return offload::run(call, status).await.map_err(|error| error.to_string());
        }
        if member.is_read_replica && backend.cluster().replica().is_read_replica() {
            return Err("one read replica cannot query another; connect to a voter".to_owned());
        }

        let status = backend.fetch_status(member.id, STATUS_TIMEOUT).await;
        let status = status.map_err(|error| error.to_string())?;
        wire::MemberStatus::decode(status).map_err(|error| format!("invalid response: {error}"))
    }

    /// The recent writes. Concurrent requests share one result.
    async fn recent_writes(&self) -> Result<Arc<RecentWrites>, Error> {
        let mut last = self.writes.lock().await;
        if let Some((counted, writes)) = &*last
            && counted.elapsed() < WRITES_AGE
        {
            return Ok(Arc::clone(writes));
        }

        let earlier = self.context.metrics.earlier_revision();
        let read = move |view: &KvView| {
            let (period, revision) = match earlier {
                Some((since, revision)) => (since.elapsed(), revision.0),
                None => (Duration::ZERO, view.revision()),
            };
            let summary = view.writes_after(revision).map_err(storage_error)?;
            Ok(RecentWrites { summary, revisions: revision + 1..=view.revision(), period })
        };
        let writes = self.context.backend.read_latest(read).await?;
        let writes = Arc::new(writes);

        *last = Some((Instant::now(), Arc::clone(&writes)));
        Ok(writes)
    }

    /// Returns the cached space usage, and starts a new scan if the cache is stale.
    async fn space(&self) -> Option<Arc<SpaceUsage>> {
        let mut result = self.space.subscribe();
        let is_recent = result.borrow().as_ref().is_some_and(|space| {
            space.counted.elapsed() < SPACE_AGE.max(space.took * SPACE_AGE_FACTOR)
        });

        if !is_recent && let Ok(counting) = Arc::clone(&self.counting).try_lock_owned() {
            let backend = self.context.backend.clone();
            let space = self.space.clone();
            tokio::spawn(async move {
                match count_space(&backend).await {
                    Ok(counted) => {
                        space.send_replace(Some(Arc::new(counted)));
                    }
                    Err(error) => tracing::warn!(%error, "failed to scan the space usage"),
                }
                drop(counting);
            });
        }

        if !is_recent {
            // On a timeout, a later request gets the result.
            let _ = timeout(SPACE_WAIT, result.changed()).await;
        }
        result.borrow().clone()
    }
}

/// Computes the space usage by scanning all keys and their history in batches.
///
/// To throttle the scan, the task sleeps after each batch for as long as the batch took. Between
/// batches, it does not keep a read snapshot of the store open.
async fn count_space(backend: &Backend) -> Result<SpaceUsage, Error> {
    let start_time = Instant::now();
    let mut counter = PrefixCounter::default();
    let mut next = Some(SpaceCursor::default());

    while let Some(start) = next {
        let batch_start = Instant::now();
        let read = move |view: &KvView| {
            let next = view.count_space(&start, &mut counter).map_err(storage_error)?;
            Ok((next, counter))
        };
        (next, counter) = backend.read_latest(read).await?;
        if next.is_some() {
            sleep(batch_start.elapsed()).await;
        }
    }

    Ok(SpaceUsage {
        summary: counter.finish(),
        counted: Instant::now(),
        took: start_time.elapsed(),
    })
}

#[tonic::async_trait]
impl Monitor for MonitorHandler {
    async fn members(
        &self,
        request: Request<wire::MembersRequest>,
    ) -> Result<Response<wire::MembersResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Serve)?;
        let backend = &context.backend;
        backend.authorize(&[], "").await.map_err(status::from_error)?;

        let members = backend
            .cluster()
            .members(Consistency::Serializable)
            .await
            .map_err(status::from_error)?;
        let alarms = backend
            .maintenance()
            .alarms(Consistency::Serializable)
            .await
            .map_err(status::from_error)?;

        let is_fenced = alarms.iter().any(|alarm| alarm.is_fence());
        let is_orphan = |alarm: &&Alarm| {
            !alarm.is_fence() && members.iter().all(|member| member.id != alarm.member)
        };
        let orphans = alarms.iter().filter(is_orphan).map(|alarm| alarm.kind.to_string());
        let orphans: BTreeSet<_> = orphans.collect();

        let members = members.into_iter().map(|member| self.member(&context.call, member, &alarms));
        let mut members = join_all(members).await;

        let mut standby = backend.maintenance().standby_status().standby;

        let is_root = backend.is_root();
        if !is_root {
            if let Some(divergence) = standby.as_mut().and_then(|state| state.divergence.as_mut()) {
                *divergence = "only the role root can see the reason".to_owned();
            }
            for status in members.iter_mut().filter_map(|member| member.status.as_mut()) {
                status.clients.clear();
                status.keys = 0;
            }
        }

        let header = backend.header();
        let mut response = wire::MembersResponse {
            members,
            cluster: header.cluster,
            responder: header.member.0,
            user: backend.user().unwrap_or_default().to_owned(),
            is_root,
            is_fenced,
            standby: standby.as_ref().map(state_message),
            standby_lag_ms: standby.as_ref().and_then(lag).map(millis),
            alarms: orphans.into_iter().collect(),
            verdict: None,
            clients: Vec::new(),
        };
        response.clients = balsa_health::busiest_clients(&response);
        response.verdict = Some(balsa_health::diagnose(&response, None));
        Ok(Response::new(response))
    }

    async fn timeline(
        &self,
        request: Request<wire::TimelineRequest>,
    ) -> Result<Response<wire::TimelineResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Serve)?;
        context.backend.authorize(&[], "").await.map_err(status::from_error)?;

        // Only root may see slow requests, because they reveal keys, users and addresses.
        let scope = if context.backend.is_root() { Scope::All } else { Scope::WithoutRequests };
        let summary = context.metrics.timeline().summary(request.get_ref().seconds, scope);
        Ok(Response::new(summary))
    }

    async fn prefixes(
        &self,
        request: Request<wire::PrefixesRequest>,
    ) -> Result<Response<wire::PrefixesResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Serve)?;
        context
            .backend
            .authorize(&[RequiredPermission::Root], "")
            .await
            .map_err(status::from_error)?;

        let depth = request.get_ref().depth.max(1) as usize;
        let (space, writes) = tokio::join!(self.space(), self.recent_writes());
        let writes = writes.map_err(status::from_error)?;

        let space = space.map(|space| wire::Space {
            bytes: space.summary.total().amount - space.summary.total().history_bytes,
            history_bytes: space.summary.total().history_bytes,
            keys: space.summary.total().keys,
            age_ms: millis(space.counted.elapsed()),
            prefixes: prefixes(&space.summary, depth),
        });
        let writes = wire::Writes {
            changes: writes.summary.total().amount,
            first_revision: *writes.revisions.start(),
            last_revision: *writes.revisions.end(),
            period_ms: millis(writes.period),
            prefixes: prefixes(&writes.summary, depth),
        };

        Ok(Response::new(wire::PrefixesResponse { space, writes: Some(writes) }))
    }

    async fn list(
        &self,
        request: Request<wire::ListRequest>,
    ) -> Result<Response<wire::ListResponse>, Status> {
        let on_learner = LearnerPolicy::for_read(request.get_ref().serializable);
        let context = self.context.admit(&request, on_learner)?;
        browse::list(context, request.into_inner()).await.map(Response::new)
    }

    async fn search(
        &self,
        request: Request<wire::SearchRequest>,
    ) -> Result<Response<wire::SearchResponse>, Status> {
        let on_learner = LearnerPolicy::for_read(request.get_ref().serializable);
        let context = self.context.admit(&request, on_learner)?;
        browse::search(context, request.into_inner()).await.map(Response::new)
    }

    async fn history(
        &self,
        request: Request<wire::HistoryRequest>,
    ) -> Result<Response<wire::HistoryResponse>, Status> {
        let on_learner = LearnerPolicy::for_read(request.get_ref().serializable);
        let context = self.context.admit(&request, on_learner)?;
        browse::history(context, request.into_inner()).await.map(Response::new)
    }

    async fn transfer_leadership(
        &self,
        request: Request<wire::TransferLeadershipRequest>,
    ) -> Result<Response<wire::TransferLeadershipResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let transferred =
            context.backend.cluster().transfer_leadership(NodeId(request.get_ref().to)).await;
        transferred.map_err(status::from_error)?;
        Ok(Response::new(wire::TransferLeadershipResponse {}))
    }

    async fn bar_joins(
        &self,
        request: Request<wire::BarJoinsRequest>,
    ) -> Result<Response<wire::BarJoinsResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Serve)?;
        let authorized = context.backend.authorize(&[RequiredPermission::Root], "bar joins").await;
        authorized.map_err(status::from_error)?;

        let wire::BarJoinsRequest { barred, admitted } = request.into_inner();
        if barred.iter().any(|name| name.len() > MAX_NAME_BYTES) {
            return Err(Status::invalid_argument(format!("a name exceeds {MAX_NAME_BYTES} bytes")));
        }
        let replica = context.backend.cluster().replica();
        replica.bar_joins(&barred, &admitted).map_err(Status::resource_exhausted)?;
        Ok(Response::new(wire::BarJoinsResponse { member: context.backend.header().member.0 }))
    }
}

fn prefixes(summary: &PrefixSummary, depth: usize) -> Vec<wire::Prefix> {
    let least = summary.total().amount.div_ceil(PrefixSummary::RESOLUTION);
    let list = summary.list(depth).into_iter().take_while(|usage| usage.amount >= least);
    let to_wire = |PrefixUsage { prefix, keys, amount, history_bytes }| wire::Prefix {
        prefix,
        keys,
        amount: amount - history_bytes,
        history_bytes,
    };
    list.take(MAX_PREFIXES).map(to_wire).collect()
}

pub(crate) fn member_status(backend: &Backend, metrics: &Metrics) -> wire::MemberStatus {
    let status = backend.maintenance().status();
    let (received_bytes, sent_bytes) = metrics.client_bytes().read();

    let role = match status.role {
        RoleName::Follower => Role::Follower,
        RoleName::PreCandidate | RoleName::Candidate => Role::Candidate,
        RoleName::Leader => Role::Leader,
        RoleName::Learner => Role::Learner,
        RoleName::ReadReplica => Role::ReadReplica,
    };

    let dial_errors = status.diagnosis.dial_errors.iter();
    let dial_errors = dial_errors
        .map(|(member, error)| wire::DialError { member: member.0, error: error.to_string() });

    wire::MemberStatus {
        version: BALSA_VERSION.to_owned(),
        uptime_us: micros(metrics.age()),
        role: role.into(),
        term: status.header.term.0,
        leader: status.leader.map_or(0, |leader| leader.0),
        commit_index: status.commit.0,
        applied_index: status.applied.0,
        revision: status.revision.0,
        keys: status.keys,
        state_bytes: status.disk_bytes,
        quota_used_bytes: status.db_bytes_in_use,
        quota_bytes: status.quota_bytes.unwrap_or(0),
        free_disk_bytes: status.free_bytes,
        received_bytes,
        sent_bytes,
        reads: Some(durations(&metrics.methods().reads)),
        writes: Some(durations(&metrics.methods().writes)),
        log_syncs: Some(durations(metrics.log_syncs())),
        clients: metrics.clients().busiest().into_iter().map(client_load).collect(),
        diagnosis: Some(diagnosis(&status.diagnosis)),
        dial_errors: dial_errors.collect(),
        waits_for: backend.check_ready().err().map(|reason| reason.to_string()).unwrap_or_default(),
        expiries: metrics.tls_statuses().flat_map(|(port, tls)| expiries(port, &tls)).collect(),
    }
}

fn expiries(port: &str, tls: &TlsStatus) -> Vec<wire::Expiry> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let expiry = |(is_ca, at): (bool, Option<i64>)| {
        let remaining_seconds = at?.saturating_sub_unsigned(now);
        Some(wire::Expiry { port: port.to_owned(), is_ca, remaining_seconds })
    };
    [(false, tls.expires_at), (true, tls.ca_expires_at)].into_iter().filter_map(expiry).collect()
}

fn diagnosis(diagnosis: &Diagnosis) -> wire::Diagnosis {
    let cause = |cause: &Cause| match cause {
        Cause::Damage => wire::diagnosis::Cause::Damage,
        Cause::Space => wire::diagnosis::Cause::Space,
        Cause::HungDisk => wire::diagnosis::Cause::HungDisk,
        Cause::Disk => wire::diagnosis::Cause::Disk,
        Cause::Cpu => wire::diagnosis::Cause::Cpu,
        Cause::Network => wire::diagnosis::Cause::Network,
    };
    wire::Diagnosis {
        causes: diagnosis.causes.iter().map(cause).map(i32::from).collect(),
        sync_delay_us: diagnosis.sync_delay.map(micros),
        usual_sync_delay_us: diagnosis.usual_sync_delay.map(micros),
        quorum_delay_us: diagnosis.quorum_delay.map(micros),
        usual_quorum_delay_us: diagnosis.usual_quorum_delay.map(micros),
        scheduling_delay_us: diagnosis.scheduling_delay.map(micros),
        is_stalled: diagnosis.is_stalled,
    }
}

fn client_load(load: ClientLoad) -> wire::ClientLoad {
    let ClientLoad { address, user, connections, rates, watches, memory_bytes } = load;
    let [requests_per_second, received_bytes_per_second, sent_bytes_per_second] = rates;
    wire::ClientLoad {
        address,
        user,
        requests_per_second,
        received_bytes_per_second,
        sent_bytes_per_second,
        watches,
        memory_bytes,
        connections,
    }
}

fn durations(durations: &LatencyHistogram) -> wire::Durations {
    let bucket = |(up_to_us, count)| wire::durations::Bucket { up_to_us, count };
    wire::Durations { buckets: durations.read().into_iter().map(bucket).collect() }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
