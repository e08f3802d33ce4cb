//! An archive in a directory. Its files hold secrets, so only their owner can read them.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, fchown};
use std::path::PathBuf;

use async_trait::async_trait;
use bytes::Bytes;
use tempfile::NamedTempFile;

use super::Storage;

#[derive(Debug)]
pub(crate) struct Directory {
    pub root: PathBuf,
}

impl std::fmt::Display for Directory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.root.display().fmt(f)
    }
}

#[async_trait]
impl Storage for Directory {
    // Only this method creates directories. If the volume is unmounted later, writes fail instead
    // of filling the disk that holds the mount point.
    async fn create_directories(&self, directories: &[&str]) -> io::Result<()> {
        let root = self.root.clone();
        let directories: Vec<PathBuf> =
            directories.iter().map(|directory| root.join(directory)).collect();
        blocking(move || {
            for directory in directories {
                DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
            }
            File::open(root)?.sync_all()
        })
        .await
    }

    async fn create(&self, name: &str, contents: Bytes) -> io::Result<bool> {
        let path = self.root.join(name);
        blocking(move || {
            let directory = path.parent().expect("the path is below the root");
            let mut file = NamedTempFile::new_in(directory)?;
            // Give the file to the directory's owner, so that the recorder can read a file that
            // root has added. The call may fail for other users, who do not need it.
            let _ = fchown(file.as_file(), Some(fs::metadata(directory)?.uid()), None);
            file.write_all(&contents)?;
            file.as_file().sync_all()?;

            let is_created = match file.persist_noclobber(&path) {
                Ok(_) => true,
                Err(failure) if failure.error.kind() == ErrorKind::AlreadyExists => false,
                Err(failure) => return Err(failure.error),
            };
            // Sync even if the file existed: an earlier attempt may have created it and then failed
            // to sync the directory.
            File::open(directory)?.sync_all()?;
            Ok(is_created)
        })
        .await
    }

    async fn get(&self, name: &str) -> io::Result<Option<Bytes>> {
        let path = self.root.join(name);
        blocking(move || Ok(unless_missing(fs::read(path))?.map(Bytes::from))).await
    }

    async fn list(&self, directory: &str, after: &str) -> io::Result<Vec<String>> {
        let path = self.root.join(directory);
        let after = after.to_owned();
        blocking(move || {
            let mut files = Vec::new();
            for entry in fs::read_dir(path)? {
                let file = entry?.file_name().into_string().ok();
                // The names of temporary files begin with a dot.
                files.extend(file.filter(|file| *file > after && !file.starts_with('.')));
            }
            Ok(files)
        })
        .await
    }

    async fn delete(&self, name: &str) -> io::Result<()> {
        let path = self.root.join(name);
        blocking(move || unless_missing(fs::remove_file(path)).map(drop)).await
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
