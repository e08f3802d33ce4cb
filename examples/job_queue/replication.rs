//! All the code that replicates the queue: its state machine, and the start of a node.

use balsa_raft::{Replicated, ReplicatedNode, StartError};

use super::queue::{Command, Job, Queue};

impl Replicated for Queue {
    type Command = Command;
    type Reply = Job;

    const VERSION: u32 = 2;

    fn apply(&mut self, command: Command) -> Job {
        self.execute(command)
    }

    fn command_version(command: &Command) -> u32 {
        match command {
            Command::Push(_) | Command::Take(_) | Command::Finish(_) | Command::Tick => 1,
            Command::Cancel(_) => 2,
        }
    }
}

pub(crate) async fn start(
    name: &str,
    address: &str,
    join: &[String],
    max_version: u32,
) -> Result<ReplicatedNode<Queue>, StartError> {
    let node = ReplicatedNode::builder().name(name).data_dir(format!("{name}.queue"));
    node.address(address)
        .join(join)
        .cluster(|cluster| cluster.max_format_version = max_version)
        .start()
        .await
}
