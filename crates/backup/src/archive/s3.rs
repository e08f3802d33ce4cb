//! An archive in an S3-compatible bucket.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, iter};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::{Certificate, ClientOptions, ObjectStore, ObjectStoreExt, PutMode, RetryConfig};
use tokio::time::timeout;
use tonic::transport::Uri;
use url::Url;

use super::Storage;
use crate::error::{Error, WrongSetting};

/// How many times a request is retried before its error is reported. The recorder and the standby
/// have their own retry loops on top of this.
const MAX_RETRIES: usize = 3;

/// How long the server may be silent. An upload shows no progress, so it gets this time in addition
/// to what it needs at [`MIN_BYTES_PER_SECOND`].
const SILENCE: Duration = Duration::from_secs(30);
const MIN_BYTES_PER_SECOND: u64 = 20_000;

/// S3 limits the whole name of an object to 1,024 bytes.
const MAX_PREFIX_BYTES: usize = 900;

/// The variables that select a source of credentials.
const CREDENTIALS: [&str; 4] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
];

/// What to do about an error that contains one of these texts. The first match counts. The client
/// library reveals a response's status only in its messages.
const REMEDIES: [(&[&str], &str); 7] = [
    (
        &["status code: 413", "EntityTooLarge"],
        "The server or a proxy refuses an object of this size. Raise its limit to 64 MB",
    ),
    (
        &["status code: 501", "status code: 405"],
        "The server lacks a feature. An archive needs PutObject with `If-None-Match`, GetObject, \
         ListObjectsV2 and DeleteObject. Upgrade the server, or use a directory",
    ),
    (
        &["incorrectly configured region", "AuthorizationHeaderMalformed"],
        "Set AWS_REGION to the bucket's region",
    ),
    (
        &["status code: 403", "status code: 401", "InvalidToken", "ExpiredToken"],
        "Check the credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and that they may \
         list, read, write and delete objects in this bucket",
    ),
    (&["NoSuchBucket"], "Create the bucket, or correct its name"),
    (
        &["UnknownIssuer"],
        "The server's TLS certificate is from an unknown CA. Name that CA's file in AWS_CA_BUNDLE",
    ),
    (&["invalid peer certificate"], "Correct the server's TLS certificate, or AWS_ENDPOINT"),
];

#[derive(Debug)]
pub(crate) struct Bucket {
    store: AmazonS3,
    /// A client without timeouts, because a read timeout would limit the whole upload.
    uploader: AmazonS3,
    name: String,
    prefix: String,
    is_versioned: AtomicBool,
}

impl Bucket {
    /// Configures a client from the `AWS_*` variables. `path` is `BUCKET` or `BUCKET/PREFIX`.
    pub(crate) fn from_environment(path: &str) -> Result<Bucket, Error> {
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let rejected = |why: String| Error::Rejected(format!("s3://{path}: {why}"));
        if bucket.is_empty() || !is_name(bucket) {
            return Err(rejected(
                "a bucket's name has only letters, digits, `.`, `-` and `_`".into(),
            ));
        }
        if prefix.len() > MAX_PREFIX_BYTES || prefix.contains(char::is_control) {
            let why = format!("a prefix has at most {MAX_PREFIX_BYTES} bytes, and no line end");
            return Err(Error::Rejected(format!("s3://{bucket}: {why}")));
        }
        let variables = variables().map_err(rejected)?;
        check_token_file(&variables).map_err(rejected)?;
        check_profile(&variables).map_err(rejected)?;

        let options = ClientOptions::new().with_timeout_disabled();
        let cas = trusted_cas(&variables).map_err(rejected)?;
        let options = cas.into_iter().fold(options, ClientOptions::with_root_certificate);

        let build = |builder: AmazonS3Builder| {
            builder.with_bucket_name(bucket).build().map_err(|error| rejected(error.to_string()))
        };
        let store = build(builder(&variables, options.clone().with_read_timeout(SILENCE)))?;
        let uploader =
            build(builder(&variables, options).with_credentials(store.credentials().clone()))?;

        let (name, prefix) = (bucket.to_owned(), prefix.to_owned());
        Ok(Bucket { store, uploader, name, prefix, is_versioned: AtomicBool::new(false) })
    }

    fn path(&self, name: &str) -> Path {
        Path::from(format!("{}/{name}", self.prefix))
    }
}

/// The `AWS_*` variables that are not empty, by name.
type Variables = BTreeMap<String, String>;

/// Reads the variables. They are checked here, because the client panics if it cannot put a value
/// into a header or a URL.
fn variables() -> Result<Variables, String> {
    let found = balsa_input::variables(|name| name.starts_with("AWS_"));
    let mut variables = Variables::new();
    for (name, value) in found.map_err(|error| error.to_string())? {
        let value = balsa_input::clean(&value);
        if !value.is_empty() {
            check_variable(&name, value).map_err(|why| format!("{name} {why}"))?;
            variables.insert(name, value.to_owned());
        }
    }
    Ok(variables)
}

fn check_variable(name: &str, value: &str) -> Result<(), &'static str> {
    use AmazonS3ConfigKey::{DefaultRegion, Region};

    let Some(key) = config_key(name) else { return Ok(()) };
    if value.contains(char::is_control) && !name.ends_with("_CERTIFICATE") {
        Err("has a line break or another control character within it")
    } else if matches!(key, Region | DefaultRegion) && !is_name(value) {
        Err("must be a name such as eu-west-1")
    } else if (name.contains("_ENDPOINT") || name.ends_with("_FULL_URI")) && !is_url(value) {
        Err("must be a URL such as https://s3.example.com:9000")
    } else {
        Ok(())
    }
}

/// The client uses two parsers of URLs, and each accepts something that the other rejects.
fn is_url(text: &str) -> bool {
    let is_uri =
        |uri: Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some();
    !text.contains('\\') && text.parse().is_ok_and(is_uri) && Url::parse(text).is_ok()
}

/// The client reads this file by itself, and puts all of it into a header.
fn check_token_file(variables: &Variables) -> Result<(), String> {
    const NAME: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE";
    let token = variables.get(NAME).and_then(|path| balsa_input::read_bytes(path).ok());
    let is_used = !variables.contains_key("AWS_ACCESS_KEY_ID");
    if is_used && token.is_some_and(|token| token.iter().any(u8::is_ascii_control)) {
        return Err(format!(
            "the file in {NAME} has a line end, or is in UTF-16. Save only the token, as UTF-8"
        ));
    }
    Ok(())
}

fn config_key(variable: &str) -> Option<AmazonS3ConfigKey> {
    variable.to_ascii_lowercase().parse().ok()
}

/// Whether a text may be part of a host name.
fn is_name(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}

/// A builder with these options, which the variables override.
fn builder(variables: &Variables, options: ClientOptions) -> AmazonS3Builder {
    let retry = RetryConfig { max_retries: MAX_RETRIES, ..RetryConfig::default() };
    let builder = AmazonS3Builder::new().with_client_options(options).with_retry(retry);
    // Some servers lack bulk deletes.
    let builder = builder.with_disable_bulk_delete(true);

    let settings = variables.iter().filter_map(|(name, value)| Some((config_key(name)?, value)));
    settings.fold(builder, |builder, (key, value)| builder.with_config(key, value))
}

/// Fails if `AWS_PROFILE` is the only choice of credentials. The client would ignore it, and use
/// the machine's own.
fn check_profile(variables: &Variables) -> Result<(), String> {
    let is_set = |name| variables.contains_key(name);
    if is_set("AWS_PROFILE") && !CREDENTIALS.into_iter().any(is_set) {
        let why = "AWS_PROFILE is not supported. Set the variables that `aws configure \
                   export-credentials --format env` prints, or unset it to use this machine's role";
        return Err(why.to_owned());
    }
    Ok(())
}

/// The CAs in `AWS_CA_BUNDLE`, which are trusted in addition to the system's.
fn trusted_cas(variables: &Variables) -> Result<Vec<Certificate>, String> {
    let Some(path) = variables.get("AWS_CA_BUNDLE") else { return Ok(Vec::new()) };
    let read = || -> io::Result<_> {
        let pem = balsa_input::pem::certificates(&balsa_input::read_bytes(path)?)?;
        Certificate::from_pem_bundle(pem.as_bytes()).map_err(io::Error::other)
    };
    read().map_err(|error| format!("AWS_CA_BUNDLE {path}: {error}"))
}

/// Describes an error with all its causes, and with the remedy if there is one. The result is never
/// `NotFound`, because callers would treat a missing bucket as an empty directory.
fn explain(error: object_store::Error) -> io::Error {
    let mut cause = error.to_string();
    let first = std::error::Error::source(&error);
    for source in iter::successors(first, |source| source.source()).map(ToString::to_string) {
        if !cause.contains(&source) {
            cause = format!("{cause}: {source}");
        }
    }
    // The response's body may have many lines.
    let cause = cause.split_whitespace().collect::<Vec<_>>().join(" ");

    match REMEDIES.iter().find(|(texts, _)| texts.iter().any(|text| cause.contains(text))) {
        Some((_, advice)) => io::Error::other(WrongSetting { cause, advice }),
        None => io::Error::other(cause),
    }
}

impl std::fmt::Display for Bucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "s3://{}/{}", self.name, self.prefix)
    }
}

#[async_trait]
impl Storage for Bucket {
    async fn create_directories(&self, _: &[&str]) -> io::Result<()> {
        Ok(())
    }

    async fn create(&self, name: &str, contents: Bytes) -> io::Result<bool> {
        let path = self.path(name);
        let limit = SILENCE + Duration::from_secs(contents.len() as u64 / MIN_BYTES_PER_SECOND);
        let upload = self.uploader.put_opts(&path, contents.into(), PutMode::Create.into());
        let too_slow = |_| io::Error::other(format!("the upload took more than {limit:?}"));

        match timeout(limit, upload).await.map_err(too_slow)? {
            Ok(written) => {
                let is_versioned = written.version.is_some_and(|version| version != "null");
                self.is_versioned.store(is_versioned, Ordering::Relaxed);
                Ok(true)
            }
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(explain(error)),
        }
    }

    async fn get(&self, name: &str) -> io::Result<Option<Bytes>> {
        match self.store.get(&self.path(name)).await {
            Ok(object) => Ok(Some(object.bytes().await.map_err(explain)?)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(explain(error)),
        }
    }

    async fn list(&self, directory: &str, after: &str) -> io::Result<Vec<String>> {
        let prefix = self.path(directory);
        let objects = match after {
            "" => self.store.list(Some(&prefix)),
            _ => self
                .store
                .list_with_offset(Some(&prefix), &self.path(&format!("{directory}/{after}"))),
        };
        let files = objects.map_ok(|object| object.location.filename().unwrap_or("").to_owned());
        files.try_collect().await.map_err(explain)
    }

    async fn delete(&self, name: &str) -> io::Result<()> {
        match self.store.delete(&self.path(name)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(explain(error)),
        }
    }

    fn keeps_deleted_objects(&self) -> bool {
        self.is_versioned.load(Ordering::Relaxed)
    }
}
