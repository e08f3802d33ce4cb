//! `del`: deletes a key or a range of keys.

use std::time::Duration;

use balsa_go_syntax::quote;
use balsa_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, RangeRequest,
};
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::{bad_arguments, parse_range, print_response};
use crate::args::{DelArgs, GlobalFlags};
use crate::connection::{RequestKind, Servers, run_request};
use crate::failure::{Failure, TOO_LARGE};
use crate::print::Response;
use crate::settings::Settings;
use crate::terminal;

/// How long the user has to cancel a range deletion.
const CANCEL_DELAY: Duration = Duration::from_secs(2);

/// The maximum number of keys in a batch. The batch size doubles after each success, and halves
/// after the server rejects a batch as too large.
const MAX_BATCH_KEYS: i64 = 1 << 14;
/// How long the members may take to compact a batch, or to reclaim its space.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(120);
const RECLAIM_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Deletes keys, and prints the response.
///
/// # Errors
/// The arguments are invalid, or the request failed.
pub(crate) async fn run(globals: &GlobalFlags, args: &DelArgs) -> Result<(), Failure> {
    let request = request(args)?;
    let settings = Settings::resolve(globals)?;
    if args.compact {
        let response = delete_in_batches(&settings, request, History::Compact).await?;
        return print_response(&Response::Del(response), settings.output);
    }

    let response =
        run_request(&settings, &settings.endpoints, RequestKind::Write, async |connection| {
            Ok(connection.kv().delete_range(request.clone()).await?.into_inner())
        })
        .await?;
    print_response(&Response::Del(response), settings.output)
}

/// Builds the request from the arguments. For a range without `--range`, prints a warning and
/// waits.
///
/// # Errors
/// The key is missing, there are too many arguments, or flags conflict.
pub(crate) fn request(args: &DelArgs) -> Result<DeleteRangeRequest, Failure> {
    let usage = "del command needs one argument as key and an optional argument as range_end";
    if args.words.len() > 2 {
        return Err(bad_arguments(usage));
    }
    let (key, range_end) = parse_range(&args.words, args.prefix, args.from_key, usage)?;
    if args.words.len() == 2 && !args.range {
        warn(&key, &range_end);
    }
    Ok(DeleteRangeRequest { key, range_end, prev_kv: args.prev_kv })
}

/// Whether a deletion in batches also compacts the history.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum History {
    Keep,
    /// Compact after each batch, which frees the space for the next batch.
    Compact,
}

/// Deletes a range in batches, in key order. After a failure, repeating the command continues with
/// the remaining keys.
pub(super) async fn delete_in_batches(
    settings: &Settings,
    mut rest: DeleteRangeRequest,
    history: History,
) -> Result<DeleteRangeResponse, Failure> {
    let command_timeout = settings.command_timeout.max(RECLAIM_TIMEOUT);
    let settings = Settings { command_timeout, ..settings.clone() };
    let mut servers = Servers::new(&settings, &settings.endpoints)?;
    let mut deleted = 0;
    let mut batch_keys = 16;
    let mut last_progress = Instant::now();

    loop {
        let list = RangeRequest {
            key: rest.key.clone(),
            range_end: rest.range_end.clone(),
            limit: batch_keys,
            keys_only: true,
            ..RangeRequest::default()
        };
        let page = servers.request(RequestKind::Read, async |connection| {
            Ok(connection.kv().range(list.clone()).await?.into_inner())
        });
        let page = page.await?;

        // Compact away the previous batch. Before the first batch, this frees the space of earlier
        // deletes.
        if history == History::Compact {
            compact(&mut servers, page.header.map_or(0, |header| header.revision)).await?;
        }

        let mut batch = rest.clone();
        if let Some(last) = page.kvs.last().filter(|_| page.more) {
            batch.range_end = [&last.key[..], &[0]].concat().into();
        }
        let response = servers.request(RequestKind::Idempotent, async |connection| {
            Ok(connection.kv().delete_range(batch.clone()).await?.into_inner())
        });

        match response.await {
            Ok(response) if !page.more => {
                if history == History::Compact {
                    compact(&mut servers, response.header.map_or(0, |header| header.revision))
                        .await?;
                }
                return Ok(DeleteRangeResponse { deleted: deleted + response.deleted, ..response });
            }
            Ok(response) => {
                deleted += response.deleted;
                rest.key = batch.range_end;
                batch_keys = (batch_keys * 2).min(MAX_BATCH_KEYS);
                last_progress = Instant::now();
            }
            Err(failure) if !failure.message().starts_with(TOO_LARGE) => return Err(failure),
            Err(_) if batch_keys > 1 => batch_keys /= 2,
            Err(_) if last_progress.elapsed() < command_timeout => {
                sleep(RECLAIM_POLL_INTERVAL).await
            }
            Err(failure) => {
                return Err(failure.with_hint(
                    "too few members have enough disk space to apply a delete: free some disk \
                     space, and repeat the command",
                ));
            }
        }
    }
}

async fn compact(servers: &mut Servers, revision: i64) -> Result<(), Failure> {
    let compacted = servers.request(RequestKind::Idempotent, async |connection| {
        match connection.kv().compact(CompactionRequest { revision, physical: true }).await {
            // `OutOfRange` means that the revision is compacted already.
            Err(status) if status.code() != Code::OutOfRange => Err(status.into()),
            _ => Ok(()),
        }
    });
    compacted.await
}

fn warn(key: &[u8], end: &[u8]) {
    terminal::print_error(format_args!(
        "Warning: Keys between {} and {} will be deleted. Please interrupt the command within next 2 seconds to cancel. You can provide `--range` flag to avoid the delay.",
        quote(key),
        quote(end)
    ));
    std::thread::sleep(CANCEL_DELAY);
}
