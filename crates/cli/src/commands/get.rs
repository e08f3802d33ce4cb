//! `get`: reads a key or a range of keys.

use balsa_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use balsa_proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::{bad_arguments, is_serializable, parse_range, print_response};
use crate::args::{GetArgs, GlobalFlags};
use crate::connection::{Connection, RequestKind, run_request};
use crate::failure::{ExitKind, Failure};
use crate::print::{Format, Response};
use crate::settings::Settings;

/// Reads keys, and prints the response.
///
/// # Errors
/// The arguments are invalid, the request failed, or the format cannot print the response.
pub(crate) async fn run(globals: &GlobalFlags, args: &GetArgs) -> Result<(), Failure> {
    let request = request(args)?;
    let settings = Settings::resolve(globals)?;
    let response =
        run_request(&settings, &settings.endpoints, RequestKind::Read, async |connection| {
            if args.stream {
                streamed(&connection, request.clone()).await
            } else {
                Ok(connection.kv().range(request.clone()).await?.into_inner())
            }
        })
        .await?;

    // As in etcdctl, these flags are checked only after the response.
    let mut output = settings.output;
    if args.count_only && output.format != Format::Fields {
        return Err(bad_arguments("--count-only is only for `--write-out=fields`"));
    }

    if args.print_value_only {
        if output.format != Format::Simple {
            return Err(bad_arguments("print-value-only is only for `--write-out=simple`"));
        }
        output.value_only = true;
    }

    print_response(&Response::Get(response), output)
}

/// Builds the request from the arguments.
///
/// # Errors
/// The key is missing, or flags conflict or have unknown values.
pub(crate) fn request(args: &GetArgs) -> Result<RangeRequest, Failure> {
    let missing = "get command needs one argument as key and an optional argument as range_end";
    // As in etcdctl, a missing key and `--prefix` with `--from-key` are reported first, by
    // `parse_range`.
    if args.keys_only
        && args.count_only
        && !args.words.is_empty()
        && !(args.prefix && args.from_key)
    {
        return Err(bad_arguments(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
        ));
    }

    let (key, range_end) = parse_range(&args.words, args.prefix, args.from_key, missing)?;
    let (target, order) = match (target(args)?, order(args)?) {
        // Omit the default order. With an explicit order, etcd reads the whole range before it
        // applies the limit.
        (SortTarget::Key, SortOrder::Ascend) => (SortTarget::Key, SortOrder::None),
        sort => sort,
    };

    let serializable = is_serializable(&args.consistency)?;

    // These names appear in etcdctl's messages.
    check_bounds("getMinCreateRev", args.min_create_rev, "getMaxCreateRev", args.max_create_rev)?;
    check_bounds("getMinModRev", args.min_mod_rev, "getMaxModRev", args.max_mod_rev)?;

    Ok(RangeRequest {
        key,
        range_end,
        limit: args.limit,
        sort_order: order.into(),
        sort_target: target.into(),
        serializable,
        keys_only: args.keys_only,
        count_only: args.count_only,
        // A negative revision counts as unset.
        revision: args.rev.max(0),
        min_mod_revision: args.min_mod_rev.max(0),
        max_mod_revision: args.max_mod_rev.max(0),
        min_create_revision: args.min_create_rev.max(0),
        max_create_revision: args.max_create_rev.max(0),
    })
}

fn order(args: &GetArgs) -> Result<SortOrder, Failure> {
    match args.order.to_uppercase().as_str() {
        "" => Ok(SortOrder::None),
        "ASCEND" => Ok(SortOrder::Ascend),
        "DESCEND" => Ok(SortOrder::Descend),
        _ => Err(Failure::new(ExitKind::BadFeature, format!("bad sort order {}", args.order))
            .with_hint("--order takes ASCEND or DESCEND")),
    }
}

fn target(args: &GetArgs) -> Result<SortTarget, Failure> {
    match args.sort_by.to_uppercase().as_str() {
        "" | "KEY" => Ok(SortTarget::Key),
        "CREATE" => Ok(SortTarget::Create),
        "MODIFY" => Ok(SortTarget::Mod),
        "VALUE" => Ok(SortTarget::Value),
        "VERSION" => Ok(SortTarget::Version),
        _ => Err(Failure::new(ExitKind::BadFeature, format!("bad sort target {}", args.sort_by))
            .with_hint("--sort-by takes CREATE, KEY, MODIFY, VALUE or VERSION")),
    }
}

fn check_bounds(min_name: &str, min: i64, max_name: &str, max: i64) -> Result<(), Failure> {
    if max > 0 && min > max {
        return Err(Failure::new(
            ExitKind::BadFeature,
            format!("{min_name}(={min}) > {max_name}(={max})"),
        ));
    }
    Ok(())
}

/// Reads a streamed response and merges its chunks.
async fn streamed(
    connection: &Connection,
    request: RangeRequest,
) -> Result<RangeResponse, Failure> {
    let mut stream = connection.kv().range_stream(request).await?.into_inner();
    let mut merged = RangeResponse::default();
    while let Some(chunk) = stream.message().await?.and_then(|chunk| chunk.range_response) {
        // Keys are concatenated, the last header and the last nonzero count win, and `more` is set
        // if any chunk sets it.
        merged.kvs.extend(chunk.kvs);
        merged.header = chunk.header.or(merged.header);
        merged.more |= chunk.more;
        merged.count = if chunk.count == 0 { merged.count } else { chunk.count };
    }
    Ok(merged)
}
