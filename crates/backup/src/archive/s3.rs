//! An archive in an S3-compatible bucket.

use std::io;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, RetryConfig};

use super::Storage;
use crate::error::Error;

/// How many times a request is retried before its error is reported. The recorder and the standby
/// have their own retry loops on top of this.
const MAX_RETRIES: usize = 3;

#[derive(Debug)]
pub(crate) struct Bucket {
    store: AmazonS3,
    name: String,
    prefix: String,
}

impl Bucket {
    /// Configures a client from the `AWS_*` variables. `path` is `BUCKET` or `BUCKET/PREFIX`.
    pub(crate) fn from_environment(path: &str) -> Result<Bucket, Error> {
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let retry = RetryConfig { max_retries: MAX_RETRIES, ..RetryConfig::default() };
        let store = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry).build();
        let store = store.map_err(|error| Error::Rejected(format!("s3://{path}: {error}")))?;
        Ok(Bucket { store, name: bucket.to_owned(), prefix: prefix.to_owned() })
    }

    fn path(&self, name: &str) -> Path {
        Path::from(format!("{}/{name}", self.prefix))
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
        match self.store.put_opts(&self.path(name), contents.into(), PutMode::Create.into()).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    async fn get(&self, name: &str) -> io::Result<Option<Bytes>> {
        match self.store.get(&self.path(name)).await {
            Ok(object) => Ok(Some(object.bytes().await?)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error.into()),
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
        // Never return `NotFound`: callers would treat a missing bucket as an empty directory.
        files.try_collect().await.map_err(io::Error::other)
    }

    async fn delete(&self, name: &str) -> io::Result<()> {
        match self.store.delete(&self.path(name)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
