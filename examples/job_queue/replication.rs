//! All the code that replicates the queue: its state machine, and the start of a node.

use balsa_raft_replica::{Replicated, ReplicatedNode, StartError};

use crate::queue::{Command, Job, Queue};

impl Replicated for Queue {
    type Command = Command;
    type Reply = Job;

    fn apply(&mut self, command: Command) -> Job {
        self.execute(command)
    }
}

pub async fn start(
    name: &str,
    address: &str,
    join: &[String],
) -> Result<ReplicatedNode<Queue>, StartError> {
    let node = ReplicatedNode::builder().name(name).data_dir(format!("{name}.queue"));
    node.address(address).join(join).start().await
}
