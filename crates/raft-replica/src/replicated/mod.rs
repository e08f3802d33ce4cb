//! Replicates a user-defined state.
//!
//! ```text
//!   ReplicatedNode ── write ──▶ encode ──▶ (the log) ──▶ Machine ── apply ──▶ the state
//!          ▲                                                │                  │
//!          └───────────────── reply ────────────────────────┘                  │
//!          └───────────────── read ────────────────────────────────────────────┘
//! ```

mod machine;

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Display;
use std::net::ToSocketAddrs;
use std::sync::Arc;

use raft_core::NodeId;
use raft_driver::request::{NotDone, RequestError, Unknown};
use raft_net::socket::ListenAddress;
use raft_net::{ChangeFailure, MemberChange, MemberStatus, PeerAddress};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::builder::Builder;
use crate::directory::{self, DiskSpaceSource as _};
use crate::error::StartError;
use crate::node::{MemberRecords as _, RunningNode};
use crate::replica::{CallError, Ending, ReplicaHandle};
use crate::runtime::NodeRuntime;
use crate::settings::LogLocation;
use crate::{membership, start};

use machine::{FORMAT, Machine, Reader};

/// A replicated state. Every node applies the same commands to it, in the same order. Start a
/// [`ReplicatedNode`] to run it.
///
/// ```
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Counter {
///     total: u64,
/// }
///
/// #[derive(Serialize, Deserialize)]
/// struct Add(u32);
///
/// impl raft_replica::Replicated for Counter {
///     type Command = Add;
///     type Reply = u64;
///
///     fn apply(&mut self, Add(amount): Add) -> u64 {
///         self.total += u64::from(amount);
///         self.total
///     }
/// }
/// ```
///
/// A new cluster starts from the default state. Every node keeps the state in memory, and the log
/// and snapshots on disk. For a state that does not fit in memory, implement
/// [`raft_storage::RawStateMachine`] instead and use [`Builder::open`].
///
/// # Versions
///
/// Commands and states are encoded with [postcard](https://docs.rs/postcard), which does not write
/// field names. Old commands stay in the log, where later versions of the program read them, so
/// change the types only by appending enum variants. A node that finds an unknown command stops and
/// asks to be upgraded. Upgrade all nodes before any of them writes a new command.
///
/// The effect of a command and the default state must never change: a restart replays the log since
/// the newest snapshot, and nodes take their snapshots at different entries. Add a new command
/// instead.
///
/// To change the type of the state, implement [`Replicated::restore`] so that it also reads the
/// previous version's snapshots.
pub trait Replicated:
    Clone + Default + Serialize + DeserializeOwned + Send + Sync + 'static
{
    /// A change of the state.
    type Command: Serialize + DeserializeOwned + Send + 'static;

    /// The result of a command, for the caller who wrote it.
    type Reply: Send + 'static;

    /// Applies a command.
    ///
    /// This must be deterministic, or the nodes will diverge: the result may depend only on the
    /// state and the command, not on a clock, random numbers or the order of a `HashMap`. Put such
    /// values into the command. Report an invalid command in the reply: a panic stops this node,
    /// and every other node that applies the command.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// Encodes the state for a snapshot.
    ///
    /// # Errors
    ///
    /// If the encoding does not support a type in the state. Then there is no snapshot, and the log
    /// grows.
    fn snapshot(&self) -> Result<Vec<u8>, Box<dyn Error + Send + Sync>> {
        encode(self)
    }

    /// Decodes the state of a snapshot.
    ///
    /// # Errors
    ///
    /// If the snapshot cannot be decoded. The node then fails to start.
    fn restore(snapshot: &[u8]) -> Result<Self, Box<dyn Error + Send + Sync>> {
        decode(snapshot)
    }
}

fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, Box<dyn Error + Send + Sync>> {
    Ok(postcard::to_stdvec(value)?)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Box<dyn Error + Send + Sync>> {
    match postcard::take_from_bytes(bytes)? {
        (value, []) => Ok(value),
        // A later version wrote more fields.
        (_, rest) => Err(format!("{} bytes are left over", rest.len()).into()),
    }
}

/// A running node of a [`Replicated`] state. Put it into an [`Arc`] to share it
/// among tasks.
///
/// Every node of the cluster accepts writes and reads. Dropping a node stops it immediately, as in
/// a crash; no acknowledged write is lost.
///
/// ```no_run
/// # use serde::{Deserialize, Serialize};
/// # #[derive(Clone, Default, Serialize, Deserialize)]
/// # struct Counter { total: u64 }
/// # #[derive(Serialize, Deserialize)]
/// # struct Add(u32);
/// # impl raft_replica::Replicated for Counter {
/// #     type Command = Add;
/// #     type Reply = u64;
/// #     fn apply(&mut self, Add(amount): Add) -> u64 {
/// #         self.total += u64::from(amount);
/// #         self.total
/// #     }
/// # }
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let node = raft_replica::ReplicatedNode::<Counter>::builder().data_dir("./data").start().await?;
/// let total = node.write(Add(5)).await?;
/// assert!(node.read(|counter| counter.total).await? >= total);
/// node.stop().await;
/// # Ok(())
/// # }
/// ```
pub struct ReplicatedNode<S: Replicated> {
    running: RunningNode<S::Reply>,
    state: Reader<S>,
    /// The maximum size of an encoded command, in bytes.
    max_command_bytes: usize,
}

/// Why a write, a read or a membership change failed, grouped by what the caller must do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplicationError {
    /// The request was not executed and will not be. Retry it, on this node or another.
    #[error(transparent)]
    NotDone(CallError),
    /// The request was not executed, and a retry would fail again.
    #[error("not done: {0}")]
    Rejected(String),
    /// The request may have been executed, or may still be. Check before a retry.
    #[error(transparent)]
    Unknown(CallError),
}

impl From<CallError> for ReplicationError {
    fn from(error: CallError) -> ReplicationError {
        match error {
            CallError::Request(RequestError::Unknown(_)) => ReplicationError::Unknown(error),
            CallError::Request(RequestError::NotDone(NotDone::TooLarge)) => {
                ReplicationError::Rejected(NotDone::TooLarge.to_string())
            }
            CallError::TooMany(_) | CallError::Request(RequestError::NotDone(_)) => {
                ReplicationError::NotDone(error)
            }
        }
    }
}

impl<S: Replicated> ReplicatedNode<S> {
    /// A builder with the default settings.
    pub fn builder() -> Builder<S> {
        Builder::default()
    }

    /// Replicates a command through the leader. Returns its reply when it is durable on a majority
    /// and applied on this node.
    ///
    /// Without a leader it is retried until the timeout of a request
    /// ([`Builder::request_timeout`]).
    ///
    /// # Errors
    ///
    /// See [`ReplicationError`].
    pub async fn write(&self, command: S::Command) -> Result<S::Reply, ReplicationError> {
        let encoded = encode(&command).and_then(|bytes| {
            // A command that cannot be decoded would stop every node.
            decode::<S::Command>(&bytes)?;
            Ok(bytes)
        });
        let encoded = encoded.map_err(|error| {
            ReplicationError::Rejected(format!(
                "the command cannot be encoded and decoded: {error}"
            ))
        })?;
        if encoded.len() > self.max_command_bytes {
            return Err(ReplicationError::Rejected(format!(
                "command of {} bytes exceeds the limit of {}: write less at once, or raise \
                 `Builder::max_command_bytes`",
                encoded.len(),
                self.max_command_bytes
            )));
        }
        Ok(self.running.handle.write(FORMAT, encoded.into(), None).await?)
    }

    /// Reads the state linearizably: it includes every write that any node has acknowledged.
    ///
    /// This node applies no command until `read` returns, so clone whatever takes long to process.
    /// `read` must not read the node again, which would deadlock.
    ///
    /// # Errors
    ///
    /// See [`ReplicationError`]; it is never [`ReplicationError::Unknown`].
    pub async fn read<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, ReplicationError> {
        self.running.handle.read_index().await?;
        self.read_local(read)
    }

    /// Reads the local state, which may be stale, without contacting other nodes. The rules of
    /// [`ReplicatedNode::read`] apply to `read`.
    ///
    /// # Errors
    ///
    /// If applying a command has panicked.
    pub fn read_local<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, ReplicationError> {
        let stopping = CallError::Request(RequestError::NotDone(NotDone::Stopping));
        self.state.read(read).ok_or(ReplicationError::NotDone(stopping))
    }

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.running.handle.member
    }

    /// The leader, if this node knows it.
    pub fn leader(&self) -> Option<NodeId> {
        self.running.handle.replica.leadership().borrow().leader
    }

    /// The members of the cluster, as far as this node knows.
    pub fn members(&self) -> Vec<MemberStatus> {
        let membership = self.running.handle.replica.status().membership;
        self.state.members(&membership).unwrap_or_default()
    }

    /// Adds a member with this address or URL, such as `10.0.0.4:2380`, and returns its id. Then
    /// start it with [`Builder::join_existing`]. This node must listen for peers
    /// ([`Builder::listen_peer`]).
    ///
    /// # Errors
    ///
    /// See [`ReplicationError`].
    pub async fn add_member(&self, address: impl Display) -> Result<NodeId, ReplicationError> {
        let peer_urls = vec![membership::peer_url(address)];
        self.change_members(MemberChange::Add { peer_urls, is_learner: false }).await
    }

    /// Removes a member permanently. The member then stops by itself.
    ///
    /// # Errors
    ///
    /// See [`ReplicationError`].
    pub async fn remove_member(&self, id: NodeId) -> Result<(), ReplicationError> {
        self.change_members(MemberChange::Remove(id)).await.map(drop)
    }

    /// Changes the membership through the leader. Returns the id of the affected member.
    ///
    /// # Errors
    ///
    /// See [`ReplicationError`].
    pub async fn change_members(&self, change: MemberChange) -> Result<NodeId, ReplicationError> {
        if matches!(change, MemberChange::Add { .. }) && !self.running.has_transport() {
            // The new member could not join, and without it there would be no quorum.
            let text = "this node does not listen for peers: start it with \
                        `Builder::listen_peer`";
            return Err(ReplicationError::Rejected(text.to_owned()));
        }
        let error = match self.running.handle.change(change).await {
            Ok(changed) => return Ok(changed.member),
            Err(ChangeFailure::Rejected(rejection)) => {
                return Err(ReplicationError::Rejected(rejection.to_string()));
            }
            Err(ChangeFailure::Unknown) => RequestError::Unknown(Unknown::TimedOut),
            Err(ChangeFailure::NotMade) => RequestError::NotDone(NotDone::TimedOut),
        };
        Err(CallError::Request(error).into())
    }

    /// This node's Raft replica, for its status and for leader transfers.
    pub fn replica(&self) -> &ReplicaHandle<S::Reply> {
        &self.running.handle.replica
    }

    /// Waits until the node has ended, for any reason.
    pub async fn wait(&self) -> Ending {
        self.running.replica.wait().await
    }

    /// Stops the node: transfers leadership if this node is the leader, completes all pending
    /// calls, closes the connections and releases the data directory.
    pub async fn stop(&self) -> Ending {
        self.running.stop().await
    }
}

/// Settings for a node with a [`Replicated`] state.
impl<S: Replicated> Builder<S> {
    /// Keeps log and snapshots in memory too, for tests. Such a member must not be restarted, since
    /// its votes are lost; the other members reject it.
    pub fn in_memory(mut self) -> Self {
        self.settings.log = LogLocation::Memory;
        self
    }

    /// Starts the node. If it [joins](Builder::join) or there are other
    /// [initial members](Builder::initial_members), it listens for peers on its own address, unless
    /// [`Builder::listen_peer`] sets another one.
    /// On return the node is running, but there may be no leader yet; writes and reads wait for
    /// one.
    ///
    /// # Errors
    ///
    /// See [`StartError`].
    pub async fn start(self) -> Result<ReplicatedNode<S>, StartError> {
        let Builder { mut settings, initial_state } = self;
        let runtime = NodeRuntime::new()?;
        settings.prepare_joining()?;
        if settings.listen_peer.is_empty() && settings.expects_peers() {
            let own = settings.own_initial_member()?;
            let find = move || own.peer_urls.iter().map(listen_address).collect();
            let addresses = runtime.blocking::<Vec<_>, StartError>(find).await?;
            settings.listen_peer = addresses.into_iter().map(|address| (address, None)).collect();
        }
        let max_command_bytes = settings.max_command_bytes;
        let disk = directory::disk_space(&settings.data_dir, settings.disk_reserve);
        let mut opened = start::open(settings, runtime).await?;
        opened.limit_catch_up_log(disk.disk_space().ok().map(|space| space.total_bytes));
        let machine = Machine::new(initial_state, opened.bootstrap());
        let (state, records) = (machine.reader(), Arc::new(machine.reader()));
        let started = opened.run(machine, records, || Ok(BTreeMap::new())).await?;
        let (settings, node, report) = (started.settings(), &started.node.handle, &started.report);
        tracing::info!(
            name = settings.name,
            member = format!("{:x}", node.member),
            cluster = format!("{:x}", node.cluster),
            data_dir = %settings.data_dir.display(),
            ?report,
            "node opened"
        );
        let running = started.listen(None).await?;
        Ok(ReplicatedNode { running, state, max_command_bytes })
    }
}

/// The listen address for a member with this peer URL.
fn listen_address(url: &String) -> Result<ListenAddress, StartError> {
    if let Some(("unix" | "unixs", path)) = url.split_once("://") {
        return Ok(ListenAddress::Unix(path.into()));
    }
    let address = url.parse::<PeerAddress>()?.to_string();
    let found = address.to_socket_addrs().ok().and_then(|mut found| found.next());
    found.map(ListenAddress::Tcp).ok_or_else(|| {
        StartError::Config(format!(
            "cannot resolve the host of {url}: set the listen address with \
             `Builder::listen_peer`"
        ))
    })
}
