//! Sends writes until their outcome is known, and groups concurrent ones into one log entry.
//!
//! For a small command, most of the cost is overhead per log entry: the bookkeeping in each worker,
//! the record in the reply table, and waking the caller from another thread. So if other writes are
//! in flight, a new write joins a group. The group's task replicates all its commands as one entry,
//! and hands out the replies.
//!
//! A group accepts commands until the previous group has completed and its callers have had a
//! chance to run. Those callers can then add their next writes to the open group. Otherwise callers
//! that write in a loop would split into small groups that never merge again. If commits are slow,
//! as between regions, a group waits at most [`MAX_GROUP_DELAY`] and is then sent while the
//! previous group is still in flight.
//!
//! Each group is sent by its own task rather than by one of its callers, because a caller's future
//! may be dropped, or not polled for a long time. The task runs on the callers' async runtime,
//! because waking them from there is fastest. So callers on different runtimes do not share a
//! group.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::machine::{
    AnyReplies, Commands, FORMAT, Outcome, PendingWrite, Session, StateMachine, UnresolvedWrite,
};
use balsa_panics::lock;
use balsa_raft_driver::request::{
    IndeterminateReason, MAX_COMMAND_BYTES, RejectReason, RequestError,
};
use bytes::Bytes;
use tokio::runtime::{Handle, Id, RuntimeFlavor};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Inner, ReplicatedNode, ReplicationError};
use balsa_raft_runtime::RETRY_BACKOFF;
use balsa_raft_runtime::environment::Executor;
use balsa_raft_runtime::{CallError, Trace, yield_now};

/// The maximum size of the encoded commands in one group.
const GROUP_BYTES: usize = 64 * 1024;
const _: () = assert!(GROUP_BYTES <= MAX_COMMAND_BYTES, "a group becomes one entry");
/// The longest time that a group waits for the previous one.
const MAX_GROUP_DELAY: Duration = Duration::from_millis(5);

/// Whether a write may be sent while disks are nearly full.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The write is sent only while a majority of the voters has enough disk space.
    IfSpace,
    /// The write is always sent, because none of its commands grows the state.
    Always,
}

/// Commands that are ready to be sent.
pub(crate) struct Write {
    pub commands: Commands,
    pub count: usize,
    pub admission: Admission,
}

/// Combines a node's concurrent single-command writes into shared log entries. `R` is the type of a
/// reply.
pub(crate) struct Groups<R> {
    node: Arc<Inner>,
    /// The groups that have not been sent yet. One [`GroupTask`] has been spawned for each.
    waiting: Mutex<VecDeque<Group<R>>>,
    /// Makes each group wait for the previous group. A group's task holds this lock until it has
    /// handed out the replies.
    turn: Arc<tokio::sync::Mutex<()>>,
}

struct Group<R> {
    /// The id of the async runtime on which the group's task runs.
    runtime: Id,
    /// Whether the group may be sent while disks are nearly full. A group is rejected as a whole,
    /// so all commands in a group must have the same [`Admission`].
    admission: Admission,
    commands: Commands,
    /// The channel for the reply to each command, in the order of the commands.
    callers: Vec<oneshot::Sender<Result<R, ReplicationError>>>,
}

impl<S: StateMachine> ReplicatedNode<S> {
    /// Encodes commands, and checks that every member supports the version that they require.
    pub(crate) async fn prepare(
        &self,
        commands: impl IntoIterator<Item = S::Command>,
    ) -> Result<Write, ReplicationError> {
        // A node that has just started may know neither the members nor the version of the data.
        // The rare waits are boxed, so that the future of every write stays small.
        let inner = &self.inner;
        let is_upgrading = inner.state.data_version() != S::VERSION;
        if is_upgrading && self.check_ready().is_err() {
            Box::pin(inner.catch_up()).await?;
        }

        let write = self.encode(commands)?;
        if is_upgrading {
            Box::pin(inner.check_version(write.commands.version)).await?;
        }
        Ok(write)
    }

    /// Encodes commands. During an upgrade, migrations convert them to the types that the current
    /// version of the data uses.
    fn encode(
        &self,
        commands: impl IntoIterator<Item = S::Command>,
    ) -> Result<Write, ReplicationError> {
        let data_version = self.inner.state.data_version();
        let empty = Commands { bytes: Vec::with_capacity(128), version: 0 };
        let mut write = Write { commands: empty, count: 0, admission: Admission::Always };
        for command in commands {
            let encoded = self.program.encode(&command, data_version, &mut write.commands);
            encoded.map_err(|error| ReplicationError::Encoding(error.into()))?;
            write.count += 1;
            if !S::frees_space(&command) {
                write.admission = Admission::IfSpace;
            }
        }

        let bytes = write.commands.bytes.len();
        if bytes > self.inner.max_command_bytes {
            return Err(ReplicationError::TooLarge { bytes, limit: self.inner.max_command_bytes });
        }
        Ok(write)
    }
}

impl Inner {
    /// Replicates commands as one entry, and retries until the request timeout.
    pub(crate) async fn replicate(
        &self,
        Write { commands, count, admission }: Write,
        key: Option<Vec<u8>>,
    ) -> Result<AnyReplies, ReplicationError> {
        let start = Instant::now();
        let is_mixed = self.state.data_version() < self.version && self.older_members.may_exist();
        let unchecked = is_mixed.then(|| Bytes::copy_from_slice(&commands.bytes));

        let has_key = key.is_some();
        let mut write = lock(&self.session).begin(commands, key);
        if has_key {
            write.expire_keys_through(self.state.keys_expired_through());
        }
        let mut guard = WriteGuard { session: &self.session, write };

        if self.is_stopping.load(Ordering::SeqCst) {
            return Err(ReplicationError::Stopped);
        }

        // The write is already registered in the session, so writes that arrive during the check
        // see a busy node and form a group.
        let mut sent_at = start;
        if let Some(commands) = unchecked {
            let checked = Box::pin(self.with_timeout(self.older_members.check(commands))).await;
            checked.ok_or(ReplicationError::TimedOut)??;
            sent_at = Instant::now();
        }

        let mut result = self.send_until_known(&mut guard.write, admission, sent_at).await;
        if let Err(ReplicationError::OutcomeUnknown(unresolved)) = &mut result {
            let cluster = self.running.handle.lineage.cluster;
            *unresolved = lock(&self.session).abandon(&guard.write, count, cluster);
        }

        self.metrics.write_seconds.record(start.elapsed());
        self.metrics.commands.increment(count as u64);
        if result.is_err() {
            self.metrics.failed_commands.increment(count as u64);
        }
        result
    }

    /// Finds out whether a write with an unknown outcome was applied, and makes sure that it cannot
    /// be applied later. The write may have been sent through another node.
    ///
    /// The caller passes the returned replies to [`UnresolvedWrite::resolution`] to get the
    /// outcome.
    pub(crate) async fn resolve(
        &self,
        unresolved: &UnresolvedWrite,
    ) -> Result<AnyReplies, ReplicationError> {
        if unresolved.cluster() != self.running.handle.lineage.cluster {
            return Err(ReplicationError::OtherCluster);
        }

        let write = lock(&self.session).begin_resolution(unresolved);
        let mut guard = WriteGuard { session: &self.session, write };

        match self.send_until_known(&mut guard.write, Admission::Always, Instant::now()).await {
            Err(ReplicationError::OutcomeUnknown(_)) => {
                Err(ReplicationError::OutcomeUnknown(Some(unresolved.clone())))
            }
            result => result,
        }
    }

    async fn send_until_known(
        &self,
        write: &mut PendingWrite,
        admission: Admission,
        start: Instant,
    ) -> Result<AnyReplies, ReplicationError> {
        let left = self.running.handle.timeout;
        let attempts = self.send_repeatedly(write, admission, start, left);
        let result = self.with_timeout(attempts).await;
        result.unwrap_or(Err(ReplicationError::OutcomeUnknown(None)))
    }

    async fn send_repeatedly(
        &self,
        write: &mut PendingWrite,
        admission: Admission,
        start: Instant,
        mut left: Duration,
    ) -> Result<AnyReplies, ReplicationError> {
        let node = &self.running.handle;
        // An attempt may be lost even if the leader does not change, so each attempt has a timeout.
        // The timeout doubles with each retry, in case the cluster is merely slow.
        let mut patience = node.election_timeout * 2;
        loop {
            // Check the disk space before each attempt, because the write may have been queued for
            // a long time. Skip the check if an earlier attempt may have been applied: the write
            // must then be retried to learn its outcome.
            if admission == Admission::IfSpace
                && !write.is_in_doubt()
                && let Some(disk_pressure) = node.disk_pressure()
            {
                return Err(ReplicationError::DiskFull { member: disk_pressure.voters[0] });
            }

            // A member may have been rolled back since the last attempt.
            self.check_no_member_is_older(write.version())
                .map_err(|error| give_up(write, error))?;

            let payload = write.payload(*self.state.applied.borrow());
            let response = node.workers.write(FORMAT, payload, patience.min(left)).await;
            let error = match response.map(|(_, outcome)| outcome) {
                Ok(Outcome::Applied(replies)) => return Ok(replies),
                Ok(Outcome::Duplicate(replies)) => {
                    self.metrics.duplicates.increment(1);
                    return Ok(replies);
                }
                Ok(Outcome::ReplyUnavailable) => return Err(ReplicationError::ReplyUnavailable),
                Ok(Outcome::TooManyKeys) => {
                    return Err(give_up(write, ReplicationError::TooManyKeys));
                }
                Ok(Outcome::Expired) if write.is_in_doubt() => {
                    return Err(ReplicationError::Expired);
                }
                // The write looked too old only because this node was lagging when it sent the
                // write. The node has caught up by now, so retry.
                Ok(Outcome::Expired) => RequestError::Rejected(RejectReason::TimedOut).into(),
                Err(error) => error,
            };

            let may_succeed = match error {
                CallError::Request(RequestError::Unknown(why)) => {
                    write.set_in_doubt();
                    patience = patience.saturating_mul(2);
                    why != IndeterminateReason::Stopping
                }
                CallError::Request(RequestError::Rejected(RejectReason::TimedOut)) => true,
                _ if error.lacks_leader() || error.is_overload() => {
                    node.wait_for_leader_change().await;
                    true
                }
                _ => false,
            };
            left = node.timeout.saturating_sub(start.elapsed());
            if !may_succeed || left < RETRY_BACKOFF {
                return Err(give_up(write, error.into()));
            }

            node.span().in_scope(|| tracing::debug!(%error, "retrying a write"));
            self.metrics.retries.increment(1);
        }
    }
}

impl<R: Send + 'static> Groups<R> {
    pub(crate) fn new(node: Arc<Inner>) -> Groups<R> {
        Groups { node, waiting: Mutex::default(), turn: Arc::default() }
    }

    /// Replicates a single command. If other writes are in flight, it may share a log entry with
    /// concurrent commands.
    pub(crate) async fn write(self: &Arc<Self>, write: Write) -> Result<R, ReplicationError> {
        if let Some(reply) = self.join_group(&write.commands, write.admission) {
            // The group's task is dropped if its runtime shuts down.
            match reply.await.unwrap_or(Err(ReplicationError::OutcomeUnknown(None))) {
                // An older member could not decode some command of the group, so nothing was sent.
                // This command may be fine, so try it on its own.
                Err(ReplicationError::Incompatible { .. }) => {}
                result => return result,
            }
        }

        // Boxed, so that the future of a grouped write stays small.
        let reply = Box::pin(self.node.replicate(write, None)).await?.downcast().pop();
        Ok(reply.expect("there is a reply for each command"))
    }

    /// Adds a command to a group, and returns the channel for its reply.
    ///
    /// Returns `None` if the caller should send the command itself. That is the case if no other
    /// write is in flight, if the command is large, or if it runs in a [`Trace`], which needs a
    /// separate entry.
    fn join_group(
        self: &Arc<Self>,
        command: &Commands,
        admission: Admission,
    ) -> Option<oneshot::Receiver<Result<R, ReplicationError>>> {
        if command.bytes.len() > GROUP_BYTES / 2 || Trace::current().is_some() {
            return None;
        }
        // Use the caller's runtime only if it is multi-threaded. A single-threaded runtime runs
        // tasks only while its owner blocks on it, so the group could stall there.
        let current = Handle::try_current().ok();
        let current =
            current.filter(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
        let own = &self.node.running.handle.runtime;
        let runtime = current.as_ref().unwrap_or(own.tokio()).id();
        let (caller, reply) = oneshot::channel();
        let mut waiting = lock(&self.waiting);
        let is_alike =
            |group: &&mut Group<_>| group.runtime == runtime && group.admission == admission;
        let turn = match waiting.iter_mut().rfind(is_alike) {
            Some(group) if group.commands.bytes.len() + command.bytes.len() <= GROUP_BYTES => {
                group.commands.append(command);
                group.callers.push(caller);
                return Some(reply);
            }
            // The last group is full. The task spawned below sends it without waiting.
            Some(_) => None,
            None if lock(&self.node.session).is_idle() && self.turn.try_lock().is_ok() => {
                return None;
            }
            None => Some(Arc::clone(&self.turn)),
        };
        waiting.push_back(Group {
            runtime,
            admission,
            commands: command.clone(),
            callers: vec![caller],
        });
        drop(waiting);
        let current = current.map(Executor::from);
        let executor = current.as_ref().unwrap_or(own);
        executor.spawn(GroupTask { groups: Some(Arc::clone(self)), runtime }.run(turn));
        Some(reply)
    }
}

/// A guard that tells the session that a write has finished, even if the caller's future is
/// dropped.
struct WriteGuard<'a> {
    session: &'a Mutex<Session>,
    write: PendingWrite,
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        lock(self.session).finish(&self.write);
    }
}

/// The task that sends one group. If its runtime shuts down first, the group's callers get an
/// error.
struct GroupTask<R> {
    /// The queue from which the task takes its group; `None` once it has done so.
    groups: Option<Arc<Groups<R>>>,
    runtime: Id,
}

impl<R> GroupTask<R> {
    /// Takes the oldest waiting group that belongs to this task's async runtime. Returns `None` if
    /// the task has already taken a group.
    fn take_group(&mut self) -> Option<(Arc<Inner>, Group<R>)> {
        let groups = self.groups.take()?;
        let mut waiting = lock(&groups.waiting);
        let oldest = waiting.iter().position(|group| group.runtime == self.runtime)?;
        Some((Arc::clone(&groups.node), waiting.remove(oldest)?))
    }
}

impl<R: 'static> GroupTask<R> {
    async fn run(mut self, turn: Option<Arc<tokio::sync::Mutex<()>>>) {
        let _turn = match (turn, &self.groups) {
            (Some(turn), Some(groups)) => tokio::select! {
                biased;
                turn = turn.lock_owned() => Some(turn),
                () = async { groups.node.running.handle.sleep(MAX_GROUP_DELAY).await } => None,
            },
            _ => None,
        };
        yield_now().await;

        let (node, group) = self.take_group().expect("there is a group for each task");
        let Group { admission, commands, mut callers, .. } = group;

        let count = callers.len();
        let all_are_gone = async {
            for caller in &mut callers {
                caller.closed().await;
            }
        };
        let result = tokio::select! {
            biased;
            result = node.replicate(Write { commands, count, admission }, None) => result,
            // Stop once all callers are gone, so that the task does not keep a dropped node
            // running.
            () = all_are_gone => return,
        };
        drop(node);

        // Errors from `send` are ignored: they only mean that the caller is gone.
        match result {
            Ok(replies) => {
                for (caller, reply) in callers.into_iter().zip(replies.downcast()) {
                    let _ = caller.send(Ok(reply));
                }
            }
            Err(error) => {
                for (position, caller) in callers.into_iter().enumerate() {
                    let _ = caller.send(Err(error.for_command(position)));
                }
            }
        }
    }
}

impl<R> Drop for GroupTask<R> {
    fn drop(&mut self) {
        self.take_group();
    }
}

/// Picks the error for a write whose last attempt has failed. If an earlier attempt may still be
/// applied, the outcome is unknown.
fn give_up(write: &PendingWrite, error: ReplicationError) -> ReplicationError {
    if write.is_in_doubt() { ReplicationError::OutcomeUnknown(None) } else { error }
}
