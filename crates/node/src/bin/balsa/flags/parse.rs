//! The parsers for flags whose values have a syntax of their own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use balsa_input::{list, read_bytes, size};
use balsa_node::api::{Jwt, MetricsLevel};
use balsa_node::backup::KeyFile;
use balsa_node::cluster::{Epoch, InitialMember};
use balsa_node::config::{
    DiskReserve, Encryption, ListenAddress, LogFactory, MemoryLimit, PortSharing,
    built_in_log_store,
};
use tracing::level_filters::LevelFilter;

use super::table::BACKUP_KEY_FILE;
use super::values::{Url, Value, Values, parse_time};
use super::{FlagError, Sockets};
use crate::log::LogFormat;

pub(super) const IS_EXISTING: &[(&str, bool)] = &[("new", false), ("existing", true)];

pub(super) const LOG_FORMATS: &[(&str, Option<LogFormat>)] =
    &[("json", Some(LogFormat::Json)), ("console", Some(LogFormat::Console)), ("auto", None)];

pub(super) const LOG_LEVELS: &[(&str, LevelFilter)] = &[
    ("debug", LevelFilter::DEBUG),
    ("info", LevelFilter::INFO),
    ("warn", LevelFilter::WARN),
    ("warning", LevelFilter::WARN),
    ("error", LevelFilter::ERROR),
    ("dpanic", LevelFilter::ERROR),
    ("panic", LevelFilter::ERROR),
    ("fatal", LevelFilter::ERROR),
];

/// Reads the key file of a subcommand, if it names one.
pub(crate) fn key_file(values: &Values) -> Result<Option<KeyFile>, FlagError> {
    let read = values.given(BACKUP_KEY_FILE).map(|path| KeyFile::read(path.text));
    read.transpose().map_err(|error| FlagError::Unavailable(error.to_string()))
}

/// Reads a member's key file. A member needs it only for a restore, so a problem is only a warning.
pub(super) fn lazy_key_file(value: Value<'_>, warnings: &mut Vec<String>) -> Option<KeyFile> {
    let path = value.path()?;
    Some(KeyFile::read(&path).unwrap_or_else(|error| {
        warnings.push(format!("this member cannot restore an encrypted backup: {error}"));
        KeyFile::lazy(path)
    }))
}

/// Parses listen URLs. An address that is listed twice gets one socket. If it is listed both with
/// and without TLS, the socket serves both.
pub(super) fn sockets(value: Value<'_>) -> Result<Sockets, FlagError> {
    let mut sockets = Sockets::new();
    for url in value.urls()? {
        let address = url.bind_address().map_err(|why| value.invalid(why))?;
        let encryption = if url.is_tls { Encryption::Required } else { Encryption::Off };
        match sockets.iter_mut().find(|known| known.0 == address) {
            Some((_, known)) if *known == encryption => {}
            Some((_, known)) => *known = Encryption::Optional,
            None => sockets.push((address, encryption)),
        }
    }
    Ok(sockets)
}

pub(super) fn peer_sockets(
    value: Value<'_>,
) -> Result<Vec<(ListenAddress, Option<Encryption>)>, FlagError> {
    Ok(sockets(value)?.into_iter().map(|(address, tls)| (address, Some(tls))).collect())
}

pub(super) fn port_sharing(value: Value<'_>) -> Result<PortSharing, FlagError> {
    Ok(if value.switch()? { PortSharing::Shared } else { PortSharing::Exclusive })
}

/// Parses a list of members, `name=url,name=url`. A member with several URLs has one `name=url`
/// pair for each URL.
pub(super) fn members(value: Value<'_>) -> Result<Vec<InitialMember>, FlagError> {
    let fault = |why: String| Err(value.invalid(why));

    let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
    for part in list(value.text) {
        let Some((name, url)) = part.split_once('=') else {
            return fault(format!("{part:?} is not of the form name=url"));
        };
        match Url::parse(url) {
            Ok(url) => members.entry(name.to_owned()).or_default().push(url),
            Err(why) => return fault(format!("{url}: {why}")),
        }
    }

    let mut seen: BTreeMap<Url, String> = BTreeMap::new();
    for (member, urls) in &mut members {
        urls.sort();
        urls.dedup();
        for url in urls {
            if let Some(other) = seen.insert(url.clone(), member.clone()) {
                return fault(format!("{other} and {member} have the same peer URL {url}"));
            }
        }
    }

    Ok(members.into_iter().map(|(name, urls)| InitialMember::new(name, urls)).collect())
}

pub(super) fn epoch(value: Value<'_>) -> Result<Epoch, FlagError> {
    value.text.parse().map_err(|error| value.invalid(format!("{error}; see `balsa inspect`")))
}

/// Parses the interval between a watch's progress notifications. As in etcd, an interval below 100
/// ms is raised to 100 ms, unless it is 0.
pub(super) fn progress(value: Value<'_>) -> Result<Duration, FlagError> {
    let interval = value.time()?;
    Ok(if interval.is_zero() { interval } else { interval.max(Duration::from_millis(100)) })
}

/// Parses `--log-store`. Returns `None` for `auto`.
pub(crate) fn log_store(value: Value<'_>) -> Result<Option<Arc<dyn LogFactory>>, FlagError> {
    let choices = [("auto", None), ("segments", Some("segments")), ("rocksdb", Some("rocksdb"))];
    let missing = || {
        value.invalid(
            "this program was built without RocksDB; build it with the feature `production`",
        )
    };
    value.choose(&choices)?.map(|name| built_in_log_store(name).ok_or_else(missing)).transpose()
}

pub(super) fn disk_reserve(value: Value<'_>) -> Result<DiskReserve, FlagError> {
    Ok(if value.text == "auto" { DiskReserve::Auto } else { DiskReserve::Bytes(value.bytes()?) })
}

/// Parses `auto` or a size.
pub(super) fn memory_limit(value: Value<'_>) -> Result<MemoryLimit, FlagError> {
    if value.text == "auto" {
        return Ok(MemoryLimit::default());
    }
    match size(value.text).map_err(|why| value.invalid(why))? {
        bytes @ MemoryLimit::MIN_BYTES.. => Ok(MemoryLimit::from_bytes(bytes)),
        _ => Err(value.invalid("it must be at least 128MiB")),
    }
}

pub(super) fn metrics_level(value: Value<'_>, warnings: &mut Vec<String>) -> MetricsLevel {
    let levels = [("basic", MetricsLevel::Basic), ("extensive", MetricsLevel::Extensive)];
    value.choose(&levels).unwrap_or_else(|error| {
        warnings.push(format!("{error}; using basic"));
        MetricsLevel::Basic
    })
}

/// Parses `--cors`. As in etcd, each origin must include its port.
pub(super) fn allowed_origins(value: Value<'_>) -> Result<Vec<String>, FlagError> {
    if value.text == "*" {
        return Ok(vec![value.text.to_owned()]);
    }
    let check = |origin: &str| Url::parse(origin).map(|_| origin.to_owned());
    let origins: Result<_, _> = list(value.text).map(check).collect();
    origins.map_err(|why| value.invalid(why))
}

/// Parses `--auth-token`, and loads the key files that it names. Returns `None` for simple tokens.
pub(super) fn jwt(value: Value<'_>, warnings: &mut Vec<String>) -> Result<Option<Jwt>, FlagError> {
    let mut parts = list(value.text);
    match parts.next() {
        Some("simple") => return Ok(None),
        Some("jwt") => {}
        _ => return Err(value.invalid("it must begin with simple or jwt")),
    }

    let mut method = None;
    let mut private = None;
    let mut public = None;
    let mut ttl = None;

    for part in parts {
        let (option, text) = match part.split_once('=') {
            Some(("sign-method", text)) => (&mut method, text),
            Some(("priv-key", text)) => (&mut private, text),
            Some(("pub-key", text)) => (&mut public, text),
            Some(("ttl", text)) => (&mut ttl, text),
            Some((option, _)) => {
                warnings.push(format!("--auth-token: the option {option} is not known"));
                continue;
            }
            None => {
                return Err(value.invalid(format!(
                    "{part:?} is not sign-method=, priv-key=, pub-key= or ttl="
                )));
            }
        };
        if !text.is_empty() && option.replace(text).is_some() {
            return Err(value.invalid(format!("{part:?} repeats an option")));
        }
    }

    let read = |file| {
        read_bytes(file)
            .map_err(|error| FlagError::Unavailable(format!("--auth-token: {file}: {error}")))
    };
    let private = private.map(read).transpose()?;
    let public = public.map(read).transpose()?;

    let ttl = parse_time(ttl.unwrap_or("5m")).filter(|ttl| ttl.as_secs() > 0);
    let ttl = ttl.ok_or_else(|| value.invalid("ttl must be 1s or more, such as 10m"))?;
    let jwt = Jwt::new(method.unwrap_or_default(), private.as_deref(), public.as_deref(), ttl);
    jwt.map(Some).map_err(|error| value.invalid(error))
}
