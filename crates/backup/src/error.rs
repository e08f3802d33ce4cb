//! The error type, and the backoff for retrying transient errors.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tonic::Status;

use crate::Log;

/// The pause before a failed step is tried again.
pub(crate) const RETRY_BACKOFF: Duration = Duration::from_millis(250);

/// How often an outage is logged while it lasts.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Error messages that only a cluster with authentication enabled sends. In order, they mean that
/// the client has not logged in, that its user lacks a role, or that its password is wrong.
const LOCKOUTS: [&str; 3] = ["user name is empty", "permission denied", "authentication failed"];

/// Why an operation failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A cluster cannot be reached, or is too slow.
    #[error("{0}")]
    Unavailable(String),
    /// A call failed.
    #[error("{}", .0.message())]
    Call(Box<Status>),
    /// A call of the client failed.
    #[error(transparent)]
    Client(#[from] balsa_client::Error),
    /// The archive's directory or bucket cannot be used.
    #[error("cannot {action} {name}: {source}")]
    Storage {
        /// The operation that failed, such as `read`.
        action: &'static str,
        /// The object or the directory.
        name: String,
        /// The cause.
        r#source: io::Error,
    },
    /// A local file cannot be used.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        r#source: io::Error,
    },
    /// An object of the archive is damaged, missing or from another archive, or a snapshot file is
    /// damaged.
    #[error("{problem}{}", restorable(*.last_revision))]
    Broken {
        /// The object, and what is wrong with it.
        problem: String,
        /// The last revision that can still be restored despite the broken object, if there is one.
        last_revision: Option<i64>,
    },
    /// A backup needs a key that was not given, or the key file cannot be used. The message says
    /// which key, or what is wrong with the file.
    #[error("{0}")]
    Key(String),
    /// Another recorder has written the object that this one was about to write.
    #[error("another recorder has written {0}: run only one recorder for each archive")]
    SecondRecorder(String),
    /// The standby's data differs from its source's. It must be replaced with a new standby.
    #[error("the standby has diverged from its source: {0}. Restore it again from a new snapshot")]
    Diverged(String),
    /// The operation is not possible in the current state. The message says what to do.
    #[error("{0}")]
    Rejected(String),
}

/// A storage's error that will not pass unless an operator changes something.
#[derive(Debug, thiserror::Error)]
#[error("{cause}. {advice}")]
pub(crate) struct WrongSetting {
    pub cause: String,
    pub advice: &'static str,
}

impl Error {
    /// Whether the operation may succeed when it is repeated. That includes rejected logins, since
    /// tokens expire.
    pub fn is_transient(&self) -> bool {
        matches!(self, Error::Unavailable(_) | Error::Call(_) | Error::Storage { .. })
    }

    /// If the error suggests a wrong setting, returns its message and what an operator must change.
    pub(crate) fn with_advice(&self) -> Option<String> {
        use io::ErrorKind::{NotADirectory, PermissionDenied, ReadOnlyFilesystem};
        let advice = match self {
            Error::Storage { source, .. } => match source.kind() {
                _ if source.get_ref().is_some_and(|inner| inner.is::<WrongSetting>()) => {
                    return Some(self.to_string());
                }
                NotADirectory | PermissionDenied | ReadOnlyFilesystem => {
                    "Check the archive's location and permissions"
                }
                _ => return None,
            },
            _ if self.is_lockout() => "Log in as a user with the role root",
            _ => return None,
        };
        Some(format!("{self}. {advice}"))
    }

    /// Whether a cluster has rejected the caller's credentials, which proves that it has
    /// authentication enabled.
    pub(crate) fn is_lockout(&self) -> bool {
        matches!(self, Error::Unavailable(_) | Error::Call(_))
            && LOCKOUTS.iter().any(|text| self.to_string().contains(text))
    }

    /// Whether a cluster has rejected a caller that has not logged in.
    pub(crate) fn demands_login(&self) -> bool {
        self.is_lockout() && self.to_string().contains(LOCKOUTS[0])
    }

    pub(crate) fn broken(problem: String) -> Error {
        Error::Broken { problem, last_revision: None }
    }

    pub(crate) fn file(path: &Path) -> impl Fn(io::Error) -> Error {
        move |source| Error::File { path: path.to_owned(), source }
    }

    /// Whether a call asked for a revision that is compacted.
    pub(crate) fn is_compacted(&self) -> bool {
        matches!(self, Error::Call(status) if status.message().ends_with("has been compacted"))
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        Error::Call(Box::new(status))
    }
}

pub(crate) fn restorable(revision: Option<i64>) -> String {
    let sentence = |last| format!("; the last revision before it that can be restored is {last}");
    revision.map(sentence).unwrap_or_default()
}

/// The backoff of an operation that is retried forever. It also logs when an outage begins and
/// ends.
pub(crate) struct Retries<'a> {
    log: Log<'a>,
    /// The operation, in words that complete the log message "cannot …".
    what: &'static str,
    backoff: Duration,
    /// When the current outage was last logged.
    logged_at: Option<Instant>,
}

impl<'a> Retries<'a> {
    pub(crate) fn new(log: Log<'a>, what: &'static str, backoff: Duration) -> Retries<'a> {
        Retries { log, what, backoff, logged_at: None }
    }

    /// Handles the error of a failed attempt. If the error is transient, sleeps for the backoff and
    /// returns `Ok`, so that the caller retries. Any other error is returned.
    pub(crate) async fn after(&mut self, error: Error) -> Result<(), Error> {
        if !error.is_transient() {
            return Err(error);
        }

        if self.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            (self.log)(&format!("cannot {}, retrying: {error}", self.what));
            self.logged_at = Some(Instant::now());
        }
        tokio::time::sleep(self.backoff).await;
        Ok(())
    }

    /// Logs the end of the current outage, if there is one.
    pub(crate) fn succeeded(&mut self) {
        if self.logged_at.take().is_some() {
            (self.log)(&format!("can {} again", self.what));
        }
    }
}
