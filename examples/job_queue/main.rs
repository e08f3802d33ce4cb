//! A replicated job queue. A job is handed out again unless a worker finishes it in time.
//!
//! ```text
//! job_queue a 127.0.0.1:7001 127.0.0.1:7101
//! job_queue b 127.0.0.1:7002 127.0.0.1:7102 127.0.0.1:7101
//! echo 'push order-17 send the invoice' | nc -N 127.0.0.1 7002
//! ```
//!
//! The requests are `push KEY JOB`, which is safe to repeat on any node; `take SECONDS`, which
//! waits for a job and reserves it for that long; `finish ID`; `cancel ID`; `count`; `versions`;
//! `members`; and `remove NAME`.
//!
//! This is version 2 of the queue, which has added `cancel`. With `QUEUE_MAX_VERSION=1` in its
//! environment, a node keeps the cluster at version 1 (docs/tutorials/upgrade.md).

#[path = "../line_server.rs"]
mod line_server;
mod queue;
mod replication;

use std::time::Duration;

use balsa_raft::{BoxError, ReplicatedNode};
use queue::{Command, Queue};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let args: Vec<String> = std::env::args().collect();
    let [_, name, client_address, peer_address, join @ ..] = &args[..] else {
        return Err("usage: job_queue NAME CLIENT_ADDRESS PEER_ADDRESS [MEMBER_TO_JOIN]...".into());
    };
    let max_version =
        std::env::var("QUEUE_MAX_VERSION").map_or(Ok(u32::MAX), |text| text.parse())?;
    let node = replication::start(name, peer_address, join, max_version).await?;
    let handle = node.clone();
    tokio::select! {
        failed = line_server::serve(client_address, move |line| respond(handle.clone(), line)) => failed,
        _ = node.while_leader(|_term| tick(&node)) => Ok(node.wait().await?),
    }
}

/// Counts down the leases of taken jobs.
async fn tick(node: &ReplicatedNode<Queue>) {
    while node.wait_for(|queue| queue.taken.keys().next().copied()).await.is_ok() {
        tokio::time::sleep(Duration::from_secs(1)).await;
        // A lost tick only extends the leases.
        let _ = node.write(Command::Tick).await;
    }
}

async fn respond(node: ReplicatedNode<Queue>, line: String) -> Result<String, BoxError> {
    let job = match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
        ["push", key, job] => node.write_with_key(key, Command::Push(job.to_owned())).await?,
        ["finish", id] => node.write(Command::Finish(id.parse()?)).await?,
        ["cancel", id] => node.write(Command::Cancel(id.parse()?)).await?,
        ["take", seconds] => loop {
            let take = Command::Take(seconds.parse()?);
            node.wait_for(|queue| queue.waiting.keys().next().copied()).await?;
            // Another worker may be faster.
            if let Some(job) = node.write(take).await? {
                break Some(job);
            }
        },
        ["count"] => {
            let describe = |Queue { waiting, taken, done, cancelled, .. }: &Queue| {
                let waiting = waiting.len();
                let taken = taken.len();
                format!("{waiting} waiting, {taken} taken, {done} done, {cancelled} cancelled")
            };
            return Ok(node.read(describe).await?);
        }
        ["versions"] => return Ok(format!("{:?}", node.format_versions())),
        _ => return line_server::administer(&node, &line).await,
    };
    let (id, job) = job.ok_or("no such job")?;
    Ok(format!("{id} {job}"))
}
