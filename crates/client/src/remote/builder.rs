//! Creates a remote client.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use balsa_kv_types::Error;
use balsa_sockets::tls::{Tls, TlsConfig, TlsError};

use super::Remote;
use crate::Client;
use crate::grpc::{CallError, Config, Password, Servers};
use crate::store::Store;

/// The settings of a remote [`Client`]. [`Client::builder`] returns it.
///
/// ```no_run
/// # async fn run() -> Result<(), balsa_client::ConnectError> {
/// use balsa_client::Client;
/// use balsa_client::tls::TlsConfig;
///
/// let client = Client::builder(["https://a.example:2379", "https://b.example:2379"])
///     .tls(TlsConfig { trusted_ca_file: Some("ca.pem".into()), ..TlsConfig::default() })
///     .user("worker", "a long secret")
///     .connect()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing happens until `connect` is called"]
pub struct ClientBuilder {
    config: Config,
    tls: Option<TlsConfig>,
}

/// Why a remote client cannot be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// There is no endpoint, or one is malformed.
    #[error("{0}; endpoints look like 127.0.0.1:2379, https://host:2379 or unix:///path")]
    Endpoints(String),
    /// The TLS settings or their files are invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// No member responded in time, or the login was rejected.
    #[error(transparent)]
    Call(#[from] Error),
}

/// Remote clients.
impl Client {
    /// Connects to a cluster of Balsa or etcd, with the default settings of [`Client::builder`].
    ///
    /// # Errors
    ///
    /// Those of [`ClientBuilder::connect`].
    pub async fn connect(
        endpoints: impl IntoIterator<Item = impl ToString>,
    ) -> Result<Client, ConnectError> {
        Client::builder(endpoints).connect().await
    }

    /// Prepares a client of the members at these endpoints, such as `10.0.0.1:2379`,
    /// `https://host:2379` or `unix:///path`. An item may also list several, separated by commas.
    ///
    /// List all members. The client uses one at a time: at first the earliest in the list that
    /// responds, and after a failure the next one.
    pub fn builder(endpoints: impl IntoIterator<Item = impl ToString>) -> ClientBuilder {
        let lists: Vec<String> = endpoints.into_iter().map(|list| list.to_string()).collect();
        let endpoints = lists.iter().flat_map(|list| balsa_input::list(list)).map(str::to_owned);
        let config = Config { endpoints: endpoints.collect(), ..Config::default() };
        ClientBuilder { config, tls: None }
    }
}

impl ClientBuilder {
    /// Logs in as this user, and again whenever the token has expired. While authentication is
    /// disabled, the client works without a login.
    pub fn user(mut self, name: impl Into<String>, password: impl Into<String>) -> ClientBuilder {
        self.config.user = Some((name.into(), Password::Text(password.into())));
        self
    }

    /// Like [`ClientBuilder::user`], but reads the password from a file for each login, so that the
    /// password can change. Line breaks at the end of the file are not part of it.
    pub fn user_with_password_file(
        mut self,
        name: impl Into<String>,
        path: impl Into<PathBuf>,
    ) -> ClientBuilder {
        self.config.user = Some((name.into(), Password::File(path.into())));
        self
    }

    /// Uses TLS for all endpoints except those that begin with `http://`. New connections use changed
    /// certificate files within about a second.
    ///
    /// Without this setting, `https://` and `unixs://` endpoints trust the system's CAs. In both
    /// cases the program needs a [crypto provider](crate#features).
    pub fn tls(mut self, config: TlsConfig) -> ClientBuilder {
        self.tls = Some(config);
        self
    }

    /// How long a call may take, including its retries. The default is ten seconds, which outlasts
    /// an election.
    pub fn request_timeout(mut self, timeout: Duration) -> ClientBuilder {
        self.config.request_timeout = timeout;
        self
    }

    /// How long one attempt to connect to a member may take. The default is two seconds.
    pub fn dial_timeout(mut self, timeout: Duration) -> ClientBuilder {
        self.config.dial_timeout = timeout;
        self
    }

    /// Connects to one member, and logs in. The client's background tasks run on the current tokio
    /// runtime.
    ///
    /// # Errors
    ///
    /// If the settings are invalid, no member responds within the timeout of a request, or the login
    /// is rejected.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        let tls = self.tls.map(Tls::load).transpose()?;
        let remote = Remote::new(Config { tls, ..self.config }).map_err(|error| match error {
            CallError::Tls(error) => ConnectError::Tls(error),
            error => ConnectError::Endpoints(error.to_string()),
        })?;

        remote.connect().await?;
        Ok(Client::from(Arc::new(remote) as Arc<dyn Store>))
    }
}

#[doc(hidden)]
impl From<Arc<Servers>> for Client {
    fn from(servers: Arc<Servers>) -> Client {
        Client::from(Arc::new(Remote::on(servers)) as Arc<dyn Store>)
    }
}
