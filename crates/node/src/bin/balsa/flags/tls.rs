//! The TLS flags, and the self-signed certificates of `--auto-tls`.
//!
//! The client port and the peer port each have their own flags, with the same meanings.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use balsa_node::config::{CertFiles, Tls, TlsConfig, TlsError, TlsVersion};
use balsa_raft_storage::files::OsFiles;
use rcgen::{CertificateParams, DnType, KeyPair};

use super::args::FlagError;
use super::values::{Url, Values};

const HOUR: Duration = Duration::from_secs(60 * 60);
const YEAR: Duration = HOUR.saturating_mul(365 * 24);
/// The maximum of `--self-signed-cert-validity`.
const MAX_YEARS: u64 = 1000;

/// The names of the flags of one port.
pub(crate) struct PortFlags {
    /// `client` or `peer`.
    port: &'static str,
    /// Certificate and key.
    cert: [&'static str; 2],
    /// The same for outgoing connections.
    client_cert: Option<[&'static str; 2]>,
    auto_tls: &'static str,
    cert_auth: &'static str,
    trusted_ca: &'static str,
    crl: &'static str,
    allowed_cn: &'static str,
    allowed_hostname: &'static str,
    /// `None` if client addresses are never checked.
    skip_address_check: Option<&'static str>,
    listen_urls: &'static [&'static str],
    advertise_urls: &'static str,
}

pub(crate) const CLIENT: PortFlags = PortFlags {
    port: "client",
    cert: ["cert-file", "key-file"],
    client_cert: None,
    auto_tls: "auto-tls",
    cert_auth: "client-cert-auth",
    trusted_ca: "trusted-ca-file",
    crl: "client-crl-file",
    allowed_cn: "client-cert-allowed-cn",
    allowed_hostname: "client-cert-allowed-hostname",
    skip_address_check: None,
    listen_urls: &["listen-client-urls", "listen-client-http-urls", "listen-metrics-urls"],
    advertise_urls: "advertise-client-urls",
};

pub(crate) const PEER: PortFlags = PortFlags {
    port: "peer",
    cert: ["peer-cert-file", "peer-key-file"],
    client_cert: Some(["peer-client-cert-file", "peer-client-key-file"]),
    auto_tls: "peer-auto-tls",
    cert_auth: "peer-client-cert-auth",
    trusted_ca: "peer-trusted-ca-file",
    crl: "peer-crl-file",
    allowed_cn: "peer-cert-allowed-cn",
    allowed_hostname: "peer-cert-allowed-hostname",
    skip_address_check: Some("peer-skip-client-san-verification"),
    listen_urls: &["listen-peer-urls"],
    advertise_urls: "initial-advertise-peer-urls",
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
                "no {} URL uses TLS, so anyone can connect, and these flags have no effect: --{}",
                self.port,
                unused.join(", --")
            ));
            return Ok(None);
        }

        let cert = cert_files(values, self.cert)?;
        // As in etcd, certificate files take precedence.
        let is_self_signed = cert.is_none() && values.switch(self.auto_tls)?;
        let client_cert = self.client_cert.map(|names| cert_files(values, names));
        let skips_address_check = self.skip_address_check.map(|name| values.switch(name));
        let mut config = TlsConfig {
            cert,
            client_cert: client_cert.transpose()?.flatten(),
            trusted_ca_file: path(values, self.trusted_ca),
            crl_file: path(values, self.crl),
            allowed_common_names: list(values, self.allowed_cn),
            allowed_hostnames: list(values, self.allowed_hostname),
            checks_client_address: skips_address_check.transpose()? == Some(false),
            is_symmetric: self.port == PEER.port,
            skips_server_verification: is_self_signed,
            server_name: None,
            min_version,
            max_version,
            cipher_suites: list(values, "cipher-suites"),
        };

        let has_tls = config.cert.is_some() || is_self_signed;
        let needs = |name, what| {
            Err(FlagError::invalid(name, values.text(name), format!("it needs {what}")))
        };
        let a_cert = format!("--{} and --{}", self.cert[0], self.cert[1]);

        if is_self_signed && self.port == PEER.port {
            // No CA has signed the certificates of the other members, so checking them would reject
            // them all. etcd drops these settings too.
            let ignored = self.protections(values)?;
            if !ignored.is_empty() {
                warnings.push(format!(
                    "with --{}, anyone can connect to the peer port, and these flags have no \
                     effect: --{}. To protect the port, set {a_cert}",
                    self.auto_tls,
                    ignored.join(", --")
                ));
            }
            config.trusted_ca_file = None;
            config.crl_file = None;
            config.allowed_common_names.clear();
            config.allowed_hostnames.clear();
        } else if config.trusted_ca_file.is_none() {
            // These flags could protect the port, and would only seem to.
            if let Some(&name) = self.protections(values)?.last() {
                return needs(name, format!("--{}", self.trusted_ca));
            }
        } else if !has_tls {
            return needs(self.trusted_ca, a_cert);
        }

        let mut all_urls = values.urls(self.advertise_urls)?;
        let mut plain_urls = Vec::new();
        for &name in self.listen_urls {
            let urls = values.urls(name)?;
            if !has_tls && urls.iter().any(|url| url.is_tls) {
                return needs(name, format!("{a_cert}, or --{}", self.auto_tls));
            }
            if name != "listen-metrics-urls" {
                plain_urls.extend(urls.iter().filter(|url| !url.is_tls).map(Url::to_string));
            }
            all_urls.extend(urls);
        }

        let self_signed =
            is_self_signed.then(|| SelfSignedCert::new(values, &all_urls, warnings)).transpose()?;
        Ok(has_tls.then_some(PortTls { port: self.port, config, self_signed, plain_urls }))
    }

    /// The flags that are set although the port has no TLS. Templates often set them regardless, and
    /// their files need not exist. A peer certificate is always used, since other members may have
    /// `https` URLs.
    fn unused_flags(&self, values: &Values) -> Result<Vec<&'static str>, FlagError> {
        let is_set = |name: &&'static str| !values.text(name).is_empty();
        let has_cert = self.cert.iter().any(is_set) || values.switch(self.auto_tls)?;

        let mut uses_tls = self.port == PEER.port && has_cert;
        for &name in self.listen_urls {
            uses_tls |= values.urls(name)?.iter().any(|url| url.is_tls);
        }
        if uses_tls {
            return Ok(Vec::new());
        }

        Ok(self.cert.into_iter().filter(is_set).chain(self.protections(values)?).collect())
    }

    /// The flags that are set and restrict who may connect.
    fn protections(&self, values: &Values) -> Result<Vec<&'static str>, FlagError> {
        let names = [self.trusted_ca, self.crl, self.allowed_cn, self.allowed_hostname];
        let cert_auth = values.switch(self.cert_auth)?.then_some(self.cert_auth);
        Ok(names
            .into_iter()
            .filter(|name| !values.text(name).is_empty())
            .chain(cert_auth)
            .collect())
    }
}

impl PortTls {
    /// For servers found through a domain's SRV records. A forged record could name any host that
    /// has a certificate from the system's CAs. So, as in etcd, unless other CAs are configured,
    /// the certificate must cover the domain.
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
        let years = values.clamped("self-signed-cert-validity", 1..=MAX_YEARS, warnings)?;
        Ok(SelfSignedCert { hosts, years: years as u32 })
    }

    /// Reuses the files in `directory` if they are valid. A crash can leave invalid ones, which the
    /// next start replaces.
    fn find_or_create(&self, directory: &Path) -> Result<CertFiles, TlsError> {
        let files = CertFiles {
            cert_file: directory.join("cert.pem"),
            key_file: directory.join("key.pem"),
        };
        if files.are_valid() {
            return Ok(files);
        }

        let (cert, key) = self.generate().map_err(|error| TlsError::file(directory, error))?;
        // This may create the data directory, which must survive a power loss.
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
    let read = |name| (!values.text(name).is_empty()).then(|| values.choose(name, &known));
    let min = read("tls-min-version").transpose()?;
    let max = read("tls-max-version").transpose()?;

    let why = if max.is_some() && min > max {
        "min version (TLS1.3) is greater than max version (TLS1.2)"
    } else if min == Some(TlsVersion::V1_3) && !values.text("cipher-suites").is_empty() {
        "cipher suites cannot be configured when only TLS1.3 is enabled"
    } else {
        return Ok((min, max));
    };
    Err(FlagError::Invalid(why.to_owned()))
}

pub(crate) fn cert_files(
    values: &Values,
    [cert, key]: [&'static str; 2],
) -> Result<Option<CertFiles>, FlagError> {
    match (path(values, cert), path(values, key)) {
        (Some(cert_file), Some(key_file)) => Ok(Some(CertFiles { cert_file, key_file })),
        (None, None) => Ok(None),
        _ => Err(FlagError::Invalid(format!("--{cert} and --{key} must both be set"))),
    }
}

pub(crate) fn path(values: &Values, name: &'static str) -> Option<PathBuf> {
    Some(values.text(name)).filter(|text| !text.is_empty()).map(PathBuf::from)
}

fn list(values: &Values, name: &'static str) -> Vec<String> {
    values.text(name).split_terminator(',').map(|item| item.trim().to_owned()).collect()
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
