//! Lets `webpki` verify the certificates that Go accepts from a client or a server.
//!
//! `webpki` follows the rules of browsers, and rejects four kinds of end-entity certificates that
//! private CAs issue. OpenSSL creates the first two by default.
//!
//! | The certificate | Its normal form |
//! |---|---|
//! | has X.509 version 1 | has version 3, and no extensions |
//! | is marked `CA:TRUE` | has no basic constraints |
//! | has `anyExtendedKeyUsage` | has no extended key usage, which means the same |
//! | has critical certificate policies | has none; no particular policy is required here |
//!
//! So `webpki` gets the normal form, and still performs all checks itself: the path, dates, purposes
//! and name constraints. The issuer's signature is verified over the original bytes, from which the
//! normal form was derived. Certificates of intermediate CAs are never changed.

use std::sync::Arc;

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm, UnixTime,
};
use rustls::{CertificateError, Error, OtherError, RootCertStore};
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::asn1_rs::Any;
use x509_parser::prelude::{FromDer as _, ParsedExtension, X509Extension};

/// DER tags: of a sequence, and of two optional fields of a certificate (RFC 5280, section 4.1).
const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
/// The whole field for version 3.
const VERSION_3: &[u8] = &[VERSION, 3, 2, 1, 2];

/// The normal form of an end-entity certificate. Most certificates have it already.
pub(super) fn normalize<'a>(cert: &'a CertificateDer<'_>) -> CertificateDer<'a> {
    rewrite(cert).map_or_else(|| cert.as_ref().into(), Into::into)
}

/// Verifies the chain from a certificate, as it was presented, to one of the roots.
pub(super) fn verify_chain(
    cert: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
    now: UnixTime,
    purpose: KeyUsage,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
) -> Result<(), Error> {
    let normal_cert = normalize(cert);
    let [original, ..] = parts(cert).ok_or(CertificateError::BadEncoding)?;
    let [normal, ..] = parts(&normal_cert).ok_or(CertificateError::BadEncoding)?;

    let wrappers: Vec<_> =
        algorithms.iter().map(|&inner| OriginalSignature { inner, normal, original }).collect();
    let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
        wrappers.iter().map(|wrapper| wrapper as _).collect();

    let leaf = EndEntityCert::try_from(&normal_cert).map_err(certificate_error)?;
    leaf.verify_for_usage(&algorithms, &roots.roots, intermediates, now, purpose, None, None)
        .map_err(certificate_error)?;
    Ok(())
}

/// Verifies a signature over `original` when it is asked about `normal`. The normal form is never
/// marked as a CA, so presenting it as an intermediate certificate gains nothing.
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

/// Returns `None` if the certificate needs no change, or is malformed.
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

/// The signed part of a certificate, the signature's algorithm, and the signature.
fn parts(cert: &[u8]) -> Option<[&[u8]; 3]> {
    children(cert)?.try_into().ok()
}

/// The DER elements inside of one, each with its tag and length.
fn children(element: &[u8]) -> Option<Vec<&[u8]>> {
    let Ok(([], parent)) = Any::from_der(element) else { return None };
    let mut contents = parent.data;
    let mut children = Vec::new();
    while !contents.is_empty() {
        let (rest, _) = Any::from_der(contents).ok()?;
        children.push(contents.split_off(..contents.len() - rest.len())?);
    }
    Some(children)
}

fn encode(tag: u8, contents: &[u8]) -> Vec<u8> {
    let length = contents.len();
    if length < 0x80 {
        return [&[tag, length as u8], contents].concat();
    }
    let digits = &length.to_be_bytes()[length.leading_zeros() as usize / 8..];
    [&[tag, 0x80 | digits.len() as u8], digits, contents].concat()
}

/// The variant determines the alert that the other side gets.
fn certificate_error(error: webpki::Error) -> CertificateError {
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
