//! The settings of connections.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use balsa_sockets::tls::Tls;

use super::CallError;

/// How to reach a cluster, and as whom.
#[derive(Clone)]
pub struct Config {
    /// The addresses of the members, with or without a scheme.
    pub endpoints: Vec<String>,
    /// How long a request may take, including all of its retries.
    pub request_timeout: Duration,
    /// The timeout of one connection attempt.
    pub dial_timeout: Duration,
    /// The interval between pings on a silent connection. It is raised to ten seconds.
    pub keepalive_interval: Duration,
    /// The timeout of a ping.
    pub keepalive_timeout: Duration,
    /// The maximum size of a response with keys, in bytes.
    pub max_response_bytes: usize,
    /// With `None`, only the schemes `https` and `unixs` use TLS, and trust the system's CAs.
    pub tls: Option<Tls>,
    /// The name and the password to log in with.
    pub user: Option<(String, Password)>,
    /// A token that is used instead of a login.
    pub token: Option<String>,
    /// Called with the cause whenever the watches begin to wait for a server.
    pub report_outage: fn(&CallError),
}

impl Default for Config {
    fn default() -> Config {
        Config {
            endpoints: Vec::new(),
            // This is longer than the members' own timeout, because a member's error says more.
            request_timeout: Duration::from_secs(10),
            dial_timeout: Duration::from_secs(2),
            keepalive_interval: Duration::from_secs(10),
            keepalive_timeout: Duration::from_secs(5),
            max_response_bytes: i32::MAX as usize,
            tls: None,
            user: None,
            token: None,
            report_outage: |error| tracing::debug!(%error, "a watch waits for a server"),
        }
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("endpoints", &self.endpoints)
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// The password of a user.
#[derive(Clone, PartialEq, Eq)]
pub enum Password {
    /// The password itself.
    Text(String),
    /// A file, which is read for each login.
    File(PathBuf),
}

impl Password {
    /// The current password. A file's byte order mark and its final line breaks are not part of it.
    ///
    /// # Errors
    ///
    /// [`CallError::PasswordFile`].
    pub fn read(&self) -> Result<String, CallError> {
        match self {
            Password::Text(text) => Ok(text.clone()),
            Password::File(path) => balsa_input::read_password(path)
                .map_err(|error| CallError::PasswordFile { path: path.clone(), error }),
        }
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Password::Text(_) => f.write_str("Text(..)"),
            Password::File(path) => f.debug_tuple("File").field(path).finish(),
        }
    }
}
