//! `del`: deletes a key or a range of keys.

use std::time::Duration;

use balsa_go_syntax::quote;
use balsa_proto::etcdserverpb::DeleteRangeRequest;

use super::{bad_arguments, parse_range, print_response};
use crate::args::{DelArgs, GlobalFlags};
use crate::connection::{RequestKind, run_request};
use crate::failure::Failure;
use crate::print::Response;
use crate::settings::Settings;
use crate::terminal;

/// How long the user has to cancel a range deletion.
const CANCEL_DELAY: Duration = Duration::from_secs(2);

/// Deletes keys, and prints the response.
///
/// # Errors
/// The arguments are invalid, or the request failed.
pub(crate) async fn run(globals: &GlobalFlags, args: &DelArgs) -> Result<(), Failure> {
    let request = request(args)?;
    let settings = Settings::resolve(globals)?;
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

fn warn(key: &[u8], end: &[u8]) {
    terminal::print_error(format_args!(
        "Warning: Keys between {} and {} will be deleted. Please interrupt the command within next 2 seconds to cancel. You can provide `--range` flag to avoid the delay.",
        quote(key),
        quote(end)
    ));
    std::thread::sleep(CANCEL_DELAY);
}
