//! Verifies the other side's certificate.
//!
//! `webpki` checks the chain up to a trusted CA: signatures, dates, purpose and host name. This
//! module adds what etcd checks besides: the dates and the purpose of that CA, revoked serial
//! numbers, allowed names, and the address that a peer connects from.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{self, CryptoProvider};
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    AlertDescription, CertificateError, DigitallySignedStruct, DistinguishedName, Error,
    RootCertStore, SignatureScheme,
};
use tokio::net::lookup_host;
use tokio::task::{JoinSet, spawn_blocking};
use webpki::KeyUsage;
use x509_parser::prelude::{
    ASN1Time, GeneralName, Validity, X509Certificate, X509Version, parse_x509_certificate,
};

use super::config::TlsConfig;
use super::leaf::{normalize, verify_chain};

/// The CAs of the operating system. They are read when they are first needed.
static SYSTEM_ROOTS: LazyLock<RootCertStore> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
});

/// Revoked serial numbers, big-endian, each with the names of the CAs whose lists have it.
pub(super) type RevokedSerials = BTreeMap<Vec<u8>, BTreeSet<String>>;

/// Checks certificates of clients and of servers.
#[derive(Debug)]
pub(super) struct Verifier {
    config: TlsConfig,
    /// The certificates in the file of trusted CAs that are not revoked.
    trusted: Vec<TrustedCert>,
    /// Their names, by which a client chooses its certificate.
    subjects: Vec<DistinguishedName>,
    revoked: RevokedSerials,
    provider: Arc<CryptoProvider>,
}

/// A certificate in the file of trusted CAs. As in etcd, the other side may present this very
/// certificate, or, if it is a CA, one that it has signed.
#[derive(Debug, PartialEq)]
struct TrustedCert {
    der: CertificateDer<'static>,
    /// `None` if it may not sign certificates.
    anchor: Option<TrustAnchor<'static>>,
    dates: Validity,
    is_for_clients: bool,
    is_for_servers: bool,
}

impl Verifier {
    pub fn new(
        config: &TlsConfig,
        revoked: RevokedSerials,
        provider: &Arc<CryptoProvider>,
    ) -> Verifier {
        let config = config.clone();
        let provider = Arc::clone(provider);
        Verifier { config, trusted: Vec::new(), subjects: Vec::new(), revoked, provider }
    }

    /// Adds a certificate from the file of trusted CAs.
    pub fn trust(&mut self, der: &CertificateDer<'static>) -> Result<(), Error> {
        let cert = parse(der)?;
        if self.is_revoked_by_issuer(&cert) {
            return Ok(());
        }
        let (Ok(usage), Ok(purposes)) = (cert.key_usage(), cert.extended_key_usage()) else {
            return Err(CertificateError::BadEncoding.into());
        };

        // Version 1 has no field that marks a CA.
        let is_ca = cert.is_ca() || cert.version() == X509Version::V1;

        let mut store = RootCertStore::empty();
        if is_ca && usage.is_none_or(|usage| usage.value.key_cert_sign()) {
            store.add(der.clone())?;
        }

        let purposes = purposes.map(|purposes| purposes.value).filter(|purposes| !purposes.any);
        self.subjects.push(cert.subject().as_raw().to_vec().into());
        self.trusted.push(TrustedCert {
            der: der.clone(),
            anchor: store.roots.pop(),
            dates: cert.validity().clone(),
            is_for_clients: purposes.is_none_or(|purposes| purposes.client_auth),
            is_for_servers: purposes.is_none_or(|purposes| purposes.server_auth),
        });
        Ok(())
    }

    /// Whether both have the same CAs and revocations.
    pub fn trusts_the_same(&self, other: &Verifier) -> bool {
        self.trusted == other.trusted && self.revoked == other.revoked
    }

    pub fn check_client(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        if let Some(roots) = self.roots_for(cert, now, |trusted| trusted.is_for_clients) {
            let all = self.algorithms().all;
            verify_chain(cert, intermediates, &roots, now, KeyUsage::client_auth(), all)?;
        }
        self.check_lists(cert, intermediates)
    }

    /// The CAs to one of which the chain of a certificate must lead: those that are valid now and
    /// have the right purpose. `None` if the certificate is trusted itself.
    fn roots_for(
        &self,
        cert: &CertificateDer<'_>,
        now: UnixTime,
        has_purpose: fn(&TrustedCert) -> bool,
    ) -> Option<RootCertStore> {
        if self.config.trusted_ca_file.is_none() {
            return Some(SYSTEM_ROOTS.clone());
        }
        let now = ASN1Time::from_timestamp(now.as_secs().cast_signed()).ok();
        let usable = self.trusted.iter().filter(|trusted| {
            has_purpose(trusted) && now.is_some_and(|now| trusted.dates.is_valid_at(now))
        });
        let is_trusted = usable.clone().any(|trusted| trusted.der == *cert);
        (!is_trusted).then(|| usable.filter_map(|trusted| trusted.anchor.clone()).collect())
    }

    fn is_revoked_by_issuer(&self, cert: &X509Certificate<'_>) -> bool {
        let issuers = self.revoked.get(&cert.serial.to_bytes_be());
        issuers.is_some_and(|issuers| issuers.contains(&cert.issuer().to_string()))
    }

    fn algorithms(&self) -> &crypto::WebPkiSupportedAlgorithms {
        &self.provider.signature_verification_algorithms
    }

    /// Checks a trusted chain against the revocation lists and the allowed names.
    fn check_lists(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let parsed = parse(cert)?;
        // As in etcd, the serial number alone revokes the certificate. For a CA the issuer must
        // match too: a CA often has the same number as the first certificate that it has issued.
        let mut is_revoked = self.revoked.contains_key(&parsed.serial.to_bytes_be());
        for ca in intermediates {
            is_revoked |= self.is_revoked_by_issuer(&parse(ca)?);
        }
        if is_revoked {
            return Err(CertificateError::Revoked.into());
        }

        let common_name = common_name(&parsed);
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
    /// If this is true, a certificate is required.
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
        if let Some(roots) = &self.roots_for(cert, now, |trusted| trusted.is_for_servers) {
            let all = self.algorithms().all;
            verify_chain(cert, intermediates, roots, now, KeyUsage::server_auth(), all)?;
        }
        check_host(cert, host)?;
        self.check_lists(cert, intermediates).map(|()| ServerCertVerified::assertion())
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

/// Checks that a client connects from one of the hosts in its certificate, if that names any.
pub(super) async fn check_address(cert: &CertificateDer<'static>, ip: IpAddr) -> io::Result<()> {
    let parsed = parse(cert).map_err(io::Error::other)?;
    let names = parsed.subject_alternative_name().map_err(io::Error::other)?;
    let names = names.map_or(&[][..], |names| &names.value.general_names);
    let is_host = |name| matches!(name, &GeneralName::DNSName(_) | &GeneralName::IPAddress(_));
    if !names.iter().any(is_host) || is_valid_for(cert, &ip.to_string()) {
        return Ok(());
    }

    // Look all names up concurrently, since an unknown name can take seconds.
    let mut lookups = JoinSet::new();
    let mut domains = Vec::new();
    for name in names {
        let GeneralName::DNSName(name) = name else { continue };
        match name.strip_prefix('*') {
            Some(domain) => domains.push(domain.to_ascii_lowercase()),
            None => {
                lookups.spawn(resolves_to((*name).to_owned(), ip));
            }
        }
    }

    if !domains.is_empty() {
        // A Kubernetes pod has one reverse name for each service that selects it.
        #[cfg(feature = "srv")]
        lookups.spawn({
            let domains = domains.clone();
            async move { has_name_in(domains, crate::srv::reverse_names(ip).await, ip).await }
        });
        lookups.spawn(async move { has_name_in(domains, first_reverse_name(ip).await, ip).await });
    }

    while let Some(matches) = lookups.join_next().await {
        if matches? {
            return Ok(());
        }
    }

    Err(io::Error::other(format!(
        "{ip} is none of the hosts in the certificate of {:?}; add it there, or skip client SAN \
         verification",
        subject(cert)
    )))
}

/// Whether a host name resolves to this address.
async fn resolves_to(host: String, ip: IpAddr) -> bool {
    lookup_host((host, 0)).await.is_ok_and(|mut found| found.any(|address| address.ip() == ip))
}

/// Whether one of the reverse names of an address ends with one of the domains. The owner of an
/// address can give it any name, so the name must also resolve back to the address.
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

/// The reverse name from the system's resolver. It knows sources other than DNS, but reports only
/// the first name.
async fn first_reverse_name(ip: IpAddr) -> Vec<String> {
    let found = spawn_blocking(move || dns_lookup::lookup_addr(&ip)).await;
    found.into_iter().flatten().collect()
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
        Error::NoCertificatesPresented => "the client sent no certificate of a trusted CA",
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
            // The signature is bad if another CA has the name of a trusted one.
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                "the certificate is signed by an unknown authority, or by an expired one"
            }
            CertificateError::Revoked => "the certificate is revoked",
            CertificateError::ApplicationVerificationFailure => {
                "the certificate has none of the allowed names"
            }
            CertificateError::InvalidPurpose => {
                "the extended key usage does not fit: a client needs clientAuth, a server \
                 serverAuth, and a member both"
            }
            other => return format!("the certificate is invalid: {other}"),
        },
        _ => return error.to_string(),
    };
    why.to_owned()
}

/// The subject of a certificate, for the log.
pub(super) fn subject(cert: &CertificateDer<'_>) -> String {
    parse(cert).map(|cert| cert.subject().to_string()).unwrap_or_default()
}

pub(super) fn parse<'a>(cert: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    let (_, parsed) = parse_x509_certificate(cert).map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed)
}

/// As in Go, the last one counts if there are several.
pub(super) fn common_name<'a>(cert: &'a X509Certificate<'_>) -> Option<&'a str> {
    cert.subject().iter_common_name().last()?.as_str().ok()
}

/// Whether a certificate has a host name or an IP address, perhaps by a wildcard.
fn is_valid_for(cert: &CertificateDer<'_>, host: &str) -> bool {
    ServerName::try_from(host).is_ok_and(|host| check_host(cert, &host).is_ok())
}

fn check_host(cert: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), Error> {
    let result = verify_server_name(&ParsedCertificate::try_from(&normalize(cert))?, host);

    // `webpki` ignores a wildcard before a single label, because of `*.com`. But `*.etcd` is how a
    // certificate names the pods of a Kubernetes service.
    if result.is_err()
        && let ServerName::DnsName(host) = host
        && let Some((_, domain)) = host.as_ref().trim_end_matches('.').split_once('.')
        && let Ok(Some(names)) = parse(cert)?.subject_alternative_name()
    {
        let wildcard = format!("*.{domain}");
        for name in &names.value.general_names {
            if matches!(name, GeneralName::DNSName(name) if name.eq_ignore_ascii_case(&wildcard)) {
                return Ok(());
            }
        }
    }

    result
}
