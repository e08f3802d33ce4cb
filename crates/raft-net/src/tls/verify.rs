//! Decides whether the certificate of the other side is accepted.
//!
//! `rustls` checks the chain up to a trusted CA: signatures, dates, purpose and host name. This
//! module adds what etcd checks besides: revoked serial numbers, allowed names, and the address
//! that a peer connects from.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use tokio::task::JoinSet;
use x509_parser::prelude::{ASN1Time, GeneralName, X509Certificate, parse_x509_certificate};

use super::config::{TlsConfig, TlsError};

/// The CAs of the operating system. They are read when they are first needed.
static SYSTEM_ROOTS: LazyLock<RootCertStore> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
});

/// Checks certificates of clients and of servers.
#[derive(Debug)]
pub(super) struct Verifier {
    config: TlsConfig,
    /// The certificates in the file of trusted CAs. Empty without that file.
    cas: Vec<CertificateDer<'static>>,
    /// The same, parsed.
    roots: Arc<RootCertStore>,
    /// `None` if clients need no certificate.
    client_chains: Option<Arc<dyn ClientCertVerifier>>,
    revoked_serials: BTreeSet<Vec<u8>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub fn new(
        config: &TlsConfig,
        cas: Vec<CertificateDer<'static>>,
        revoked_serials: BTreeSet<Vec<u8>>,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Verifier, TlsError> {
        let (mut roots, mut client_chains) = (Arc::new(RootCertStore::empty()), None);
        if let Some(path) = &config.trusted_ca_file {
            for ca in &cas {
                let added = Arc::make_mut(&mut roots).add(ca.clone());
                added.map_err(|error| TlsError::file(path, error))?;
            }
            let chains =
                WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
            client_chains = Some(chains.build().map_err(|error| TlsError::file(path, error))?);
        } else if config.crl_file.is_some()
            || !config.allowed_common_names.is_empty()
            || !config.allowed_hostnames.is_empty()
        {
            let why = "allowed names and revocation lists need a file of trusted CAs";
            return Err(TlsError::Config(why.to_owned()));
        }
        let (config, algorithms) = (config.clone(), provider.signature_verification_algorithms);
        Ok(Verifier { config, cas, roots, client_chains, revoked_serials, algorithms })
    }

    /// Whether both have the same CAs and revocations.
    pub fn trusts_the_same(&self, other: &Verifier) -> bool {
        self.cas == other.cas && self.revoked_serials == other.revoked_serials
    }

    pub fn check_client(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        if !self.is_trusted_ca(cert, now) {
            let chains = self.client_chains.as_ref().ok_or(CertificateError::UnknownIssuer)?;
            chains.verify_client_cert(cert, intermediates, now)?;
        }
        self.check_lists(cert, intermediates)
    }

    /// Whether the certificate is itself one of the trusted CAs, and valid. `openssl req -x509`
    /// makes such certificates. etcd accepts them for servers and clients; `rustls` does not.
    fn is_trusted_ca(&self, cert: &CertificateDer<'_>, now: UnixTime) -> bool {
        let Ok(now) = ASN1Time::from_timestamp(now.as_secs().cast_signed()) else { return false };
        self.cas.contains(cert)
            && parse(cert).is_ok_and(|cert| cert.is_ca() && cert.validity().is_valid_at(now))
    }

    /// Checks a trusted chain against the revocation lists and the allowed names.
    fn check_lists(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        for link in intermediates.iter().chain([cert]) {
            if self.revoked_serials.contains(&parse(link)?.serial.to_bytes_be()) {
                return Err(CertificateError::Revoked.into());
            }
        }
        let parsed = parse(cert)?;
        // As in Go, the last one counts if there are several.
        let common_name = parsed.subject().iter_common_name().last();
        let common_name = common_name.and_then(|name| name.as_str().ok());
        let (names, hosts) = (&self.config.allowed_common_names, &self.config.allowed_hostnames);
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
        self.client_chains.is_some()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.client_chains.as_ref().map_or(&[], |chains| chains.root_hint_subjects())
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
        crypto::verify_tls12_signature(message, cert, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, cert, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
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
        let parsed = ParsedCertificate::try_from(cert)?;
        if !self.is_trusted_ca(cert, now) {
            let roots = if self.cas.is_empty() { &*SYSTEM_ROOTS } else { &*self.roots };
            let all = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, all)?;
        }
        verify_server_name(&parsed, host)?;
        self.check_lists(cert, intermediates).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, cert, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, cert, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Checks that a client connects from one of the hosts in its certificate, if that names any.
pub(super) async fn check_address(cert: &CertificateDer<'static>, ip: IpAddr) -> io::Result<()> {
    // A socket for IPv6 shows a client with IPv4 as `::ffff:a.b.c.d`.
    let ip = ip.to_canonical();
    let parsed = parse(cert).map_err(io::Error::other)?;
    let names = parsed.subject_alternative_name().map_err(io::Error::other)?;
    let names = names.map_or(&[][..], |names| &names.value.general_names);
    let is_host = |name| matches!(name, &GeneralName::DNSName(_) | &GeneralName::IPAddress(_));
    if !names.iter().any(is_host) || is_valid_for(cert, &ip.to_string()) {
        return Ok(());
    }
    // All at the same time, since the lookup of an unknown name can take seconds.
    let mut lookups = JoinSet::new();
    for name in names {
        let GeneralName::DNSName(name) = name else { continue };
        let name = name.to_ascii_lowercase();
        lookups.spawn_blocking(move || match name.strip_prefix('*') {
            Some(domain) => dns_lookup::lookup_addr(&ip)
                .is_ok_and(|found| found.to_ascii_lowercase().ends_with(domain)),
            None => dns_lookup::lookup_host(&name).is_ok_and(|mut all| all.any(|one| one == ip)),
        });
    }
    while let Some(matches) = lookups.join_next().await {
        if matches? {
            return Ok(());
        }
    }
    Err(io::Error::other(format!(
        "{ip} is none of the hosts in the certificate of {:?}; add it there, or see \
         --peer-skip-client-san-verification",
        parsed.subject().to_string()
    )))
}

/// Puts the common errors of a handshake into words that say what to change.
pub(super) fn explain(error: io::Error) -> io::Error {
    let why = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => {
            "the other side does not use TLS"
        }
        Some(Error::NoCertificatesPresented) => "the client sent no certificate of a trusted CA",
        Some(Error::InvalidCertificate(error)) => match error {
            CertificateError::UnknownIssuer => "the certificate is signed by an unknown authority",
            CertificateError::Revoked => "the certificate is revoked",
            CertificateError::ApplicationVerificationFailure => {
                "the certificate has none of the allowed names"
            }
            other => return io::Error::other(format!("the certificate is invalid: {other}")),
        },
        _ => return error,
    };
    io::Error::other(why)
}

fn parse<'a>(cert: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    let (_, parsed) = parse_x509_certificate(cert).map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed)
}

/// Whether a certificate has a host name or an IP address, perhaps by a wildcard.
fn is_valid_for(cert: &CertificateDer<'_>, host: &str) -> bool {
    match (ParsedCertificate::try_from(cert), ServerName::try_from(host)) {
        (Ok(cert), Ok(host)) => verify_server_name(&cert, &host).is_ok(),
        _ => false,
    }
}
