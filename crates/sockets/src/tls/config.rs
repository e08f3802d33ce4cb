//! TLS settings, and the code that loads the certificate files into `rustls` configurations.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use balsa_input::{InputError, pem, read_bytes};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ServerConfig, SupportedCipherSuite};
use x509_parser::prelude::{Validity, parse_x509_certificate, parse_x509_crl};

use super::leaf::normalize;
use super::verify::{RevokedSerials, Verifier, reason};

/// The settings of a [`Tls`](super::Tls), with the same semantics as in etcd.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsConfig {
    /// This side's certificate. A server needs one.
    pub cert: Option<CertFiles>,
    /// The certificate for outgoing connections. With `None`, `cert` is used.
    pub client_cert: Option<CertFiles>,
    /// A PEM file with one or more certificate authorities (CAs).
    ///
    /// If it is set, both servers and clients must present a certificate from one of these CAs.
    /// Otherwise servers are verified against the system's CAs, and clients need no certificate.
    pub trusted_ca_file: Option<PathBuf>,
    /// A file with certificate revocation lists: either one list in DER, or any number in PEM. As
    /// in etcd, the signature and the dates of a list are not checked.
    pub crl_file: Option<PathBuf>,
    /// If not empty, the other side's certificate must have one of these common names.
    pub allowed_common_names: Vec<String>,
    /// If not empty, the other side's certificate must be valid for one of these hosts.
    pub allowed_hostnames: Vec<String>,
    /// Whether a client must connect from one of the hosts that its certificate names. A
    /// certificate that names no hosts is accepted from any address.
    ///
    /// A wildcard name is compared with the reverse DNS names of the client's address. With the
    /// feature `srv`, all reverse names are tried; without it, only the first.
    pub checks_client_address: bool,
    /// Whether the other side uses the same TLS settings, as the members of a cluster do.
    ///
    /// If so, a reload first verifies this side's certificate against this side's trusted CAs.
    /// Changed files that fail this check are not loaded, because the other side would reject the
    /// certificate too.
    pub is_symmetric: bool,
    /// Whether to accept any server certificate without verifying it. TLS then protects only
    /// against attackers who cannot redirect the connection.
    pub skips_server_verification: bool,
    /// The name that every server's certificate must contain. With `None`, a certificate must
    /// contain the host name or IP address that was dialed.
    pub server_name: Option<String>,
    /// The oldest allowed version.
    pub min_version: Option<TlsVersion>,
    /// The newest allowed version.
    pub max_version: Option<TlsVersion>,
    /// The allowed cipher suites for TLS 1.2, by their IANA names.
    ///
    /// An empty list allows all suites that combine ECDHE with AES-GCM or ChaCha20. Older suites
    /// are never used, even if they are listed. The suites of TLS 1.3 are always allowed.
    pub cipher_suites: Vec<String>,
}

/// The PEM files of a certificate and its private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertFiles {
    /// The file with the certificate, followed by the certificates of any intermediate CAs.
    pub cert_file: PathBuf,
    /// The file with the unencrypted private key. The key may be RSA of 2048 to 8192 bits, ECDSA on
    /// P-256, P-384 or P-521, or Ed25519. The crypto provider `ring` does not support P-521.
    pub key_file: PathBuf,
}

/// A version of TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum TlsVersion {
    /// TLS 1.2.
    V1_2,
    /// TLS 1.3.
    V1_3,
}

/// Why TLS cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read, or has the wrong contents.
    #[error("{}: {why}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// A setting is invalid.
    #[error("{0}")]
    Config(String),
    /// The program has not chosen a [crypto provider](super#the-crypto-provider).
    #[error(
        "TLS needs a crypto provider: enable Balsa's feature `tls-aws-lc`, or call \
         `rustls::crypto::CryptoProvider::install_default` first"
    )]
    NoCryptoProvider,
    /// The handshake thread could not be spawned.
    #[error("cannot start the TLS thread: {0}")]
    Thread(String),
}

impl TlsError {
    /// Creates a [`TlsError::File`] for the file at `path`.
    pub fn file(path: &Path, why: impl ToString) -> TlsError {
        TlsError::File { path: path.to_owned(), why: why.to_string() }
    }
}

/// Maps each file in a [`TlsConfig`] to its contents, or to the error from reading it.
pub(super) type FileContents = BTreeMap<PathBuf, Result<Vec<u8>, TlsError>>;

/// The `rustls` configurations and the verifier that were built from one version of the files.
pub(super) struct HandshakeConfig {
    /// The configuration for incoming connections, or `None` if this side has no certificate.
    pub server: Option<Arc<ServerConfig>>,
    pub client: Arc<ClientConfig>,
    pub verifier: Arc<Verifier>,
    /// The earliest expiry of this side's certificates; see
    /// [`TlsStatus::expires_at`](super::TlsStatus::expires_at).
    pub expires_at: Option<i64>,
    /// See [`TlsStatus::ca_expires_at`](super::TlsStatus::ca_expires_at).
    pub ca_expires_at: Option<i64>,
}

impl TlsConfig {
    /// Mutual TLS: both sides need a certificate from a CA in `trusted_ca_file`.
    pub fn mutual(
        cert_file: impl Into<PathBuf>,
        key_file: impl Into<PathBuf>,
        trusted_ca_file: impl Into<PathBuf>,
    ) -> TlsConfig {
        TlsConfig {
            cert: Some(CertFiles { cert_file: cert_file.into(), key_file: key_file.into() }),
            trusted_ca_file: Some(trusted_ca_file.into()),
            is_symmetric: true,
            ..TlsConfig::default()
        }
    }

    /// Validates the settings without reading the files.
    pub(super) fn check(&self) -> Result<(), TlsError> {
        let has_names = !self.allowed_common_names.is_empty() || !self.allowed_hostnames.is_empty();
        if self.trusted_ca_file.is_none() && (has_names || self.crl_file.is_some()) {
            let why = "a list of allowed names or a revocation list requires a trusted CA file";
            return Err(TlsError::Config(why.to_owned()));
        }

        let provider = default_provider()?;
        for name in &self.cipher_suites {
            if provider.cipher_suites.iter().any(|suite| has_name(suite, name)) {
                continue;
            }
            // Cipher lists that were written for etcd often include these outdated suites, so only
            // warn about them.
            if !["TLS_RSA_WITH_", "_CBC_SHA", "_RC4_128_"].iter().any(|old| name.contains(old)) {
                return Err(TlsError::Config(format!("unexpected TLS cipher suite {name:?}")));
            }
            tracing::warn!(name, "this cipher suite is outdated and never used");
        }

        Ok(())
    }

    /// The configured files in three groups that can be reloaded independently: the revocation
    /// lists, the trusted CAs, and this side's certificates and keys.
    pub(super) fn file_groups(&self) -> [Vec<&PathBuf>; 3] {
        let own = self.own_certs().flat_map(|files| [&files.cert_file, &files.key_file]);
        [self.crl_file.iter().collect(), self.trusted_ca_file.iter().collect(), own.collect()]
    }

    pub(super) fn read_files(&self) -> FileContents {
        let read = |path| read_bytes(path).map_err(|error| TlsError::file(path, error));
        self.file_groups().into_iter().flatten().map(|path| (path.clone(), read(path))).collect()
    }

    /// Loads changed files. Fails if they are invalid, or if the change would make the other side
    /// reject this side's certificate.
    pub(super) fn reload(
        &self,
        contents: &FileContents,
        in_use: &FileContents,
    ) -> Result<HandshakeConfig, TlsError> {
        self.check_dates(contents, in_use)?;
        let loaded = self.load(contents)?;

        // A revocation always applies, even to this side's own certificate.
        let is_revocation = contents
            .iter()
            .all(|(path, read)| in_use[path] == *read || self.crl_file.as_ref() == Some(path));
        if self.is_symmetric
            && !is_revocation
            && let Err(error) = self.check_own_cert(&loaded, contents)
            && self.check_own_cert(&self.load(in_use)?, in_use).is_ok()
        {
            return Err(error);
        }

        Ok(loaded)
    }

    /// Checks that this side's certificate passes this side's own verification. If it fails, a peer
    /// with the same settings would reject it too.
    pub(super) fn check_own_cert(
        &self,
        loaded: &HandshakeConfig,
        contents: &FileContents,
    ) -> Result<(), TlsError> {
        let (Some(files), Some(_)) = (self.own_certs().last(), &self.trusted_ca_file) else {
            return Ok(());
        };
        let chain = certificates(&files.cert_file, contents)?;
        loaded.verifier.check_client(&chain[0], &chain[1..], UnixTime::now()).map_err(|error| {
            TlsError::file(&files.cert_file, format!("peers would reject it: {}", reason(&error)))
        })
    }

    pub(super) fn load(&self, contents: &FileContents) -> Result<HandshakeConfig, TlsError> {
        let provider = Arc::new(self.provider()?);
        let allowed = self.min_version.unwrap_or(TlsVersion::V1_2)
            ..=self.max_version.unwrap_or(TlsVersion::V1_3);
        let versions: Vec<_> = [(TlsVersion::V1_2, &TLS12), (TlsVersion::V1_3, &TLS13)]
            .into_iter()
            .filter_map(|(ours, theirs)| allowed.contains(&ours).then_some(theirs))
            .collect();
        let no_suite =
            |_| TlsError::Config("no allowed TLS version has an allowed cipher suite".to_owned());

        let revoked = self.crl_file.as_ref().map(|path| revoked_serials(path, contents));
        let mut verifier = Verifier::new(self, revoked.transpose()?.unwrap_or_default(), &provider);
        let mut ca_expires_at = None;
        if let Some(path) = &self.trusted_ca_file {
            let cas = certificates(path, contents)?;
            for cert in &cas {
                verifier.trust(cert).map_err(|error| TlsError::file(path, reason(&error)))?;
            }
            ca_expires_at = first_expiry(&cas);
        }
        let verifier = Arc::new(verifier);

        let server = self.cert.as_ref().map(|files| {
            let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(&versions)
                .map_err(no_suite)?
                .with_client_cert_verifier(verifier.clone())
                .with_cert_resolver(files.load(contents, &provider)?);
            server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
            // A resumed session would skip the checks of the certificate.
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
            Ok(Arc::new(server))
        });

        let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&versions)
            .map_err(no_suite)?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone());
        let mut client = match self.client_cert.as_ref().or(self.cert.as_ref()) {
            Some(files) => client.with_client_cert_resolver(files.load(contents, &provider)?),
            None => client.with_no_client_auth(),
        };
        client.resumption = rustls::client::Resumption::disabled();

        let dates = self.own_certs().filter_map(|files| files.dates(contents).ok());
        let expires_at = dates.flatten().map(|dates| dates.validity.not_after.timestamp()).min();
        Ok(HandshakeConfig {
            server: server.transpose()?,
            client: Arc::new(client),
            verifier,
            expires_at,
            ca_expires_at,
        })
    }

    /// Checks that this side's certificates are within their validity period.
    ///
    /// A certificate file that is unchanged from `in_use` is skipped, so that an expired
    /// certificate does not block the reload of other files.
    pub(super) fn check_dates(
        &self,
        contents: &FileContents,
        in_use: &FileContents,
    ) -> Result<(), TlsError> {
        for files in self.own_certs() {
            let path = &files.cert_file;
            let invalid =
                files.dates(contents)?.into_iter().find(|dates| !dates.validity.is_valid());
            if let Some(Dates { subject, validity: Validity { not_before, not_after } }) = invalid
                && contents.get(path) != in_use.get(path)
            {
                let why = format!(
                    "the certificate of {subject} is only valid from {not_before} to {not_after}"
                );
                return Err(TlsError::file(path, why));
            }
        }
        Ok(())
    }

    fn own_certs(&self) -> impl Iterator<Item = &CertFiles> {
        self.cert.iter().chain(&self.client_cert)
    }

    /// The crypto provider, restricted to the allowed cipher suites.
    fn provider(&self) -> Result<CryptoProvider, TlsError> {
        let mut provider = default_provider()?;
        provider.cipher_suites.retain(|suite| {
            let is_listed = self.cipher_suites.iter().any(|name| has_name(suite, name));
            is_listed || self.cipher_suites.is_empty() || suite.tls13().is_some()
        });
        Ok(provider)
    }
}

/// Returns the crypto provider that the program has installed, or otherwise the provider of the
/// feature `tls-aws-lc`.
///
/// This never installs a provider, because that would affect the rest of the program.
///
/// `rustls` can also choose a provider based on its own Cargo features. This function avoids that
/// mechanism, because it panics unless exactly one provider feature is enabled.
fn default_provider() -> Result<CryptoProvider, TlsError> {
    let provider = CryptoProvider::get_default().map(|installed| CryptoProvider::clone(installed));
    #[cfg(feature = "tls-aws-lc")]
    let provider = provider.or_else(|| Some(rustls::crypto::aws_lc_rs::default_provider()));
    provider.ok_or(TlsError::NoCryptoProvider)
}

/// When the first of these CAs has no valid certificate left, as a Unix timestamp.
fn first_expiry(cas: &[CertificateDer<'_>]) -> Option<i64> {
    let mut by_ca = BTreeMap::new();
    for (_, ca) in cas.iter().filter_map(|der| parse_x509_certificate(der).ok()) {
        let expires_at = ca.validity().not_after.timestamp();
        let name_and_key = (ca.subject().as_raw().to_vec(), ca.public_key().raw.to_vec());
        let latest = by_ca.entry(name_and_key).or_insert(expires_at);
        *latest = expires_at.max(*latest);
    }
    by_ca.into_values().min()
}

fn has_name(suite: &SupportedCipherSuite, name: &str) -> bool {
    let own = suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_");
    // Go also accepts the names of the ChaCha20 suites without the suffix `_SHA256`.
    own == name || own.replace("POLY1305_SHA256", "POLY1305") == name
}

/// Formats the settings as etcd does in its log.
impl fmt::Display for TlsConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let show = |path: Option<&PathBuf>| path.cloned().unwrap_or_default().display().to_string();
        let own = self.cert.as_ref();
        let client = self.client_cert.as_ref();
        write!(
            f,
            "cert = {}, key = {}, client-cert={}, client-key={}, trusted-ca = {}, \
             requires-client-cert = {}, crl-file = {}",
            show(own.map(|files| &files.cert_file)),
            show(own.map(|files| &files.key_file)),
            show(client.map(|files| &files.cert_file)),
            show(client.map(|files| &files.key_file)),
            show(self.trusted_ca_file.as_ref()),
            self.trusted_ca_file.is_some(),
            show(self.crl_file.as_ref()),
        )
    }
}

impl CertFiles {
    /// Whether both files can be read, the key matches the certificate, and the certificate is
    /// within its validity period.
    pub fn are_valid(&self) -> bool {
        let config = TlsConfig { cert: Some(self.clone()), ..TlsConfig::default() };
        let contents = config.read_files();
        config.load(&contents).and(config.check_dates(&contents, &FileContents::new())).is_ok()
    }

    fn load(
        &self,
        contents: &FileContents,
        provider: &CryptoProvider,
    ) -> Result<Arc<SingleCertAndKey>, TlsError> {
        self.dates(contents)?;
        let invalid_key = |why: &str| TlsError::file(&self.key_file, why);
        let keys = pem_sections::<PrivateKeyDer<'_>>(&self.key_file, contents, pem::normalize);
        let key = keys?.into_iter().next();
        let key = key
            .ok_or_else(|| invalid_key("it has no private key in PEM, or the key is encrypted"))?;
        let key = provider.key_provider.load_private_key(key).map_err(|_| {
            invalid_key("the key must be RSA of 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519")
        })?;

        let chain = certificates(&self.cert_file, contents)?;
        let normal = vec![normalize(&chain[0]).into_owned()];
        match CertifiedKey::new(normal, Arc::clone(&key)).keys_match() {
            Ok(()) => Ok(Arc::new(CertifiedKey::new(chain, key).into())),
            Err(rustls::Error::InconsistentKeys(_)) => {
                Err(invalid_key(&format!("it is not the key of {}", self.cert_file.display())))
            }
            Err(error) => Err(TlsError::file(&self.cert_file, error)),
        }
    }

    /// Returns the validity periods of the certificate and of its intermediate CAs. If the file has
    /// several certificates for one CA, the one that expires last is used.
    fn dates(&self, contents: &FileContents) -> Result<Vec<Dates>, TlsError> {
        let path = &self.cert_file;
        let chain = certificates(path, contents)?;
        let (_, own) =
            parse_x509_certificate(&chain[0]).map_err(|why| TlsError::file(path, why))?;
        let mut cas: Vec<_> =
            chain[1..].iter().filter_map(|der| Some(parse_x509_certificate(der).ok()?.1)).collect();
        // Ignore root certificates in the file, because the other side verifies against its own
        // copy.
        cas.retain(|ca| ca.subject() != ca.issuer());

        let mut dates = Vec::new();
        let mut next = Some(own);
        while let Some(cert) = next {
            let issuers = cas.extract_if(.., |ca| ca.subject() == cert.issuer());
            next = issuers.max_by_key(|ca| ca.validity().not_after);
            let subject = cert.subject().to_string();
            dates.push(Dates { subject, validity: cert.validity().clone() });
        }
        Ok(dates)
    }
}

/// The validity period of a certificate.
struct Dates {
    subject: String,
    validity: Validity,
}

/// Parses the certificates in a PEM file. Fails if the file contains no certificate.
fn certificates(
    path: &Path,
    contents: &FileContents,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    pem_sections(path, contents, pem::certificates)
}

/// The serial numbers in the revocation lists of a file.
fn revoked_serials(path: &Path, contents: &FileContents) -> Result<RevokedSerials, TlsError> {
    let mut lists: Vec<CertificateRevocationListDer<'_>> =
        pem_sections(path, contents, pem::normalize)?;
    if lists.is_empty() {
        lists.push(contents[path].clone()?.into());
    }

    let mut serials = RevokedSerials::new();
    for list in &lists {
        let Ok(([], list)) = parse_x509_crl(list) else {
            return Err(TlsError::file(
                path,
                "it must have revocation lists in PEM, or one in DER",
            ));
        };
        for cert in list.iter_revoked_certificates() {
            serials
                .entry(cert.serial().to_bytes_be())
                .or_default()
                .insert(list.issuer().to_string());
        }
    }

    Ok(serials)
}

/// Parses the sections of type `T` among those that `select` finds in a file.
fn pem_sections<T: PemObject>(
    path: &Path,
    contents: &FileContents,
    select: fn(&[u8]) -> Result<String, InputError>,
) -> Result<Vec<T>, TlsError> {
    let text = select(&contents[path].clone()?).map_err(|why| TlsError::file(path, why))?;
    let sections: Result<_, _> = T::pem_slice_iter(text.as_bytes()).collect();
    sections.map_err(|_| TlsError::file(path, "a PEM section is damaged, incomplete or encrypted"))
}
