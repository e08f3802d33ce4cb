//! `put`: writes one key.

use std::io::Read;

use balsa_go_syntax::parse_int;
use balsa_proto::etcdserverpb::PutRequest;
use bytes::Bytes;

use super::{bad_arguments, bytes, print_response};
use crate::args::{GlobalFlags, PutArgs};
use crate::connection::{RequestKind, run_request};
use crate::failure::Failure;
use crate::print::Response;
use crate::settings::{DEFAULT_REQUEST_BYTES, Settings};

const MISSING_ARGUMENT: &str = "put command needs 1 argument and input from stdin or 2 arguments";

/// Puts a key, and prints the response.
///
/// # Errors
/// The arguments are invalid, or the request failed.
pub(crate) async fn run(globals: &GlobalFlags, args: &PutArgs) -> Result<(), Failure> {
    let settings = Settings::resolve(globals);
    // Errors in the arguments are reported before errors in the settings.
    let limit =
        settings.as_ref().map_or(DEFAULT_REQUEST_BYTES, |settings| settings.max_request_bytes);
    let request = request(args, &mut std::io::stdin().lock(), limit)?;

    let settings = settings?;
    let response =
        run_request(&settings, &settings.endpoints, RequestKind::Write, async |connection| {
            // Only the key and the value can push the message over the limit.
            let key = request.key.clone();
            let value = request.value.clone();
            settings.check_size(&PutRequest { key, value, ..Default::default() })?;
            Ok(connection.kv().put(request.clone()).await?.into_inner())
        })
        .await?;
    print_response(&Response::Put(response), settings.output)
}

/// Builds the request. A value that is not among the arguments is read from `input`, up to `limit`
/// bytes, so that endless input cannot exhaust memory.
///
/// # Errors
/// The key or the value is missing, there are too many arguments, the value is longer than the
/// limit, or the lease is not a number.
pub(crate) fn request(
    args: &PutArgs,
    input: &mut impl Read,
    limit: usize,
) -> Result<PutRequest, Failure> {
    let key = bytes(args.words.first().ok_or_else(|| bad_arguments(MISSING_ARGUMENT))?);
    if args.ignore_value && args.words.len() > 1 {
        return Err(bad_arguments("put command needs only 1 argument when 'ignore-value' is set"));
    }

    let value = match args.words.get(1) {
        _ if args.ignore_value => Bytes::new(),
        Some(word) => bytes(word),
        None => read_value(input, limit)?.into(),
    };

    let lease = parse_int(&args.lease, 16)
        .map_err(|error| bad_arguments(&format!("bad lease ID ({error}), expecting ID in Hex")))?;
    let PutArgs { prev_kv, ignore_value, ignore_lease, .. } = *args;
    Ok(PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease })
}

fn read_value(input: &mut impl Read, limit: usize) -> Result<Vec<u8>, Failure> {
    let mut value = Vec::new();
    let max_read = u64::try_from(limit).unwrap_or(u64::MAX).saturating_add(1);
    match input.take(max_read).read_to_end(&mut value) {
        Ok(0) => Err(bad_arguments(MISSING_ARGUMENT)),
        Ok(read) if read > limit => Err(Failure::too_large(format_args!("over {limit}"), limit)),
        Ok(_) => Ok(value),
        Err(error) => Err(bad_arguments(MISSING_ARGUMENT)
            .with_hint(format_args!("cannot read standard input: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Cursor, repeat};

    use super::*;

    fn put(input: &mut impl Read, limit: usize) -> Result<Vec<u8>, Failure> {
        let args = PutArgs { words: vec!["key".into()], lease: "0".into(), ..PutArgs::default() };
        request(&args, input, limit).map(|request| request.value.into())
    }

    #[test]
    fn a_value_from_input_has_a_limit() {
        assert_eq!(put(&mut Cursor::new(b"abc"), 3), Ok(b"abc".to_vec()));
        let mut input = Cursor::new(vec![b'a'; 100]);
        let failure = put(&mut input, 3).expect_err("value over the limit");
        assert_eq!(
            failure.message(),
            "rpc error: code = ResourceExhausted desc = trying to send message larger than max (over 3 vs. 3)"
        );
        assert_eq!(input.position(), 4, "reading stops one byte after the limit");
        assert!(put(&mut repeat(0), 1024).is_err(), "endless input");
    }
}
