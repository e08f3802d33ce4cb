//! Makes `webpki` accept the same client and server certificates as Go.
//!
//! `webpki` follows the rules of browsers, so it rejects four kinds of end-entity certificates that
//! are common with private CAs. OpenSSL creates the first two kinds by default. This module
//! rewrites such a certificate into an equivalent *normal form* that `webpki` accepts:
//!
//! | The certificate | Its normal form |
//! |---|---|
//! | has X.509 version 1 | has version 3, and no extensions |
//! | is marked `CA:TRUE` | has no basic constraints |
//! | has `anyExtendedKeyUsage` | has no extended key usage, which means the same |
//! | has critical certificate policies | has no certificate policies |
//!
//! `webpki` sees only the normal form when it builds certification paths. The issuer's signature is
//! still verified over the original bytes, and [`path`](super::path) checks the original
//! certificate too. Certificates of intermediate CAs are never rewritten.

use std::cell::Cell;
use std::sync::Arc;

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
    TrustAnchor, UnixTime,
};
use rustls::{CertificateError, Error, OtherError};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};
use x509_parser::prelude::{FromDer as _, ParsedExtension, X509Extension};

use super::der::{Reader, SEQUENCE, constructed, encode};
use super::path::Purpose;

/// The tags of two optional fields of a certificate (RFC 5280, section 4.1).
const VERSION: u8 = constructed(0);
const EXTENSIONS: u8 = constructed(3);
/// The DER encoding of the version field of an X.509 version 3 certificate.
const VERSION_3: &[u8] = &[VERSION, 3, 2, 1, 2];

/// Rewrites an end-entity certificate into a form that `webpki` accepts. Most certificates are
/// returned unchanged.
pub(super) fn normalize<'a>(cert: &'a CertificateDer<'_>) -> CertificateDer<'a> {
    rewrite(cert).map_or_else(|| cert.as_ref().into(), Into::into)
}

/// Searches for a certification path from `cert` to one of the trust anchors. All signatures in the
/// path must be valid, and `check` must accept the path.
pub(super) fn find_path(
    cert: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    anchors: &[TrustAnchor<'_>],
    now: UnixTime,
    purpose: Purpose,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    check: impl Fn(&VerifiedPath<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    let normal_cert = normalize(cert);
    let [original, ..] = parts(cert).ok_or(CertificateError::BadEncoding)?;
    let [normal, ..] = parts(&normal_cert).ok_or(CertificateError::BadEncoding)?;

    let wrappers: Vec<_> =
        algorithms.iter().map(|&inner| OriginalSignature { inner, normal, original }).collect();
    let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
        wrappers.iter().map(|wrapper| wrapper as _).collect();

    let usage = match purpose {
        Purpose::Client => KeyUsage::client_auth(),
        Purpose::Server => KeyUsage::server_auth(),
    };

    // The callback can only return errors of `webpki`, and the search continues after it rejects a
    // path. So save the real reason here, to report it if no path is found.
    let rejection = Cell::new(None);
    let check = |path: &VerifiedPath<'_>| {
        check(path).map_err(|error| {
            rejection.set(Some(error));
            webpki::Error::UnknownIssuer
        })
    };

    let leaf = EndEntityCert::try_from(&normal_cert).map_err(certificate_error)?;
    match leaf.verify_for_usage(&algorithms, anchors, intermediates, now, usage, None, Some(&check))
    {
        Ok(_) => Ok(()),
        Err(error) => Err(rejection.take().unwrap_or_else(|| certificate_error(error).into())),
    }
}

/// Wraps a signature algorithm, so that `webpki` can verify a certificate that has been rewritten.
///
/// The issuer signed the `original` bytes, but `webpki` sees only the rewritten `normal` bytes.
/// When asked to verify a signature over `normal`, this wrapper verifies it over `original`
/// instead.
///
/// An attacker cannot exploit the substitution by presenting the rewritten bytes as an intermediate
/// certificate, because they are never marked as a CA.
#[derive(Debug)]
struct OriginalSignature<'a> {
    inner: &'a dyn SignatureVerificationAlgorithm,
    normal: &'a [u8],
    original: &'a [u8],
}

impl SignatureVerificationAlgorithm for OriginalSignature<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let message = if message == self.normal { self.original } else { message };
        self.inner.verify_signature(public_key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.signature_alg_id()
    }
}

/// Builds the normal form of a certificate. Returns `None` if the certificate needs no change, or
/// is malformed.
fn rewrite(cert: &[u8]) -> Option<Vec<u8>> {
    let [signed, algorithm, signature] = parts(cert)?;
    let fields = children(signed)?;
    let (last, others) = fields.split_last()?;

    let fields = match (fields[0].starts_with(&[VERSION]), last.starts_with(&[EXTENSIONS])) {
        (false, false) => [VERSION_3, &fields.concat()].concat(),
        (true, true) => {
            let [list] = children(last)?[..] else { return None };
            let mut extensions = children(list)?;
            if !extensions.iter().any(|extension| is_omitted(extension)) {
                return None;
            }
            extensions.retain(|extension| !is_omitted(extension));
            let list = encode(SEQUENCE, &extensions.concat());
            [others.concat(), encode(EXTENSIONS, &list)].concat()
        }
        _ => return None,
    };
    Some(encode(SEQUENCE, &[&encode(SEQUENCE, &fields), algorithm, signature].concat()))
}

/// Whether the normal form omits this extension.
fn is_omitted(extension: &[u8]) -> bool {
    let Ok((_, extension)) = X509Extension::from_der(extension) else { return false };
    match extension.parsed_extension() {
        ParsedExtension::BasicConstraints(constraints) => constraints.ca,
        ParsedExtension::ExtendedKeyUsage(purposes) => purposes.any,
        ParsedExtension::CertificatePolicies(_) => extension.critical,
        _ => false,
    }
}

/// Splits a certificate into its three parts: the signed data, the signature algorithm, and the
/// signature.
fn parts(cert: &[u8]) -> Option<[&[u8]; 3]> {
    children(cert)?.try_into().ok()
}

/// The children of a DER element, each including its tag and length.
fn children(element: &[u8]) -> Option<Vec<&[u8]>> {
    let mut reader = Reader(element);
    let (_, contents) = reader.any().filter(|_| reader.is_empty())?;
    Reader(contents).list(Reader::whole)
}

/// Converts a `webpki` error to a `rustls` error. The resulting variant determines which TLS alert
/// the other side receives.
pub(super) fn certificate_error(error: webpki::Error) -> CertificateError {
    use webpki::Error as Pki;
    match error {
        Pki::UnknownIssuer => CertificateError::UnknownIssuer,
        Pki::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        Pki::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }
        }
        Pki::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        Pki::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
}
