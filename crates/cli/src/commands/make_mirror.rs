//! `make-mirror`: copies all keys to another cluster, and then every change.
//!
//! The mirror first copies all keys at one revision. Each later revision then becomes one
//! transaction at the destination. If either cluster is temporarily unreachable, the mirror resumes
//! where it stopped. If the source has compacted the missing changes, all keys are copied again,
//! and keys deleted in the meantime are deleted at the destination. This requires keeping all
//! copied keys (without values) in memory.
//!
//! The destination user also needs read permission on the keys; see [`Destination`].

use std::cell::Cell;
use std::collections::HashSet;
use std::time::Duration;

use balsa_proto::etcdserverpb::compare::{CompareResult, TargetUnion};
use balsa_proto::etcdserverpb::request_op::Request;
use balsa_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchResponse,
};
use balsa_proto::mvccpb::KeyValue;
use balsa_proto::mvccpb::event::EventType;
use bytes::Bytes;
use tokio::time::{MissedTickBehavior, interval};

use super::watch::{COMPACTED, cancel_reason};
use super::{bad_arguments, bytes};
use crate::args::{GlobalFlags, MakeMirrorArgs};
use crate::connection::{self, RequestKind, Servers};
use crate::failure::{ExitKind, Failure, RetryPolicy};
use crate::request::{compare, get_prefix, prefix_end, range_start, txn_op};
use crate::settings::{Settings, TlsFlags, credentials, split_endpoints};
use crate::terminal;

/// The number of keys per page.
const PAGE_KEYS: i64 = 1000;

/// The size in bytes at which a transaction is split. Servers accept 1.5 MiB by default.
const TXN_BYTES: usize = 1_500_000;

/// An upper bound on an operation's size in bytes, excluding its key and value.
const OPERATION_BYTES: usize = 32;

/// The interval at which the number of copied changes is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Copies until an error occurs or a signal arrives.
///
/// # Errors
/// The arguments are invalid, or either cluster rejects a request.
pub(crate) async fn run(globals: &GlobalFlags, args: &MakeMirrorArgs) -> Result<(), Failure> {
    let [word] = args.words.as_slice() else {
        return Err(bad_arguments("make-mirror takes one destination argument"));
    };

    let source = Settings::resolve(globals)?;
    let tls = TlsFlags {
        cacert: args.dest_cacert.clone(),
        cert: args.dest_cert.clone(),
        key: args.dest_key.clone(),
        skips_verification: false,
        server_name: None,
        is_required: !args.dest_insecure_transport,
    };

    let destination = Settings {
        tls: tls.load()?,
        endpoints: split_endpoints(&[word.to_string_lossy().into_owned()]),
        token: None,
        user: credentials(args.dest_user.clone(), args.dest_password.clone(), None)?,
        ..source.clone()
    };

    let prefix = bytes(&args.prefix);
    let new_prefix = match (args.no_dest_prefix, args.dest_prefix.is_empty()) {
        (true, false) => {
            return Err(bad_arguments(
                "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
            ));
        }
        (true, true) => Bytes::new(),
        (false, true) => prefix.clone(),
        (false, false) => bytes(&args.dest_prefix),
    };

    let total = Cell::new(0);
    let mut mirror = Mirror {
        reader: Servers::new(&source, &source.endpoints)?,
        source,
        prefix,
        destination: Destination {
            servers: Servers::new(&destination, &destination.endpoints)?,
            range: [range_start(&new_prefix), prefix_end(&new_prefix)],
            compared: None,
            max_operations: usize::try_from(args.max_txn_ops).unwrap_or(usize::MAX).max(1),
            operations: Vec::new(),
            bytes: 0,
            last_put: None,
            total: &total,
        },
        new_prefix,
        copied: HashSet::new(),
    };

    tokio::select! {
        outcome = mirror.run(args.rev) => outcome,
        outcome = report(&total) => outcome,
    }
}

/// Periodically prints the number of copied changes.
async fn report(total: &Cell<u64>) -> Result<(), Failure> {
    let mut ticks = interval(REPORT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The first tick completes immediately.
    ticks.tick().await;
    loop {
        ticks.tick().await;
        terminal::print(format!("{}\n", total.get()).as_bytes())?;
    }
}

struct Mirror<'a> {
    source: Settings,
    /// The servers of the source cluster, from which the keys are read.
    reader: Servers,
    prefix: Bytes,
    destination: Destination<'a>,
    /// The prefix of the keys at the destination.
    new_prefix: Bytes,
    /// The keys that this process has written to the destination and not deleted.
    copied: HashSet<Bytes>,
}

impl Mirror<'_> {
    /// Copies everything, or only the changes starting at `revision`.
    async fn run(&mut self, revision: i64) -> Result<(), Failure> {
        // As in etcdctl, revision 1 means everything.
        if revision > 1 {
            self.follow(revision).await?;
            return Err(Failure::new(ExitKind::Error, COMPACTED)
                .with_hint("without --rev, all keys are copied again"));
        }

        loop {
            let revision = self.copy_all().await?;
            self.follow(revision + 1).await?;
            terminal::print_note(
                "changes were compacted before they were copied: copying all keys",
            );
        }
    }

    /// Copies all keys at one revision, and returns that revision. Deletes previously copied keys
    /// that no longer exist.
    async fn copy_all(&mut self) -> Result<i64, Failure> {
        let mut copied_before = std::mem::take(&mut self.copied);
        let revision = loop {
            match self.copy_pages().await {
                // The history was compacted during the copy.
                Err(failure) if failure.message() == COMPACTED => {
                    // A key may occur only once per transaction, so the next pass starts a new one.
                    self.destination.flush().await?;
                    copied_before.extend(self.copied.drain());
                }
                outcome => break outcome?,
            }
        };

        for key in copied_before.difference(&self.copied) {
            self.destination.delete(key.clone()).await?;
        }

        self.destination.flush().await?;
        Ok(revision)
    }

    async fn copy_pages(&mut self) -> Result<i64, Failure> {
        let mut request = RangeRequest { limit: PAGE_KEYS, ..get_prefix(&self.prefix) };
        loop {
            let page = self.reader.request_with_failover(RequestKind::Read, async |connection| {
                Ok(connection.kv().range(request.clone()).await?.into_inner())
            });
            let page = page.await?;

            // All pages are read at the revision of the first one.
            if request.revision == 0 {
                request.revision = page.header.map_or(0, |header| header.revision);
            }

            let last = page.kvs.last().map(|kv| kv.key.clone());
            for kv in page.kvs {
                self.put(kv).await?;
            }

            match last {
                Some(last) if page.more => request.key = [&last[..], b"\0"].concat().into(),
                _ => break,
            }
        }

        self.destination.flush().await?;
        Ok(request.revision)
    }

    /// Watches the source from `revision` on, and copies each change. Returns `Ok` only if the
    /// source has compacted changes that were not copied yet.
    async fn follow(&mut self, revision: i64) -> Result<(), Failure> {
        let request = WatchCreateRequest {
            key: range_start(&self.prefix),
            range_end: prefix_end(&self.prefix),
            start_revision: revision,
            ..Default::default()
        };

        let mut watcher = connection::watch(&self.source, request)?;
        loop {
            let response = watcher.next().await?;
            if response.compact_revision > 0 {
                return Ok(());
            }
            if response.canceled {
                return Err(Failure::new(ExitKind::Error, cancel_reason(&response)));
            }

            self.copy_changes(response).await?;
        }
    }

    /// Copies a batch of events, with one transaction per revision.
    async fn copy_changes(&mut self, response: WatchResponse) -> Result<(), Failure> {
        let mut revision = 0;
        for event in response.events {
            let Some(kv) = event.kv else { continue };
            if kv.mod_revision != revision {
                self.destination.flush().await?;
                revision = kv.mod_revision;
            }

            if event.r#type == EventType::Delete as i32 {
                let key = self.renamed(&kv.key);
                self.copied.remove(&key);
                self.destination.delete(key).await?;
            } else {
                self.put(kv).await?;
            }
        }

        self.destination.flush().await
    }

    async fn put(&mut self, kv: KeyValue) -> Result<(), Failure> {
        let key = self.renamed(&kv.key);
        self.copied.insert(key.clone());
        self.destination.put(key, kv.value).await
    }

    /// Maps a source key to its destination key.
    fn renamed(&self, key: &[u8]) -> Bytes {
        let rest = key.strip_prefix(&self.prefix[..]).unwrap_or(key);
        [&self.new_prefix[..], rest].concat().into()
    }
}

/// The destination cluster, and its pending transaction.
///
/// A transaction that gets no response is retried. The first attempt could still commit much later,
/// and overwrite newer values. So each transaction is guarded by a comparison on one key:
///
/// 1. It commits only if the key has not changed since the last response.
/// 2. Before a retry, the key is rewritten with its current value. This changes its revision, so
///    earlier attempts can no longer commit.
///
/// If the destination has no keys, the comparison checks that there are still none. This guard is
/// weaker: a late transaction can commit if all keys were deleted in the meantime.
struct Destination<'a> {
    servers: Servers,
    /// The start and end of the mirrored range.
    range: [Bytes; 2],
    /// The key that guards the next transaction, and its expected mod revision. It is `None` if the
    /// destination has no keys in the range.
    compared: Option<(Bytes, i64)>,
    max_operations: usize,
    operations: Vec<RequestOp>,
    /// The size of `operations` in bytes.
    bytes: usize,
    /// The key of the last put in `operations`.
    last_put: Option<Bytes>,
    /// The number of copied changes.
    total: &'a Cell<u64>,
}

impl Destination<'_> {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        let bytes = key.len() + value.len();
        let put = PutRequest { key: key.clone(), value, ..Default::default() };
        self.add(Request::RequestPut(put), bytes).await?;
        self.last_put = Some(key);
        Ok(())
    }

    async fn delete(&mut self, key: Bytes) -> Result<(), Failure> {
        let bytes = key.len();
        let delete = DeleteRangeRequest { key, ..Default::default() };
        self.add(Request::RequestDeleteRange(delete), bytes).await
    }

    /// Adds an operation to the transaction. If the transaction is full, commits it first.
    async fn add(&mut self, operation: Request, bytes: usize) -> Result<(), Failure> {
        let bytes = bytes + OPERATION_BYTES;
        if self.operations.len() >= self.max_operations || self.bytes + bytes > TXN_BYTES {
            self.flush().await?;
        }
        self.operations.push(txn_op(operation));
        self.bytes += bytes;
        Ok(())
    }

    /// Commits the transaction.
    async fn flush(&mut self) -> Result<(), Failure> {
        if self.operations.is_empty() {
            return Ok(());
        }
        if self.compared.is_none() {
            self.fence().await?;
        }

        let operations = std::mem::take(&mut self.operations);
        self.bytes = 0;

        let response = loop {
            let txn = self.guarded(operations.clone());
            let sent = self.servers.request(RequestKind::Write, async |connection| {
                Ok(connection.kv().txn(txn.clone()).await?.into_inner())
            });
            match sent.await {
                Ok(response) if response.succeeded => break response,
                Err(failure) if failure.retry == RetryPolicy::Never => return Err(failure),
                // The outcome is unknown, or another client has changed the key.
                _ => self.fence().await?,
            }
        };

        if let Some(key) = self.last_put.take() {
            let revision = response.header.map_or(0, |header| header.revision);
            self.compared = Some((key, revision));
        }

        self.total.set(self.total.get() + operations.len() as u64);
        Ok(())
    }

    /// A transaction that runs `success` only if the compared key is unchanged.
    fn guarded(&self, success: Vec<RequestOp>) -> TxnRequest {
        let modified_at = |key: &Bytes, revision| {
            compare(key.clone(), CompareResult::Equal, TargetUnion::ModRevision(revision))
        };
        let [first, end] = &self.range;
        let guard = match &self.compared {
            Some((key, revision)) => modified_at(key, *revision),
            None => Compare { range_end: end.clone(), ..modified_at(first, 0) },
        };
        TxnRequest { compare: vec![guard], success, failure: Vec::new() }
    }

    /// Makes sure that earlier attempts of the transaction can no longer commit, and picks the key
    /// that guards the next attempt.
    async fn fence(&mut self) -> Result<(), Failure> {
        if let Some((key, _)) = &self.compared {
            let touch = PutRequest {
                key: key.clone(),
                ignore_value: true,
                ignore_lease: true,
                ..Default::default()
            };

            let txn = self.guarded(vec![txn_op(Request::RequestPut(touch))]);
            self.servers
                .request_with_failover(RequestKind::Idempotent, async |connection| {
                    Ok(connection.kv().txn(txn.clone()).await?.into_inner())
                })
                .await?;
        }

        let [key, range_end] = self.range.clone();
        let any_key =
            RangeRequest { key, range_end, limit: 1, keys_only: true, ..Default::default() };
        let found = self.servers.request_with_failover(RequestKind::Read, async |connection| {
            Ok(connection.kv().range(any_key.clone()).await?.into_inner())
        });
        let found = found.await?;
        self.compared = found.kvs.into_iter().next().map(|kv| (kv.key, kv.mod_revision));

        Ok(())
    }
}
