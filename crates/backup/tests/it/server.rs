//! A cluster of one member: the real state machine behind the calls of etcd's API that the crate uses.
//! Connections are HTTP/2 over pipes in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io::{self, Cursor};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use balsa_backup::grpc::{Config, Connection, Target};
use balsa_backup::{Connector, async_trait};
use balsa_kv_statemachine::backup::{Exporter, import, import_standby};
use balsa_kv_statemachine::codec::standby::{read_command, state_message};
use balsa_kv_statemachine::codec::{self, requests};
use balsa_kv_statemachine::{
    KeyRange, KvError, KvStateMachine, KvView, LeaseId, Operation, RangeRequest, Response,
};
use balsa_proto::balsa::standby::v1 as standby;
use balsa_proto::etcdserverpb::alarm_request::AlarmAction;
use balsa_proto::etcdserverpb::watch_request::RequestUnion;
use balsa_proto::etcdserverpb::{self as etcd, ResponseHeader};
use balsa_proto::mvccpb::event::EventType;
use balsa_proto::mvccpb::{Event, KeyValue};
use balsa_raft_core::{Entry, EntryKind, Membership, NodeId, SnapshotMeta, Term};
use balsa_raft_storage::memory::{MemoryDisk, MemoryState};
use balsa_raft_storage::{RawStateMachine, StateStore};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http2;
use hyper::{HeaderMap, Request};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Status;

/// Passes before and after each call, so a process may be killed at either point.
const CALL_DELAY: Duration = Duration::from_millis(2);

/// The keys of a store at each of its revisions, including the compacted ones.
pub(crate) type Revisions = BTreeMap<i64, Vec<KeyValue>>;

type Messages = BoxStream<'static, Vec<u8>>;

/// A member. Clones share it.
#[derive(Clone)]
pub(crate) struct Server {
    state: Arc<Mutex<State>>,
    endpoints: Vec<String>,
}

pub(crate) struct State {
    pub machine: KvStateMachine,
    pub history: Revisions,
    pub cluster: u64,
    /// The member ids of the alarms `CORRUPT`.
    pub fences: BTreeSet<u64>,
    /// Whether it lacks the call `AuthStatus`, like etcd 3.4.
    pub is_old: bool,
    /// Whether it rejects the calls that ask for a leader.
    pub lacks_leader: bool,
    /// Whether its snapshots fail.
    pub lacks_snapshots: bool,
    /// Whether it says that authentication is enabled.
    pub reports_auth: bool,
    /// The error with which it rejects its clients' logins.
    pub lockout: Option<&'static str>,
    /// How many TTLs were looked up while it was fenced.
    pub fenced_lookups: u64,
    is_balsa: bool,
    /// `None` while it is down.
    connections: Option<JoinSet<()>>,
    written: watch::Sender<()>,
}

impl Server {
    /// An empty etcd.
    pub(crate) fn source() -> Server {
        Server::new(empty_machine(), false)
    }

    /// A Balsa that was restored with `--standby` from this snapshot file.
    pub(crate) fn standby(file: &[u8]) -> Server {
        let (database, hash) = file.split_at(file.len() - SHA256.output_len());
        let origin = Bytes::copy_from_slice(hash);
        let imported = import_standby(Cursor::new(database), empty_store(), membership(), origin);
        Server::new(imported.expect("import the snapshot").machine, true)
    }

    fn new(machine: KvStateMachine, is_balsa: bool) -> Server {
        let mut state = State {
            machine,
            history: Revisions::new(),
            cluster: if is_balsa { 2 } else { 1 },
            fences: BTreeSet::new(),
            is_old: false,
            lacks_leader: false,
            lacks_snapshots: false,
            reports_auth: false,
            lockout: None,
            fenced_lookups: 0,
            is_balsa,
            connections: Some(JoinSet::new()),
            written: watch::Sender::new(()),
        };
        state.record_revision();
        Server { state: Arc::new(Mutex::new(state)), endpoints: vec!["member".to_owned()] }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn accept(&self) -> io::Result<TokioIo<tokio::io::DuplexStream>> {
        let (near, far) = tokio::io::duplex(1 << 16);
        let server = self.clone();
        let service = hyper::service::service_fn(move |request| server.clone().respond(request));
        let connection =
            http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(far), service);

        let mut state = self.lock();
        let connections = state.connections.as_mut().ok_or(io::ErrorKind::ConnectionRefused)?;
        // Clients go away at any time.
        connections.spawn(async move { drop(connection.await) });
        Ok(TokioIo::new(near))
    }

    async fn respond(
        self,
        mut request: Request<Incoming>,
    ) -> Result<
        hyper::Response<StreamBody<BoxStream<'static, Result<Frame<Bytes>, Infallible>>>>,
        Infallible,
    > {
        let message = first_message(request.body_mut()).await;
        tokio::time::sleep(CALL_DELAY).await;
        let method = request.uri().path().rsplit('/').next().unwrap_or_default();
        let outcome = match message {
            _ if self.lock().lacks_leader && request.headers().contains_key("hasleader") => {
                Err(Status::unavailable("etcdserver: no leader"))
            }
            Some(message) if self.lock().is_up() => self.call(method, message),
            _ => Err(Status::unavailable("the connection is broken")),
        };
        tokio::time::sleep(CALL_DELAY).await;

        let (messages, status) = match outcome {
            Ok(messages) => (messages, Status::ok("")),
            Err(status) => (stream::empty().boxed(), status),
        };
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers).expect("encode the status");
        let frames = messages.map(|message| {
            let length = (message.len() as u32).to_be_bytes();
            Frame::data([&[0], &length[..], &message].concat().into())
        });
        let frames = frames.chain(stream::iter([Frame::trailers(trailers)]));
        Ok(hyper::Response::new(StreamBody::new(frames.map(Ok).boxed())))
    }

    fn call(&self, method: &str, request: Bytes) -> Result<Messages, Status> {
        if method != "Watch" {
            return Ok(stream::iter([self.lock().call(method, request)?]).boxed());
        }

        let request: etcd::WatchRequest = decode(request);
        let Some(RequestUnion::CreateRequest(create)) = request.request_union else {
            return Err(Status::invalid_argument("a watch begins with its creation"));
        };
        let start = (self.clone(), self.lock().written.subscribe(), create.start_revision);
        let responses = stream::unfold(start, async |(server, mut written, next)| {
            loop {
                let response = server.lock().watch_response(next);
                if let Some(response) = response {
                    return Some((response.encode_to_vec(), (server, written, next + 1)));
                }
                written.changed().await.ok()?;
            }
        });
        Ok(responses.boxed())
    }
}

#[async_trait]
impl Connector for Server {
    fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    async fn connect(&self, _: &str) -> Result<Connection, String> {
        let config = Config { max_response_bytes: usize::MAX, ..Config::default() };
        let target = Target::new("member:2379", &config).expect("parse the endpoint");
        let stream = self.accept().map_err(|error| error.to_string())?;
        Connection::handshake(stream.into_inner(), &target).await
    }

    async fn is_listening(&self, _: &str) -> bool {
        self.lock().is_up()
    }
}

impl State {
    pub(crate) fn view(&self) -> KvView {
        self.machine.reader().view()
    }

    pub(crate) fn revision(&self) -> i64 {
        self.view().revision()
    }

    pub(crate) fn is_up(&self) -> bool {
        self.connections.is_some()
    }

    /// Breaks all connections, and accepts no more.
    pub(crate) fn kill(&mut self) {
        self.connections = None;
        self.written = watch::Sender::new(());
    }

    pub(crate) fn start(&mut self) {
        self.connections.get_or_insert_default();
    }

    /// Replaces the data while the member is down. Its cluster id stays.
    pub(crate) fn replace(&mut self, machine: KvStateMachine, history: Revisions) {
        self.kill();
        self.machine = machine;
        self.history = history;
        self.fences.clear();
        self.record_revision();
    }

    pub(crate) fn execute(&mut self, operation: &Operation) -> Result<Response, KvError> {
        let entry = Entry {
            term: Term(1),
            index: self.machine.applied().position.index.next(),
            kind: EntryKind::COMMAND,
            format: codec::FORMAT,
            payload: codec::encode(operation),
            request: None,
        };
        let mut replies = Vec::new();
        self.machine.apply(&[entry], &|_| true, &mut replies).expect("apply in memory");
        self.record_revision();
        replies.pop().flatten().expect("a command has a reply").outcome
    }

    /// A snapshot file.
    pub(crate) fn snapshot(&self) -> Vec<u8> {
        let mut file = Vec::new();
        Exporter::measure(self.view()).and_then(|export| export.write(&mut file)).expect("export");
        file.extend_from_slice(digest(&SHA256, &file).as_ref());
        file
    }

    fn record_revision(&mut self) {
        let view = self.view();
        self.history.insert(view.revision(), all_keys(&view));
        self.written.send_replace(());
    }

    /// The events of a revision, once it exists.
    fn watch_response(&self, revision: i64) -> Option<etcd::WatchResponse> {
        let compact_revision = self.view().compact_revision();
        if revision < compact_revision {
            return Some(etcd::WatchResponse {
                canceled: true,
                compact_revision,
                ..Default::default()
            });
        }

        let after = self.history.get(&revision)?;
        let before = self.history.get(&(revision - 1))?;
        let event =
            |kind: EventType, kv| Event { r#type: kind.into(), kv: Some(kv), prev_kv: None };
        let puts = after.iter().filter(|kv| kv.mod_revision == revision).cloned();
        let gone = before.iter().filter(|old| after.iter().all(|kv| kv.key != old.key));
        let deletions = gone.map(|old| KeyValue {
            key: old.key.clone(),
            mod_revision: revision,
            ..Default::default()
        });
        let events = (puts.map(|kv| event(EventType::Put, kv)))
            .chain(deletions.map(|kv| event(EventType::Delete, kv)));
        Some(etcd::WatchResponse { events: events.collect(), ..Default::default() })
    }

    fn call(&mut self, method: &str, request: Bytes) -> Result<Vec<u8>, Status> {
        let view = self.view();
        let revision = view.revision();
        let header =
            Some(ResponseHeader { cluster_id: self.cluster, member_id: 1, revision, raft_term: 1 });

        Ok(match method {
            "Range" => {
                let request = requests::range(decode(request)).map_err(rejected)?;
                let found = view.range(&request).map_err(rejected)?;
                let kvs = found.kvs.into_iter().map(KeyValue::from).collect();
                etcd::RangeResponse { header, kvs, more: found.more, count: found.count }
                    .encode_to_vec()
            }
            "HashKV" => {
                let request: etcd::HashKvRequest = decode(request);
                let found = view.hash_kv(request.revision).map_err(rejected)?;
                let compact_revision = found.compact_revision.0;
                etcd::HashKvResponse {
                    header,
                    hash: found.hash,
                    compact_revision,
                    hash_revision: 0,
                }
                .encode_to_vec()
            }
            "Snapshot" if self.lacks_snapshots => return Err(Status::unavailable("not now")),
            "Snapshot" => {
                etcd::SnapshotResponse { blob: self.snapshot().into(), ..Default::default() }
                    .encode_to_vec()
            }
            "Status" => etcd::StatusResponse { header, ..Default::default() }.encode_to_vec(),
            "MemberList" => {
                let members = vec![etcd::Member { id: 1, ..Default::default() }];
                etcd::MemberListResponse { header, members }.encode_to_vec()
            }
            "Alarm" => {
                etcd::AlarmResponse { header, alarms: self.alarm(decode(request)) }.encode_to_vec()
            }
            "AuthStatus" if self.lockout.is_some() => {
                return Err(Status::permission_denied(self.lockout.unwrap_or_default()));
            }
            "AuthStatus" if !self.is_old => {
                let auth_revision = view.auth().status().revision;
                etcd::AuthStatusResponse { header, enabled: self.reports_auth, auth_revision }
                    .encode_to_vec()
            }
            "RoleList" => {
                let roles = view.auth().roles().map(|(name, _)| name.clone()).collect();
                etcd::AuthRoleListResponse { header, roles }.encode_to_vec()
            }
            "RoleGet" | "UserList" => Vec::new(),
            "LeaseLeases" => {
                let leases =
                    view.leases().map(|lease| etcd::LeaseStatus { id: lease.unwrap().id.0 });
                etcd::LeaseLeasesResponse { header, leases: leases.collect() }.encode_to_vec()
            }
            "LeaseTimeToLive" => {
                self.fenced_lookups += u64::from(!self.fences.is_empty());
                let request: etcd::LeaseTimeToLiveRequest = decode(request);
                let lease = view.lease(LeaseId(request.id)).map_err(rejected)?;
                let granted_ttl = lease.map_or(0, |lease| lease.ttl_seconds);
                etcd::LeaseTimeToLiveResponse { granted_ttl, ..Default::default() }.encode_to_vec()
            }
            "Inspect" if self.is_balsa => self.standby_status(),
            "Execute" if self.is_balsa => {
                let command = read_command(decode(request)).expect("a known command");
                self.execute(&Operation::Standby(Box::new(command))).map_err(rejected)?;
                self.standby_status()
            }
            _ => return Err(Status::unimplemented(method)),
        })
    }

    fn alarm(&mut self, request: etcd::AlarmRequest) -> Vec<etcd::AlarmMember> {
        match request.action() {
            AlarmAction::Activate => drop(self.fences.insert(request.member_id)),
            AlarmAction::Deactivate => drop(self.fences.remove(&request.member_id)),
            AlarmAction::Get => {}
        }
        let alarm = |id: &u64| etcd::AlarmMember { member_id: *id, alarm: request.alarm };
        self.fences.iter().map(alarm).collect()
    }

    fn standby_status(&self) -> Vec<u8> {
        let standby = self.view().standby().map(state_message);
        standby::StatusResponse { revision: self.revision(), standby }.encode_to_vec()
    }
}

pub(crate) fn empty_machine() -> KvStateMachine {
    KvStateMachine::open(empty_store(), SnapshotMeta::bootstrap(membership())).expect("open")
}

/// The store that `restore` makes of a snapshot file.
pub(crate) fn restored_machine(file: &[u8], revision_bump: u64) -> KvStateMachine {
    let database = Cursor::new(&file[..file.len() - SHA256.output_len()]);
    import(database, empty_store(), membership(), revision_bump).expect("import").machine
}

pub(crate) fn all_keys(view: &KvView) -> Vec<KeyValue> {
    let all = view.range(&RangeRequest::new(KeyRange::prefix(""))).expect("read in memory");
    all.kvs.into_iter().map(KeyValue::from).collect()
}

fn empty_store() -> Arc<dyn StateStore> {
    Arc::new(MemoryState::open(&MemoryDisk::new(), &KvStateMachine::KEYSPACES).expect("open"))
}

fn membership() -> Membership {
    Membership::from_voters([NodeId(1)])
}

/// The first gRPC message of a request; `None` if the client has gone away.
async fn first_message(body: &mut Incoming) -> Option<Bytes> {
    let mut received = Vec::new();
    loop {
        if let Some(([_, length @ ..], message)) = received.split_first_chunk::<5>()
            && message.len() >= u32::from_be_bytes(*length) as usize
        {
            return Some(Bytes::copy_from_slice(message));
        }
        received.extend_from_slice(body.frame().await?.ok()?.data_ref()?);
    }
}

fn decode<M: Message + Default>(message: Bytes) -> M {
    M::decode(message).expect("decode the request")
}

fn rejected(error: impl ToString) -> Status {
    Status::failed_precondition(error.to_string())
}
