//! Storage errors, grouped by what the caller must do.

use std::io;

use balsa_raft_core::{BrokenLog, Index};

use crate::files::bad_sectors::is_bad_sector;

/// An error returned by a store.
///
/// After a failed *write*, the contents of the disk are unknown, so the write is never retried and
/// the node stops. A failed read, or a failed attempt to open a directory, leaves the disk
/// unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// The operating system reported an error. Stop the node and check the disk.
    #[error("{operation} {file}: {source}")]
    Io {
        /// What was attempted, as a verb ("write", "sync", "open").
        operation: &'static str,
        /// The file or directory.
        file: String,
        /// The underlying error.
        r#source: io::Error,
    },
    /// A file does not contain what was written to it.
    ///
    /// A node that gets this error considers its member damaged, and the member may then be
    /// replaced. So a store must not return this error for an intact file in an unknown format.
    #[error("{}; {advice}", fmt_damage(.file, .offset, .index, .what))]
    Corrupt {
        /// The file.
        file: String,
        /// The byte offset of the corruption.
        offset: u64,
        /// The affected log index, if known.
        index: Option<Index>,
        /// What is wrong.
        what: String,
        /// What the operator can do.
        advice: &'static str,
    },
    /// The entries do not form a valid log. The node must not start.
    #[error("{file}: {broken}")]
    BrokenLog {
        /// The file.
        file: String,
        /// What is wrong.
        broken: BrokenLog,
    },
    /// This process cannot use the directory: it belongs to another node or cluster, has an
    /// unsupported format, or is in use. Nothing was changed.
    #[error("{directory}: {why}")]
    Rejected {
        /// The directory.
        directory: String,
        /// The reason, and what to do.
        why: String,
    },
    /// The requested item was not found, such as a purged entry or an unknown snapshot.
    #[error("{what} not found")]
    Missing {
        /// What was requested.
        what: String,
    },
}

impl StorageError {
    /// The advice to an operator whose member has corrupt files.
    pub const REPLACE_MEMBER: &'static str = "this member may repair itself. If not, and if the \
        other members have a quorum, remove this member from the cluster and add it again with an \
        empty directory; otherwise restore its data from an export or a backup";

    /// Whether stored data is corrupt or lost. Returns false for I/O errors, and for data that is
    /// intact but that this process cannot use.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::BrokenLog { broken, .. } => !matches!(broken, BrokenLog::UnknownKind(_)),
            Self::Corrupt { .. } | Self::Missing { .. } => true,
            Self::Io { .. } | Self::Rejected { .. } => false,
        }
    }

    /// Describes the corrupt or lost data. Returns `None` unless [`is_damage`](Self::is_damage) is
    /// true.
    pub fn damage(&self) -> Option<String> {
        self.is_damage().then(|| self.without_advice())
    }

    /// The error for a file that is damaged as a whole, or at an unknown offset.
    pub fn corrupt(file: impl Into<String>, what: &str) -> StorageError {
        StorageError::Corrupt {
            file: file.into(),
            offset: 0,
            index: None,
            what: what.to_owned(),
            advice: StorageError::REPLACE_MEMBER,
        }
    }

    pub(crate) fn checksum_mismatch(file: String) -> StorageError {
        StorageError::corrupt(file, "the file does not match its checksum")
    }

    /// Converts an error from reading data that is known to have been written. A missing or
    /// truncated file is reported as corruption.
    pub(crate) fn unreadable(file: String, error: io::Error) -> StorageError {
        match error.kind() {
            io::ErrorKind::NotFound => StorageError::corrupt(file, "it is missing"),
            io::ErrorKind::UnexpectedEof => StorageError::corrupt(file, "it is truncated"),
            _ => StorageError::io("read", file, error),
        }
    }

    /// The error message without the advice of [`StorageError::Corrupt`], for a caller that gives
    /// its own advice.
    pub fn without_advice(&self) -> String {
        match self {
            StorageError::Corrupt { file, offset, index, what, .. } => {
                fmt_damage(file, offset, index, what)
            }
            other => other.to_string(),
        }
    }

    /// Wraps an I/O error with the operation and the file. If [`OsFiles`](crate::files::OsFiles)
    /// has traced the error to a bad sector, the result is [`StorageError::Corrupt`].
    pub fn io(operation: &'static str, file: impl Into<String>, source: io::Error) -> StorageError {
        if is_bad_sector(&source) {
            return StorageError::corrupt(file, &source.to_string());
        }
        StorageError::Io { operation, file: file.into(), source }
    }

    /// The error that a store returns for every write after a failed one.
    pub fn rejected_after_error(file: impl Into<String>) -> StorageError {
        let source = io::Error::other(
            "an earlier write failed, so the state of the disk is unknown; restart the node",
        );
        StorageError::io("write", file, source)
    }

    /// The error for an entry that is purged or beyond the end of the log.
    pub fn missing_entry(index: Index) -> StorageError {
        StorageError::Missing { what: format!("entry {index}") }
    }
}

fn fmt_damage(file: &str, offset: &u64, index: &Option<Index>, what: &str) -> String {
    let entry = index.map_or(String::new(), |index| format!(" (entry {index})"));
    // Damage to a whole file, such as its loss, has the offset 0.
    let position = if *offset == 0 { String::new() } else { format!(" at byte {offset}") };
    format!("{file} is corrupt{position}{entry}: {what}")
}
