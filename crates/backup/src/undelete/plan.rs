//! Compares spooled keys with the cluster's, and writes those that differ.
//!
//! Each write is conditional on what the comparison has seen. So a key that a client writes in the
//! meantime is never overwritten, and it is safe to repeat a write.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use balsa_client::kv::{
    Compare, KeyValue, KvError, PutRequest, RequestOp, ResponseOp, Revision, TxnRequest,
};
use balsa_client::{Client, Consistency};

use super::kubernetes::{Mark, Metadata};
use super::leases::Leases;
use super::order::{Order, Ownership};
use super::spool::{Slot, Spool};
use super::{Deletion, Progress, Report};
use crate::error::Error;

/// The most keys in a transaction. It is within the default of `--max-txn-ops`, with room for the
/// nested operations.
const BATCH_KEYS: usize = 120;

/// The most bytes in a transaction of several keys. It is within the default of
/// `--max-request-bytes`.
const BATCH_BYTES: usize = 1 << 20;

/// The pause between two [stages](super::order), in which Kubernetes' garbage collector learns of
/// the objects so far. It usually takes milliseconds, but cannot be observed.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// What happens to a key that differs from the cluster's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// The key is missing, and comes back.
    Restore,
    /// The key exists with another value or lease, which is replaced.
    Overwrite,
    /// The key exists with another value or lease, which stays.
    Keep,
    /// The key is left out, because its lease has ended.
    LeaseEnded,
    /// The key is left out, because Kubernetes had already begun to delete this version.
    Terminating,
}

/// The writes that bring keys back. [`Undelete::plan`](super::Undelete::plan) returns it.
#[derive(Debug)]
pub struct Plan {
    client: Client,
    /// The keys to write.
    spool: Spool,
    /// For each of the spool's keys, its mod revision in the cluster when it was compared.
    expected: Vec<Revision>,
    /// The number of the spool's keys that have been dealt with.
    done: usize,
    /// The values of `done` at which the writes still have to pause, ascending.
    pauses: VecDeque<usize>,
    unchanged: u64,
    planned: BTreeMap<Action, u64>,
    applied: BTreeMap<Action, u64>,
}

impl Plan {
    pub(super) async fn new<E: From<Error>>(
        client: &Client,
        mut spool: Spool,
        may_overwrite: bool,
        report: Report<'_, E>,
    ) -> Result<Plan, E> {
        let mut planned = BTreeMap::new();
        let mut unchanged = 0;
        let mut expected = Vec::new();
        let mut ownership = Ownership::default();

        let mut comparison = Comparison::new(client);
        while let Some(pairs) = comparison.next(&spool).await? {
            let mut actions = Vec::new();
            for (index, Pair { old, live }) in (comparison.done - pairs.len()..).zip(pairs) {
                if live.as_ref().is_some_and(|live| is_same(live, &old)) {
                    unchanged += 1;
                    continue;
                }

                let metadata = Metadata::of(&old.value);
                let action = match &live {
                    _ if metadata.as_ref().is_some_and(|old| old.marked_at.is_some()) => {
                        Action::Terminating
                    }
                    Some(live) if !may_overwrite => {
                        reject_terminating_namespace(live)?;
                        Action::Keep
                    }
                    _ if !comparison.leases.exists(old.lease) => Action::LeaseEnded,
                    Some(_) => Action::Overwrite,
                    None => Action::Restore,
                };

                if let (Action::Restore, Some(metadata)) = (action, &metadata) {
                    ownership.add(expected.len(), metadata);
                }
                if matches!(action, Action::Restore | Action::Overwrite) {
                    // The slots up to `index` are not read again, so the writes can take their place.
                    spool.slots[expected.len()] = spool.slots[index];
                    expected.push(live.map_or(Revision::NONE, |live| live.mod_revision));
                }
                *planned.entry(action).or_default() += 1;
                actions.push((action, old.key));
            }
            report(&actions)?;
        }

        spool.slots.truncate(expected.len());
        let mut pauses = VecDeque::new();
        if let Some(Order { keys, pauses: at }) = ownership.order(expected.len()) {
            spool.slots = keys.iter().map(|key| spool.slots[*key]).collect();
            expected = keys.iter().map(|key| expected[*key]).collect();
            pauses = at.into();
        }

        let (client, applied) = (client.clone(), BTreeMap::new());
        Ok(Plan { client, spool, expected, done: 0, pauses, unchanged, planned, applied })
    }

    /// The revision whose state comes back.
    pub fn revision(&self) -> Revision {
        self.spool.revision
    }

    /// The number of keys that the cluster still has, with the same value and lease.
    pub fn unchanged(&self) -> u64 {
        self.unchanged
    }

    /// The number of keys for which this action is planned.
    pub fn planned(&self, action: Action) -> u64 {
        self.planned.get(&action).copied().unwrap_or(0)
    }

    /// The number of planned writes that have had this outcome so far. It is [`Action::Keep`] if a
    /// client has changed the key since the comparison.
    pub fn applied(&self, action: Action) -> u64 {
        self.applied.get(&action).copied().unwrap_or(0)
    }

    /// Makes the writes, in batches. `report` receives each key that is not written after all.
    ///
    /// This method is cancel safe, but the outcome of the last batch is unknown then.
    ///
    /// # Errors
    ///
    /// A write or `report` has failed, or the temporary file cannot be read.
    pub async fn apply<E: From<Error>>(
        &mut self,
        progress: Progress<'_>,
        report: Report<'_, E>,
    ) -> Result<(), E> {
        let mut max_keys = BATCH_KEYS;
        while self.done < self.expected.len() {
            if self.pauses.front() == Some(&self.done) {
                tokio::time::sleep(SETTLING_TIME).await;
                self.pauses.pop_front();
            }
            let stage_keys = self.pauses.front().map_or(usize::MAX, |pause| pause - self.done);
            let kvs = read_batch(&self.spool, self.done, max_keys.min(stage_keys))?;
            let expected = &self.expected[self.done..];

            let outcomes = match write(&self.client, &kvs, expected).await {
                Ok(outcomes) => outcomes,
                Err(error) if kvs.len() > 1 && may_fit_if_smaller(&error) => {
                    max_keys = kvs.len() / 2;
                    continue;
                }
                Err(balsa_client::Error::Request(KvError::LeaseNotFound)) => {
                    vec![Action::LeaseEnded]
                }
                Err(error) => return Err(Error::from(error).into()),
            };

            self.done += kvs.len();
            let mut left_out = Vec::new();
            for (outcome, kv) in outcomes.into_iter().zip(kvs) {
                *self.applied.entry(outcome).or_default() += 1;
                if !matches!(outcome, Action::Restore | Action::Overwrite) {
                    left_out.push((outcome, kv.key));
                }
            }
            report(&left_out)?;

            max_keys = grow(max_keys);
            progress(self.done as f64 / self.expected.len() as f64);
        }
        Ok(())
    }
}

/// The spooled keys that have been deleted since their revision, including those that exist again.
pub(super) async fn deleted_since(
    client: &Client,
    spool: &Spool,
) -> Result<Option<Deletion>, Error> {
    let revision = spool.revision + 1;
    let mut deletion = None;
    let mut comparison = Comparison::new(client);
    while let Some(pairs) = comparison.next(spool).await? {
        for Pair { old, live } in pairs {
            if live.is_none_or(|live| live.create_revision != old.create_revision)
                && comparison.leases.exists(old.lease)
                && Mark::of(&old.value).is_none()
            {
                let new =
                    || Deletion { revision, time: None, keys: 0, first_key: old.key[..].into() };
                deletion.get_or_insert_with(new).keys += 1;
            }
        }
    }
    Ok(deletion)
}

/// A spooled key, and the cluster's key of that name.
struct Pair {
    old: KeyValue,
    live: Option<KeyValue>,
}

/// Reads the cluster's counterparts of the spooled keys, and looks up the spooled keys' leases.
struct Comparison<'a> {
    client: &'a Client,
    leases: Leases<'a>,
    /// The number of keys that have been read.
    done: usize,
    max_keys: usize,
}

impl<'a> Comparison<'a> {
    fn new(client: &'a Client) -> Comparison<'a> {
        Comparison { client, leases: Leases::new(client), done: 0, max_keys: BATCH_KEYS }
    }

    async fn next(&mut self, spool: &Spool) -> Result<Option<Vec<Pair>>, Error> {
        while self.done < spool.slots.len() {
            let kvs = read_batch(spool, self.done, self.max_keys)?;
            let gets = kvs.iter().map(|kv| RequestOp::get(kv.key.clone()));
            let txn = gets.fold(TxnRequest::new(), TxnRequest::then);

            let responses = match self.client.txn(txn, Consistency::Linearizable).await {
                Err(error) if kvs.len() > 1 && may_fit_if_smaller(&error) => {
                    self.max_keys = kvs.len() / 2;
                    continue;
                }
                response => response?.responses,
            };

            self.leases.look_up(kvs.iter().map(|kv| kv.lease)).await?;
            self.done += kvs.len();
            self.max_keys = grow(self.max_keys);
            let pair = |(old, response)| Pair { old, live: found(response) };
            return Ok(Some(kvs.into_iter().zip(responses).map(pair).collect()));
        }
        Ok(None)
    }
}

/// Writes each key whose mod revision is the expected one, in one transaction.
async fn write(
    client: &Client,
    kvs: &[KeyValue],
    expected: &[Revision],
) -> Result<Vec<Action>, balsa_client::Error> {
    let writes = kvs.iter().zip(expected).map(|(kv, expected)| {
        let put =
            PutRequest { lease: kv.lease, ..PutRequest::new(kv.key.clone(), kv.value.clone()) };
        TxnRequest::new().when(Compare::mod_revision_is(kv.key.clone(), *expected)).then(put)
    });
    let txn = writes.fold(TxnRequest::new(), TxnRequest::then);
    let responses = client.txn(txn, Consistency::Linearizable).await?.responses;

    let outcome = |(response, expected): (ResponseOp, &Revision)| match response {
        ResponseOp::Txn(txn) if txn.succeeded && *expected == Revision::NONE => Action::Restore,
        ResponseOp::Txn(txn) if txn.succeeded => Action::Overwrite,
        _ => Action::Keep,
    };
    Ok(responses.into_iter().zip(expected).map(outcome).collect())
}

/// Reads up to `max_keys` keys from the slot `first` on, and at least one.
fn read_batch(spool: &Spool, first: usize, max_keys: usize) -> Result<Vec<KeyValue>, Error> {
    let mut bytes = 0;
    let fits = |slot: &&Slot| {
        let is_first = bytes == 0;
        bytes += slot.bytes;
        is_first || bytes <= BATCH_BYTES
    };
    let slots = spool.slots[first..].iter().take(max_keys).take_while(fits);
    slots.map(|slot| spool.read(slot)).collect()
}

/// The size of the batch after one that has succeeded. It grows slowly, since the cluster may have
/// lower limits than the default ones.
fn grow(max_keys: usize) -> usize {
    BATCH_KEYS.min(max_keys + 1)
}

/// Whether a part of a rejected batch may be accepted.
fn may_fit_if_smaller(error: &balsa_client::Error) -> bool {
    use balsa_client::Error::{ReadTooLarge, Request, TooLarge};
    matches!(
        error,
        TooLarge
            | ReadTooLarge { .. }
            | Request(KvError::TooLarge | KvError::TooManyOps | KvError::LeaseNotFound)
    )
}

fn found(response: ResponseOp) -> Option<KeyValue> {
    match response {
        ResponseOp::Range(mut range) => range.kvs.pop(),
        _ => None,
    }
}

fn is_same(live: &KeyValue, old: &KeyValue) -> bool {
    live.value == old.value && live.lease == old.lease
}

fn reject_terminating_namespace(live: &KeyValue) -> Result<(), Error> {
    match Mark::of(&live.value).and_then(|mark| mark.namespace) {
        None => Ok(()),
        Some(name) => Err(Error::Rejected(format!(
            "Kubernetes is still deleting the namespace {name:?}, and would delete its objects \
             again: wait until it is gone. If it is stuck, overwrite it"
        ))),
    }
}
