//! The queue itself: ordinary, deterministic code.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Queue {
    pub last_id: u64,
    pub waiting: BTreeMap<u64, String>,
    /// The jobs that workers have taken, each with its remaining ticks.
    pub taken: BTreeMap<u64, (String, u32)>,
    pub done: u64,
    /// Since version 2. The snapshots of version 1 lack it.
    #[serde(default)]
    pub cancelled: u64,
}

#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) enum Command {
    Push(String),
    /// Takes a job for this many ticks, after which another worker gets it.
    Take(u32),
    Finish(u64),
    /// A second has passed. Replicas must not read their own clocks.
    Tick,
    /// Since version 2. Drops a job that is still waiting.
    Cancel(u64),
}

/// The job that a command affected, with its id.
pub(crate) type Job = Option<(u64, String)>;

impl Queue {
    pub(crate) fn execute(&mut self, command: Command) -> Job {
        match command {
            Command::Push(job) => {
                self.last_id += 1;
                self.waiting.insert(self.last_id, job.clone());
                Some((self.last_id, job))
            }
            Command::Take(ticks) => {
                let (id, job) = self.waiting.pop_first()?;
                self.taken.insert(id, (job.clone(), ticks.max(1)));
                Some((id, job))
            }
            Command::Finish(id) => {
                let job = self.taken.remove(&id).map(|(job, _)| job);
                let job = job.or_else(|| self.waiting.remove(&id))?;
                self.done += 1;
                Some((id, job))
            }
            Command::Tick => {
                self.taken.retain(|id, (job, ticks)| {
                    *ticks -= 1;
                    if *ticks == 0 {
                        self.waiting.insert(*id, job.clone());
                    }
                    *ticks > 0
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
}
