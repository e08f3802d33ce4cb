//! Version 3 of the job queue, which records the worker that has taken a job. That changes the type
//! of a command and of a field.

use std::collections::BTreeMap;

use balsa_raft::{Migration, Replicated};
use serde::{Deserialize, Serialize};

use super::queue::{self as v2, Job};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Queue {
    last_id: u64,
    pub waiting: BTreeMap<u64, String>,
    pub taken: BTreeMap<u64, Lease>,
    pub done: u64,
    pub cancelled: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Lease {
    job: String,
    ticks: u32,
    pub worker: Option<String>,
}

#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) enum Command {
    Push(String),
    Take { ticks: u32, worker: Option<String> },
    Finish(u64),
    Tick,
    Cancel(u64),
}

impl Replicated for Queue {
    type Command = Command;
    type Reply = Job;

    const VERSION: u32 = 3;

    fn apply(&mut self, command: Command) -> Job {
        match command {
            Command::Push(job) => {
                self.last_id += 1;
                self.waiting.insert(self.last_id, job.clone());
                Some((self.last_id, job))
            }
            Command::Take { ticks, worker } => {
                let (id, job) = self.waiting.pop_first()?;
                self.taken.insert(id, Lease { job: job.clone(), ticks: ticks.max(1), worker });
                Some((id, job))
            }
            Command::Finish(id) => {
                let job = self.taken.remove(&id).map(|lease| lease.job);
                let job = job.or_else(|| self.waiting.remove(&id))?;
                self.done += 1;
                Some((id, job))
            }
            Command::Tick => {
                self.taken.retain(|id, lease| {
                    lease.ticks -= 1;
                    if lease.ticks == 0 {
                        self.waiting.insert(*id, lease.job.clone());
                    }
                    lease.ticks > 0
                });
                None
            }
            Command::Cancel(id) => {
                let job = self.waiting.remove(&id)?;
                self.cancelled += 1;
                Some((id, job))
            }
        }
    }

    fn command_version(command: &Command) -> u32 {
        if matches!(command, Command::Cancel(_)) { 2 } else { 1 }
    }

    fn migrations() -> Vec<Migration<Queue>> {
        vec![
            Migration::commands(2, upgrade_command, downgrade_command),
            Migration::state(2, upgrade_state, downgrade_state),
        ]
    }
}

fn upgrade_command(command: v2::Command) -> Command {
    match command {
        v2::Command::Push(job) => Command::Push(job),
        v2::Command::Take(ticks) => Command::Take { ticks, worker: None },
        v2::Command::Finish(id) => Command::Finish(id),
        v2::Command::Tick => Command::Tick,
        v2::Command::Cancel(id) => Command::Cancel(id),
    }
}

fn downgrade_command(command: &Command) -> Option<v2::Command> {
    match command {
        Command::Push(job) => Some(v2::Command::Push(job.clone())),
        Command::Take { ticks, worker: None } => Some(v2::Command::Take(*ticks)),
        Command::Take { worker: Some(_), .. } => None,
        Command::Finish(id) => Some(v2::Command::Finish(*id)),
        Command::Tick => Some(v2::Command::Tick),
        Command::Cancel(id) => Some(v2::Command::Cancel(*id)),
    }
}

fn upgrade_state(old: v2::Queue) -> Queue {
    let v2::Queue { last_id, waiting, taken, done, cancelled } = old;
    let lease = |(id, (job, ticks))| (id, Lease { job, ticks, worker: None });
    Queue { last_id, waiting, taken: taken.into_iter().map(lease).collect(), done, cancelled }
}

fn downgrade_state(new: &Queue) -> v2::Queue {
    let Queue { last_id, waiting, taken, done, cancelled } = new.clone();
    let taken = taken.into_iter().map(|(id, lease)| (id, (lease.job, lease.ticks))).collect();
    v2::Queue { last_id, waiting, taken, done, cancelled }
}
