//! Verifies the other side's certificate.
//!
//! ```text
//!   parse all ─▶ find a path to a trusted CA ─▶ check the path ─▶ revocations, allowed names
//!   certificate  leaf, with `webpki`            path              this module
//! ```
//!
//! This module also checks the host name of a server, and the address that a peer connects from.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::ptr;
use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{self, CryptoProvider};
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    AlertDescription, CertificateError, DigitallySignedStruct, DistinguishedName, Error,
    OtherError, SignatureScheme,
};
use tokio::task::JoinSet;
use webpki::VerifiedPath;

use super::certificate::{Certificate, Name};
use super::config::TlsConfig;
use super::leaf::{certificate_error, find_path, normalize};
use super::path::{Purpose, check_key_size, check_path, possible_issuers};
use crate::dns;

/// The CAs of the operating system. They are read when they are first needed.
static SYSTEM_CAS: LazyLock<TrustStore> = LazyLock::new(|| {
    let mut store = TrustStore::default();
    for cert in rustls_native_certs::load_native_certs().certs {
        // As in Go, a malformed certificate is skipped.
        let _ = store.add(&cert);
    }
    store
});

/// Maps each revoked serial number, in big-endian bytes, to the names of the CAs that revoked it.
pub(super) type RevokedSerials = BTreeMap<Vec<u8>, BTreeSet<String>>;

/// Checks certificates of clients and of servers.
#[derive(Debug)]
pub(super) struct Verifier {
    config: TlsConfig,
    /// The certificates from the file of trusted CAs, excluding any that are revoked.
    trusted: TrustStore,
    /// The subjects of the trusted certificates. They are sent to a client, so that it can choose a
    /// matching certificate.
    subjects: Vec<DistinguishedName>,
    revoked: RevokedSerials,
    provider: Arc<CryptoProvider>,
}

/// A set of trusted certificates. As in etcd, the other side may also present one of them as its
/// own certificate.
#[derive(Debug, Default, PartialEq)]
struct TrustStore {
    /// The trusted certificates that are CAs. `anchors` has the same CAs in the same order, in the
    /// form that `webpki` needs.
    cas: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
    others: Vec<CertificateDer<'static>>,
}

impl TrustStore {
    fn add(&mut self, der: &CertificateDer<'static>) -> Result<(), Error> {
        if parse(der)?.is_ca() {
            let anchor = webpki::anchor_from_trusted_cert(der).map_err(certificate_error)?;
            self.anchors.push(anchor.to_owned());
            self.cas.push(der.clone());
        } else {
            self.others.push(der.clone());
        }
        Ok(())
    }

    fn contains(&self, der: &CertificateDer<'_>) -> bool {
        self.cas.iter().chain(&self.others).any(|trusted| trusted == der)
    }

    /// Returns the certificate from which an element of [`TrustStore::anchors`] was made.
    ///
    /// Anchors are compared by pointer and not by value, because two certificates with different
    /// dates or constraints may produce equal anchors.
    fn ca_of(&self, anchor: &TrustAnchor<'_>) -> &CertificateDer<'static> {
        let position = self.anchors.iter().position(|own| ptr::eq(own, anchor));
        &self.cas[position.expect("a path ends at one of the given anchors")]
    }
}

impl Verifier {
    pub(crate) fn new(
        config: &TlsConfig,
        revoked: RevokedSerials,
        provider: &Arc<CryptoProvider>,
    ) -> Verifier {
        let config = config.clone();
        let provider = Arc::clone(provider);
        Verifier { config, trusted: TrustStore::default(), subjects: Vec::new(), revoked, provider }
    }

    /// Adds a certificate from the file of trusted CAs.
    pub(crate) fn trust(&mut self, der: &CertificateDer<'static>) -> Result<(), Error> {
        let cert = parse(der)?;

        // Skip the certificate if it is revoked. Compare the issuer too, because a CA often has the
        // same serial number as the first certificate that it issued.
        let issuers = self.revoked.get(&cert.fields.serial.to_bytes_be());
        if issuers.is_some_and(|issuers| issuers.contains(&cert.fields.issuer().to_string())) {
            return Ok(());
        }

        self.subjects.push(cert.fields.subject().as_raw().to_vec().into());
        self.trusted.add(der)
    }

    /// Whether both verifiers have the same trusted CAs and the same revocations.
    pub(crate) fn trusts_the_same(&self, other: &Verifier) -> bool {
        self.trusted == other.trusted && self.revoked == other.revoked
    }

    pub(crate) fn check_client(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        self.check_chain(cert, intermediates, Purpose::Client, now, Some(now))?;
        self.check_allowed_names(cert)
    }

    /// Checks that the certificates of an open connection are still trusted after a reload.
    ///
    /// An open connection is not closed just because a certificate expires. The presented
    /// certificates therefore only need to have been valid at `handshake`, the time when the
    /// connection was opened. The dates of the trusted CA are not checked at all, because the CA
    /// may have been renewed since then.
    pub(crate) fn recheck(
        &self,
        chain: &[CertificateDer<'_>],
        purpose: Purpose,
        handshake: UnixTime,
    ) -> Result<(), Error> {
        let is_skipped = purpose == Purpose::Server && self.config.skips_server_verification;
        match chain.split_first() {
            Some((cert, cas)) if !is_skipped => {
                self.check_chain(cert, cas, purpose, handshake, None)
            }
            _ => Ok(()),
        }
    }

    /// Checks that a certificate is trusted for a purpose, and is not revoked.
    ///
    /// The presented certificates must be valid at `now`. The trusted certificate must be valid at
    /// `trusted_at`, if that is given.
    fn check_chain(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
        trusted_at: Option<UnixTime>,
    ) -> Result<(), Error> {
        // As in etcd, check every presented certificate, even if the path does not need it. Also as
        // in etcd, a certificate is revoked if its serial number is listed, whichever CA issued it.
        let presented = [cert].into_iter().chain(intermediates).map(parse);
        let presented = presented.collect::<Result<Vec<_>, _>>()?;
        for cert in &presented {
            if self.revoked.contains_key(&cert.fields.serial.to_bytes_be()) {
                return Err(CertificateError::Revoked.into());
            }
        }
        presented.iter().try_for_each(check_key_size).map_err(invalid)?;

        let check = |path: &[CertificateDer<'_>]| {
            let path: Vec<_> = path.iter().map(parse).collect::<Result<_, _>>()?;
            check_path(&path, purpose, trusted_at).map_err(invalid)
        };

        let has_own_cas = self.config.trusted_ca_file.is_some();
        let trusted = if has_own_cas { &self.trusted } else { &*SYSTEM_CAS };
        if trusted.contains(cert) {
            return check(&[cert.as_ref().into()]);
        }

        let check_found = |found: &VerifiedPath<'_>| {
            let mut path = vec![cert.as_ref().into()];
            path.extend(found.intermediate_certificates().map(|ca| ca.der()));
            path.push(trusted.ca_of(found.anchor()).as_ref().into());
            check(&path)
        };
        let algorithms = self.algorithms().all;
        let issuers = possible_issuers(&presented).map_err(invalid)?;
        let issuers: Vec<_> = issuers.iter().map(|at| intermediates[at - 1].clone()).collect();
        find_path(cert, &issuers, &trusted.anchors, now, purpose, algorithms, check_found)
    }

    fn algorithms(&self) -> &crypto::WebPkiSupportedAlgorithms {
        &self.provider.signature_verification_algorithms
    }

    fn check_allowed_names(&self, cert: &CertificateDer<'_>) -> Result<(), Error> {
        let parsed = parse(cert)?;
        let common_name = parsed.common_name();
        let names = &self.config.allowed_common_names;
        let hosts = &self.config.allowed_hostnames;
        let has_name = names.is_empty() || names.iter().any(|name| common_name == Some(name));
        let has_host = hosts.is_empty() || hosts.iter().any(|host| is_valid_for(cert, host));

        if has_name && has_host {
            return Ok(());
        }
        Err(CertificateError::ApplicationVerificationFailure.into())
    }
}

impl ClientCertVerifier for Verifier {
    /// Clients are asked for a certificate only if there are trusted CAs. The certificate is then
    /// mandatory.
    fn offer_client_auth(&self) -> bool {
        self.config.trusted_ca_file.is_some()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check_client(cert, intermediates, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, &normalize(cert), signature, self.algorithms())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, &normalize(cert), signature, self.algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms().supported_schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.config.skips_server_verification {
            return Ok(ServerCertVerified::assertion());
        }
        self.check_chain(cert, intermediates, Purpose::Server, now, Some(now))?;
        check_host(cert, host)?;
        self.check_allowed_names(cert).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, &normalize(cert), signature, self.algorithms())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, &normalize(cert), signature, self.algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms().supported_schemes()
    }
}

/// Checks that a client connects from one of the hosts that its certificate names. A certificate
/// that names no hosts passes.
pub(super) async fn check_address(cert: &CertificateDer<'static>, ip: IpAddr) -> io::Result<()> {
    let parsed = parse(cert).map_err(io::Error::other)?;
    let is_host = |name: &Name<'_>| matches!(name, Name::Dns(_) | Name::IpAddress(_));
    if !parsed.extensions.names.iter().any(is_host) || is_valid_for(cert, &ip.to_string()) {
        return Ok(());
    }

    // Look all names up concurrently, since an unknown name can take seconds.
    let mut lookups = JoinSet::new();
    let mut domains = Vec::new();
    for name in parsed.dns_names() {
        match name.strip_prefix('*') {
            Some(domain) => domains.push(domain.to_ascii_lowercase()),
            None => {
                lookups.spawn(resolves_to(name.to_owned(), ip));
            }
        }
    }

    if !domains.is_empty() {
        // A Kubernetes pod has one reverse name for each service that selects it.
        #[cfg(feature = "srv")]
        lookups.spawn({
            let domains = domains.clone();
            let names =
                balsa_panics::contain(balsa_panics::Scope::Dial, crate::srv::reverse_names(ip));
            async move { has_name_in(domains, names.await.unwrap_or_default(), ip).await }
        });
        lookups.spawn(async move { has_name_in(domains, first_reverse_name(ip).await, ip).await });
    }

    while let Some(matches) = lookups.join_next().await {
        if matches? {
            return Ok(());
        }
    }

    Err(io::Error::other(format!(
        "{ip} does not match any host in the certificate of {:?}; add the address to the \
         certificate, or skip client SAN verification",
        subject(cert)
    )))
}

/// Whether a host name resolves to this address.
async fn resolves_to(host: String, ip: IpAddr) -> bool {
    dns::addresses(host).await.is_ok_and(|found| found.iter().any(|address| address.ip() == ip))
}

/// Whether any of the `names` from a reverse lookup of `ip` belongs to one of the `domains`.
///
/// The name must also resolve back to `ip`, because the owner of an address can make its reverse
/// lookup return any name.
async fn has_name_in(domains: Vec<String>, names: Vec<String>, ip: IpAddr) -> bool {
    for name in names {
        let name = name.to_ascii_lowercase();
        let is_in = |domain: &String| name.ends_with(domain);
        if domains.iter().any(is_in) && resolves_to(name, ip).await {
            return true;
        }
    }
    false
}

/// Does a reverse lookup with the system's resolver. That resolver also consults sources other than
/// DNS, but returns only the first name of an address.
async fn first_reverse_name(ip: IpAddr) -> Vec<String> {
    dns::reverse_name(ip).await.into_iter().collect()
}

/// Describes common TLS errors in a way that tells the operator what to fix.
pub fn explain(error: &io::Error) -> String {
    error.get_ref().and_then(|inner| inner.downcast_ref()).map_or_else(|| error.to_string(), reason)
}

pub(super) fn reason(error: &Error) -> String {
    use AlertDescription as Alert;
    let why = match error {
        Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
            "the other side does not use TLS"
        }
        Error::NoCertificatesPresented => "the client sent no certificate from a trusted CA",
        Error::AlertReceived(Alert::CertificateRequired) => {
            "the server requires a client certificate"
        }
        Error::AlertReceived(
            alert @ (Alert::AccessDenied
            | Alert::BadCertificate
            | Alert::CertificateExpired
            | Alert::CertificateRevoked
            | Alert::CertificateUnknown
            | Alert::DecryptError
            | Alert::UnknownCA
            | Alert::UnsupportedCertificate),
        ) => {
            return format!("the other side rejects this side's certificate: {alert:?}");
        }
        Error::InvalidCertificate(error) => match error {
            // A bad signature usually means that the issuer is an unknown CA with the same name as
            // a trusted CA.
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                "the certificate is signed by an unknown authority, or an intermediate CA is missing \
                 from its file"
            }
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                "the certificate or one of its intermediate CAs has expired"
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                "the certificate or one of its intermediate CAs is not valid yet"
            }
            CertificateError::Revoked => "the certificate is revoked",
            CertificateError::ApplicationVerificationFailure => {
                "the certificate has none of the allowed names"
            }
            CertificateError::InvalidPurpose => {
                "the extended key usage of the certificate or of one of its CAs does not fit: a \
                 client needs clientAuth, a server serverAuth, and a member both"
            }
            CertificateError::Other(error) if !error.0.is::<webpki::Error>() => {
                return error.0.to_string();
            }
            CertificateError::Other(error) => {
                return format!("the certificate or one of its CAs is invalid: {error}");
            }
            other => return format!("the certificate is invalid: {other}"),
        },
        _ => return error.to_string(),
    };
    why.to_owned()
}

/// The subject of a certificate, for the log.
pub(super) fn subject(cert: &CertificateDer<'_>) -> String {
    parse(cert).map(|cert| cert.fields.subject().to_string()).unwrap_or_default()
}

fn parse<'a>(cert: &'a CertificateDer<'_>) -> Result<Certificate<'a>, Error> {
    Certificate::parse(cert).map_err(invalid)
}

fn invalid(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    CertificateError::Other(OtherError(Arc::new(error))).into()
}

/// Whether a certificate is valid for a host name or an IP address, directly or through a wildcard.
fn is_valid_for(cert: &CertificateDer<'_>, host: &str) -> bool {
    ServerName::try_from(host).is_ok_and(|host| check_host(cert, &host).is_ok())
}

fn check_host(cert: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), Error> {
    let result = verify_server_name(&ParsedCertificate::try_from(&normalize(cert))?, host);

    // `webpki` ignores a wildcard that is followed by a single label, in order to rule out `*.com`.
    // Accept it here, because a name such as `*.etcd` is how a certificate covers the pods of a
    // Kubernetes service.
    if result.is_err()
        && let ServerName::DnsName(host) = host
        && let Some((_, domain)) = host.as_ref().trim_end_matches('.').split_once('.')
    {
        let wildcard = format!("*.{domain}");
        if parse(cert)?.dns_names().any(|name| name.eq_ignore_ascii_case(&wildcard)) {
            return Ok(());
        }
    }

    result
}
