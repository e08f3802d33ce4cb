//! Balsa's engine, as a [`Cluster`].

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use balsa_raft::raft_core::SnapshotMeta;
use balsa_raft::raft_storage::memory::{MemoryLog, MemoryLogDisk};
use balsa_raft::raft_storage::{LogDirectory, LogFactory, LogStore, StorageError};
use balsa_raft::{Codec, MessagePack, Postcard, Replicated, ReplicatedNode, StartError};
use balsa_raft_net::local::LocalNetwork;
use balsa_testkit::ports;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::{BoxError, Cluster, Command, Mode, measure};

/// Variations of Balsa's cluster. The default is what a program gets without any settings.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct Options {
    /// The encoding of the commands
    #[arg(long, value_enum, default_value = "messagepack")]
    pub encoding: Encoding,
    /// The number of idle `wait_for` callers on the leader
    #[arg(long, default_value_t = 0)]
    pub waiters: u32,
    /// Give the followers an older version of the program, as during an upgrade
    #[arg(long)]
    pub mixed: bool,
}

/// The encoding of the commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Encoding {
    /// MessagePack, the default of a state machine
    #[default]
    Messagepack,
    /// Postcard
    Postcard,
}

trait CountCodec: Codec + Clone + Default + Send + Sync + 'static {}

impl CountCodec for MessagePack {}
impl CountCodec for Postcard {}

/// The number of applied commands, which are encoded with `C`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(bound = "")]
struct Count<C, const VERSION: u32>(u64, PhantomData<C>);

impl<C, const VERSION: u32> PartialEq for Count<C, VERSION> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<C: CountCodec, const VERSION: u32> Replicated for Count<C, VERSION> {
    type Command = Command;
    type Reply = u64;

    const VERSION: u32 = VERSION;

    fn apply(&mut self, _command: Command) -> u64 {
        self.0 += 1;
        self.0
    }

    fn codec() -> impl Codec {
        C::default()
    }
}

/// Keeps the entries of one node as they are, so that no log format is measured.
#[derive(Default)]
struct MemoryLogFactory(MemoryLogDisk);

impl LogFactory for MemoryLogFactory {
    fn name(&self) -> &str {
        "memory"
    }

    fn create(&self, _: &mut LogDirectory, bootstrap: &SnapshotMeta) -> Result<(), StorageError> {
        MemoryLog::open(&self.0, bootstrap.clone());
        Ok(())
    }

    fn open(&self, _: LogDirectory) -> Result<Box<dyn LogStore>, StorageError> {
        Ok(Box::new(MemoryLog::open(&self.0, SnapshotMeta::default())))
    }
}

/// Starts a cluster, and [measures](measure) it. The data directories are in the system's temporary
/// directory.
///
/// # Errors
///
/// If a node cannot start, or the measurement fails.
pub async fn run(
    mode: Mode,
    options: Options,
    clients: u32,
    duration: Duration,
) -> Result<f64, BoxError> {
    let Options { encoding, waiters, mixed } = options;
    match (encoding, mixed) {
        (Encoding::Messagepack, false) => {
            run_with::<MessagePack, 1>(mode, clients, waiters, duration).await
        }
        (Encoding::Messagepack, true) => {
            run_with::<MessagePack, 2>(mode, clients, waiters, duration).await
        }
        (Encoding::Postcard, false) => {
            run_with::<Postcard, 1>(mode, clients, waiters, duration).await
        }
        (Encoding::Postcard, true) => {
            run_with::<Postcard, 2>(mode, clients, waiters, duration).await
        }
    }
}

async fn run_with<C: CountCodec, const LEADER_VERSION: u32>(
    mode: Mode,
    clients: u32,
    waiters: u32,
    duration: Duration,
) -> Result<f64, BoxError> {
    let hosts = Hosts {
        mode,
        directory: tempfile::tempdir()?,
        network: LocalNetwork::default(),
        members: ["a", "b", "c"].map(|name| (name, ports::address().to_string())),
    };
    let leader = hosts.start::<Count<C, LEADER_VERSION>>(0).await?;
    let followers = [hosts.start::<Count<C, 1>>(1).await?, hosts.start(2).await?];
    leader.read(|_| ()).await?;
    if let Some(elected) = followers.iter().find(|node| leader.leader() == Some(node.id())) {
        elected.transfer_leadership(Some(leader.id())).await?;
    }
    leader.read(|_| ()).await?;

    let mut idle = JoinSet::new();
    for _ in 0..waiters {
        let leader = leader.clone();
        idle.spawn(
            async move { leader.wait_for(|count| (count.0 == u64::MAX).then_some(())).await },
        );
    }

    measure(Nodes { leader, followers }, clients, duration).await
}

struct Nodes<C: CountCodec, const LEADER_VERSION: u32> {
    leader: ReplicatedNode<Count<C, LEADER_VERSION>>,
    followers: [ReplicatedNode<Count<C, 1>>; 2],
}

impl<C: CountCodec, const LEADER_VERSION: u32> Cluster for Nodes<C, LEADER_VERSION> {
    async fn write(&self, command: Command) -> Result<(), BoxError> {
        self.leader.write(command).await?;
        Ok(())
    }

    async fn counts(&self) -> Result<Vec<u64>, BoxError> {
        let mut counts = vec![self.leader.read(|count| count.0).await?];
        for node in &self.followers {
            counts.push(node.read(|count| count.0).await?);
        }
        Ok(counts)
    }

    async fn stop(&self) -> Result<(), BoxError> {
        self.leader.stop().await?;
        for node in &self.followers {
            node.stop().await?;
        }
        Ok(())
    }
}

/// Where the nodes run.
struct Hosts {
    mode: Mode,
    directory: tempfile::TempDir,
    network: LocalNetwork,
    members: [(&'static str, String); 3],
}

impl Hosts {
    async fn start<S: Replicated + Default>(
        &self,
        number: usize,
    ) -> Result<ReplicatedNode<S>, StartError> {
        let (name, address) = &self.members[number];
        let node = ReplicatedNode::builder()
            .name(*name)
            .initial_members(self.members.clone())
            .cluster(|cluster| cluster.max_format_version = 1);
        let node = match self.mode {
            Mode::Memory => node
                .in_memory()
                .storage(|storage| storage.log_store = Some(Arc::new(MemoryLogFactory::default()))),
            Mode::Disk | Mode::Durable => node.data_dir(self.directory.path().join(name)),
        };
        let node = match self.mode {
            Mode::Memory | Mode::Disk => {
                node.network(|config| config.transport = Some(self.network.transport(address)))
            }
            Mode::Durable => node,
        };
        node.start().await
    }
}
