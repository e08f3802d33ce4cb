//! The TLS flags, and the self-signed certificates of `--auto-tls`.
//!
//! The client port and the peer port each have their own flags, with the same meanings.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use balsa_node::config::{CertFiles, Tls, TlsConfig, TlsError, TlsVersion};
use balsa_raft_storage::files::OsFiles;
use rcgen::{CertificateParams, DnType, KeyPair};

use super::args::FlagError;
use super::table::*;
use super::values::{Url, Values};

const HOUR: Duration = Duration::from_secs(60 * 60);
const YEAR: Duration = HOUR.saturating_mul(365 * 24);
/// The maximum of `--self-signed-cert-validity`.
const MAX_YEARS: usize = 1000;

/// The flags of one port.
pub(crate) struct PortFlags {
    /// `client` or `peer`.
    port: &'static str,
    /// The flags for the certificate and its key.
    cert: [Flag; 2],
    /// The flags for the certificate and key of outgoing connections.
    client_cert: Option<[Flag; 2]>,
    auto_tls: Flag,
    cert_auth: Flag,
    trusted_ca: Flag,
    crl: Flag,
    allowed_cn: Flag,
    allowed_hostname: Flag,
    /// The flag that turns off the check of a client's address against its certificate. It is
    /// `None` for a port that never makes this check.
    skip_address_check: Option<Flag>,
    listen_urls: &'static [Flag],
    advertise_urls: Flag,
}

pub(crate) const CLIENT: PortFlags = PortFlags {
    port: "client",
    cert: [CERT_FILE, KEY_FILE],
    client_cert: None,
    auto_tls: AUTO_TLS,
    cert_auth: CLIENT_CERT_AUTH,
    trusted_ca: TRUSTED_CA_FILE,
    crl: CLIENT_CRL_FILE,
    allowed_cn: CLIENT_CERT_ALLOWED_CN,
    allowed_hostname: CLIENT_CERT_ALLOWED_HOSTNAME,
    skip_address_check: None,
    listen_urls: &[LISTEN_CLIENT_URLS, LISTEN_CLIENT_HTTP_URLS, LISTEN_METRICS_URLS],
    advertise_urls: ADVERTISE_CLIENT_URLS,
};

pub(crate) const PEER: PortFlags = PortFlags {
    port: "peer",
    cert: [PEER_CERT_FILE, PEER_KEY_FILE],
    client_cert: Some([PEER_CLIENT_CERT_FILE, PEER_CLIENT_KEY_FILE]),
    auto_tls: PEER_AUTO_TLS,
    cert_auth: PEER_CLIENT_CERT_AUTH,
    trusted_ca: PEER_TRUSTED_CA_FILE,
    crl: PEER_CRL_FILE,
    allowed_cn: PEER_CERT_ALLOWED_CN,
    allowed_hostname: PEER_CERT_ALLOWED_HOSTNAME,
    skip_address_check: Some(PEER_SKIP_CLIENT_SAN_VERIFICATION),
    listen_urls: &[LISTEN_PEER_URLS],
    advertise_urls: INITIAL_ADVERTISE_PEER_URLS,
};

/// The TLS settings of one port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PortTls {
    port: &'static str,
    config: TlsConfig,
    self_signed: Option<SelfSignedCert>,
    /// The URLs at which the port is also served without TLS.
    plain_urls: Vec<String>,
}

/// A certificate that the node generates.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SelfSignedCert {
    hosts: Vec<String>,
    years: u32,
}

impl PortFlags {
    /// Reads and validates the flags. `None` if the port has no TLS.
    pub(crate) fn read(
        &self,
        values: &Values,
        warnings: &mut Vec<String>,
    ) -> Result<Option<PortTls>, FlagError> {
        let (min_version, max_version) = versions(values)?;

        let unused = self.unused_flags(values)?;
        if !unused.is_empty() {
            warnings.push(format!(
                "no {} URL uses TLS, so anyone can connect, and these flags have no effect: {}",
                self.port,
                join(&unused)
            ));
            return Ok(None);
        }

        let cert = cert_files(values, self.cert)?;
        // As in etcd, certificate files take precedence.
        let is_self_signed = cert.is_none() && values.get(self.auto_tls).switch()?;
        let client_cert = self.client_cert.map(|flags| cert_files(values, flags));
        let skips_address_check = self.skip_address_check.map(|flag| values.get(flag).switch());
        let config = TlsConfig {
            cert,
            client_cert: client_cert.transpose()?.flatten(),
            trusted_ca_file: values.get(self.trusted_ca).path(),
            crl_file: values.get(self.crl).path(),
            allowed_common_names: list(values, self.allowed_cn),
            allowed_hostnames: list(values, self.allowed_hostname),
            checks_client_address: skips_address_check.transpose()? == Some(false),
            is_symmetric: self.port == PEER.port,
            skips_server_verification: is_self_signed,
            server_name: None,
            min_version,
            max_version,
            cipher_suites: list(values, CIPHER_SUITES),
        };

        let has_tls = config.cert.is_some() || is_self_signed;
        let needs = |flag, what| Err(values.get(flag).invalid(format!("it needs {what}")));
        let a_cert = format!("{} and {}", self.cert[0], self.cert[1]);

        if is_self_signed && self.port == PEER.port {
            // No CA has signed the other members' self-signed certificates, so verifying them would
            // reject every peer. Charts set `cert_auth` whatever kind of certificate they use.
            let protections = self.protections(values)?;
            if let Some(&flag) = protections.iter().find(|flag| **flag != self.cert_auth) {
                return Err(values.get(flag).invalid(format!(
                    "with {}, anyone could connect to the peer port in spite of it. To protect \
                     the port, set {a_cert}. To leave it open, remove {flag}",
                    self.auto_tls
                )));
            }
            if !protections.is_empty() {
                warnings.push(format!(
                    "with {}, anyone can connect to the peer port, and {} has no effect. To \
                     protect the port, set {a_cert}",
                    self.auto_tls, self.cert_auth
                ));
            }
        } else if config.trusted_ca_file.is_none() {
            // Without a trusted CA, these flags would protect nothing while seeming to.
            if let Some(&flag) = self.protections(values)?.last() {
                return needs(flag, self.trusted_ca.to_string());
            }
        } else if !has_tls {
            return needs(self.trusted_ca, a_cert);
        }

        let mut all_urls = values.get(self.advertise_urls).urls()?;
        let mut plain_urls = Vec::new();
        for &flag in self.listen_urls {
            let urls = values.get(flag).urls()?;
            if !has_tls && urls.iter().any(|url| url.is_tls) {
                return needs(flag, format!("{a_cert}, or {}", self.auto_tls));
            }
            if flag != LISTEN_METRICS_URLS {
                plain_urls.extend(urls.iter().filter(|url| !url.is_tls).map(Url::to_string));
            }
            all_urls.extend(urls);
        }

        let self_signed =
            is_self_signed.then(|| SelfSignedCert::new(values, &all_urls, warnings)).transpose()?;
        Ok(has_tls.then_some(PortTls { port: self.port, config, self_signed, plain_urls }))
    }

    /// Returns the TLS flags that are set although no URL of the port uses TLS.
    ///
    /// Configuration templates often set these flags whether or not TLS is used, so the files that
    /// they name need not exist. A peer certificate always counts as used, since other members may
    /// have `https` URLs.
    fn unused_flags(&self, values: &Values) -> Result<Vec<Flag>, FlagError> {
        let is_set = |flag: &Flag| values.is_given(*flag);
        let has_cert = self.cert.iter().any(is_set) || values.get(self.auto_tls).switch()?;

        let mut uses_tls = self.port == PEER.port && has_cert;
        for &flag in self.listen_urls {
            uses_tls |= values.get(flag).urls()?.iter().any(|url| url.is_tls);
        }
        if uses_tls {
            return Ok(Vec::new());
        }

        Ok(self.cert.into_iter().filter(is_set).chain(self.protections(values)?).collect())
    }

    /// The flags that are set and restrict who may connect.
    fn protections(&self, values: &Values) -> Result<Vec<Flag>, FlagError> {
        let flags = [self.trusted_ca, self.crl, self.allowed_cn, self.allowed_hostname];
        let cert_auth = values.get(self.cert_auth).switch()?.then_some(self.cert_auth);
        Ok(flags.into_iter().filter(|flag| values.is_given(*flag)).chain(cert_auth).collect())
    }
}

impl PortTls {
    /// Requires each server's certificate to be valid for `domain`. This is for servers that were
    /// found through SRV records.
    ///
    /// Otherwise a forged record could name any host that has a certificate from the system's CAs.
    /// As in etcd, the check is skipped if other CAs are configured.
    pub(crate) fn expect_domain(&mut self, domain: &str) {
        if self.config.trusted_ca_file.is_none() {
            self.config.server_name = Some(domain.to_owned());
        }
    }

    /// Loads the certificates, or generates them in the data directory.
    pub(crate) fn load(&self, data_dir: &Path) -> Result<Tls, TlsError> {
        let port = self.port;
        let mut config = self.config.clone();
        if let Some(self_signed) = &self.self_signed {
            config.cert = Some(self_signed.find_or_create(&data_dir.join("fixtures").join(port))?);
        }

        let cipher_suites = config.cipher_suites.join(",");
        tracing::info!(tls_info = %config, cipher_suites, "starting with {port} TLS");
        for url in &self.plain_urls {
            tracing::warn!(url, "this {port} URL is served without TLS, and needs no certificate");
        }

        Tls::load(config)
    }
}

impl SelfSignedCert {
    fn new(
        values: &Values,
        urls: &[Url],
        warnings: &mut Vec<String>,
    ) -> Result<SelfSignedCert, FlagError> {
        let mut hosts: Vec<String> = urls.iter().map(|url| url.host().to_owned()).collect();
        hosts.sort();
        hosts.dedup();
        let years = values.get(SELF_SIGNED_CERT_VALIDITY);
        let years = years.clamp(years.number()?, 1..=MAX_YEARS, warnings);
        Ok(SelfSignedCert { hosts, years: years as u32 })
    }

    /// Reuses the certificate and key in `directory` if they are valid, and generates new ones
    /// otherwise. A crash during generation can leave invalid files.
    fn find_or_create(&self, directory: &Path) -> Result<CertFiles, TlsError> {
        let files = CertFiles {
            cert_file: directory.join("cert.pem"),
            key_file: directory.join("key.pem"),
        };
        if files.are_valid() {
            return Ok(files);
        }

        let (cert, key) = self.generate().map_err(|error| TlsError::file(directory, error))?;
        // Create the directory durably. It may be the first thing to create the data directory,
        // which must survive a power loss.
        OsFiles::new(directory).map_err(|error| TlsError::file(directory, error))?;
        for (path, pem, mode) in [(&files.key_file, key, 0o600), (&files.cert_file, cert, 0o644)] {
            let mut options = OpenOptions::new();
            let file = options.write(true).create(true).truncate(true).mode(mode).open(path);
            let written = file.and_then(|mut file| file.write_all(pem.as_bytes()));
            written.map_err(|error| TlsError::file(path, error))?;
        }

        tracing::info!(path = %files.cert_file.display(), "created cert file");
        Ok(files)
    }

    /// A new certificate and its key, in PEM.
    fn generate(&self) -> Result<(String, String), rcgen::Error> {
        let now = rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut params = CertificateParams::new(self.hosts.clone())?;
        params.distinguished_name.push(DnType::CommonName, "balsa");
        // Allow for client clocks that are behind.
        params.not_before = now - HOUR;
        params.not_after = now + YEAR * self.years;
        let key = KeyPair::generate()?;
        Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
    }
}

/// The minimum and maximum TLS version. The error messages are etcd's.
fn versions(values: &Values) -> Result<(Option<TlsVersion>, Option<TlsVersion>), FlagError> {
    let known = [("TLS1.2", TlsVersion::V1_2), ("TLS1.3", TlsVersion::V1_3)];
    let read = |flag| (!values.text(flag).is_empty()).then(|| values.get(flag).choose(&known));
    let min = read(TLS_MIN_VERSION).transpose()?;
    let max = read(TLS_MAX_VERSION).transpose()?;

    let why = if max.is_some() && min > max {
        "min version (TLS1.3) is greater than max version (TLS1.2)"
    } else if min == Some(TlsVersion::V1_3) && !values.text(CIPHER_SUITES).is_empty() {
        "cipher suites cannot be configured when only TLS1.3 is enabled"
    } else {
        return Ok((min, max));
    };
    Err(FlagError::Invalid(why.to_owned()))
}

pub(crate) fn cert_files(
    values: &Values,
    [cert, key]: [Flag; 2],
) -> Result<Option<CertFiles>, FlagError> {
    match (values.get(cert).path(), values.get(key).path()) {
        (Some(cert_file), Some(key_file)) => Ok(Some(CertFiles { cert_file, key_file })),
        (None, None) => Ok(None),
        _ => Err(FlagError::Invalid(format!("{cert} and {key} must both be set"))),
    }
}

fn join(flags: &[Flag]) -> String {
    flags.iter().map(Flag::to_string).collect::<Vec<_>>().join(", ")
}

fn list(values: &Values, flag: Flag) -> Vec<String> {
    values.text(flag).split_terminator(',').map(|item| item.trim().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn flags_that_would_not_protect_are_rejected() {
        for (given, why) in [
            (
                "cert-file=a listen-client-urls=https://a:1",
                "--cert-file and --key-file must both be set",
            ),
            ("peer-client-key-file=a", "must both be set"),
            ("listen-client-urls=https://a:1", "--cert-file and --key-file, or --auto-tls"),
            ("listen-peer-urls=unixs://a", "or --peer-auto-tls"),
            ("trusted-ca-file=a listen-client-urls=https://a:1", "it needs --cert-file"),
            (
                "auto-tls=true client-cert-auth=true listen-client-urls=https://a:1",
                "it needs --trusted-ca-file",
            ),
            ("peer-auto-tls=true peer-trusted-ca-file=a", "To leave it open, remove"),
            ("peer-auto-tls=true peer-cert-allowed-cn=a", "To leave it open, remove"),
            (
                "auto-tls=true client-crl-file=a listen-client-urls=https://a:1",
                "it needs --trusted-ca-file",
            ),
            (
                "peer-cert-file=a peer-key-file=a peer-auto-tls=true peer-cert-allowed-cn=a",
                "it needs --peer-trusted-ca-file",
            ),
            ("peer-trusted-ca-file=a listen-peer-urls=https://a:1", "it needs --peer-cert-file"),
            (
                "cert-file=a key-file=a client-cert-auth=true listen-client-urls=https://a:1",
                "it needs --trusted-ca-file",
            ),
            ("tls-min-version=TLS1.1", "one of TLS1.2, TLS1.3"),
            ("tls-min-version=TLS1.3 tls-max-version=TLS1.2", "greater than max version"),
            ("tls-min-version=TLS1.3 cipher-suites=a", "cannot be configured"),
        ] {
            let flags = given.split(' ').filter_map(|flag| flag.split_once('='));
            let values = Values::new(flags.map(|(name, text)| (name, text.to_owned())).collect());
            let [client, peer] = [CLIENT, PEER].map(|port| port.read(&values, &mut Vec::new()));
            let rejected = client.and(peer).expect_err(given);
            assert!(rejected.to_string().contains(why), "{given}: {rejected}");
        }
    }

    #[test]
    fn a_self_signed_certificate_is_kept_while_it_is_valid() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let self_signed = SelfSignedCert { hosts: vec!["::1".to_owned()], years: 1 };
        let key = || {
            let files =
                self_signed.find_or_create(directory.path()).expect("the directory is writable");
            let mode =
                fs::metadata(&files.key_file).expect("the key file exists").permissions().mode();
            assert_eq!(mode & 0o077, 0, "only the owner may read the key");
            fs::read(files.key_file).expect("the key file exists")
        };
        let first = key();
        assert_eq!(key(), first);
        fs::write(directory.path().join("cert.pem"), "").expect("truncate the certificate");
        assert_ne!(key(), first);
    }
}
