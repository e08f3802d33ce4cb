//! Parses the fields of a certificate that [path validation](super::path) needs (RFC 5280, section
//! 4).
//!
//! This parser rejects every certificate that Go's parser rejects, even if the flaw is in a field
//! that Balsa does not use. Otherwise Balsa could accept a chain that etcd rejects.

use std::collections::BTreeSet;
use std::net::IpAddr;

use x509_parser::asn1_rs::{Any, Oid, Tag, oid};
use x509_parser::oid_registry::{
    OID_KEY_TYPE_EC_PUBLIC_KEY, OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519,
};
use x509_parser::prelude::{
    SubjectPublicKeyInfo, X509Certificate, X509Name, X509Version, parse_x509_certificate,
};

use super::der::{
    self, BOOLEAN, INTEGER, OCTET_STRING, OID, Reader, SEQUENCE, constructed, primitive,
};
use super::names::{is_domain_constraint, is_mailbox, uri_host};

/// The object identifiers of extensions, in DER (sections 4.2.1 and 4.2.2).
const SUBJECT_KEY_ID: &[u8] = &[85, 29, 14];
const KEY_USAGE: &[u8] = &[85, 29, 15];
const ALTERNATIVE_NAMES: &[u8] = &[85, 29, 17];
const BASIC_CONSTRAINTS: &[u8] = &[85, 29, 19];
const NAME_CONSTRAINTS: &[u8] = &[85, 29, 30];
const CRL_DISTRIBUTION_POINTS: &[u8] = &[85, 29, 31];
const POLICIES: &[u8] = &[85, 29, 32];
const POLICY_MAPPINGS: &[u8] = &[85, 29, 33];
const AUTHORITY_KEY_ID: &[u8] = &[85, 29, 35];
const POLICY_CONSTRAINTS: &[u8] = &[85, 29, 36];
const EXTENDED_KEY_USAGE: &[u8] = &[85, 29, 37];
const INHIBIT_ANY_POLICY: &[u8] = &[85, 29, 54];
const AUTHORITY_INFO_ACCESS: &[u8] = &[43, 6, 1, 5, 5, 7, 1, 1];

/// The tags of the supported forms of a `GeneralName` (section 4.2.1.6).
const EMAIL: u8 = primitive(1);
const DNS_NAME: u8 = primitive(2);
const URI: u8 = primitive(6);
const IP_ADDRESS: u8 = primitive(7);

/// The object identifiers of the elliptic curves P-224, P-256, P-384 and P-521.
const CURVES: [Oid<'static>; 4] =
    [oid!(1.3.132.0.33), oid!(1.2.840.10045.3.1.7), oid!(1.3.132.0.34), oid!(1.3.132.0.35)];

/// A well-formed certificate.
#[derive(Debug)]
pub(crate) struct Certificate<'a> {
    /// The fields other than extensions.
    pub fields: X509Certificate<'a>,
    /// Whether the key is RSA, ECDSA or Ed25519. Signatures made with any other kind of key are not
    /// accepted.
    pub has_known_key: bool,
    pub extensions: Extensions<'a>,
}

/// The extensions of a certificate. Object identifiers are in DER.
#[derive(Debug, Default)]
pub(crate) struct Extensions<'a> {
    /// Whether the basic constraints mark the certificate as a CA, or `None` if it has no basic
    /// constraints.
    pub is_ca: Option<bool>,
    /// The maximum number of intermediate CAs between this CA and the leaf certificate.
    pub max_path_length: Option<u64>,
    /// Whether the certificate has a key usage extension that lacks `keyCertSign`.
    pub forbids_signing: bool,
    /// The purposes in the extended key usage extension. An empty list allows every purpose.
    pub purposes: Vec<&'a [u8]>,
    pub names: Vec<Name<'a>>,
    /// The subject alternative names, still encoded. Unlike `names`, this includes the types of
    /// names that are not supported.
    pub raw_names: Option<&'a [u8]>,
    pub has_name_constraints: bool,
    pub policies: BTreeSet<&'a [u8]>,
    /// The policy mappings. Each pair has a policy of the issuer, and the subject's policy that is
    /// equivalent to it.
    pub policy_mappings: Vec<(&'a [u8], &'a [u8])>,
    /// This field and the next two are policy constraints (RFC 5280, sections 4.2.1.11 and
    /// 4.2.1.14). Each is the number of certificates that may follow in the path before the
    /// constraint takes effect.
    pub require_explicit_policy: Option<u64>,
    pub inhibit_policy_mapping: Option<u64>,
    pub inhibit_any_policy: Option<u64>,
    /// Whether the certificate has a critical extension that this parser does not fully support.
    pub has_unknown_critical: bool,
}

/// A subject alternative name.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Name<'a> {
    Dns(&'a str),
    Email(&'a str),
    Uri(&'a str),
    IpAddress(IpAddr),
}

/// The error for a malformed certificate. It names the part that is malformed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a certificate has a malformed {0}")]
pub(crate) struct Malformed(String);

impl<'a> Certificate<'a> {
    pub(crate) fn parse(der: &'a [u8]) -> Result<Certificate<'a>, Malformed> {
        let malformed = |part: &str| Malformed(part.to_owned());
        let Ok(([], fields)) = parse_x509_certificate(der) else {
            return Err(malformed("encoding"));
        };

        if fields.version().0 > X509Version::V3.0 {
            return Err(malformed("version"));
        }
        if !is_unsigned(fields.raw_serial()) {
            return Err(malformed("serial number"));
        }
        if fields.signature != fields.signature_algorithm {
            return Err(malformed("signature algorithm"));
        }

        if !is_valid_name(fields.subject()) || !is_valid_name(fields.issuer()) {
            return Err(malformed("subject or issuer"));
        }

        let has_known_key = check_key(fields.public_key()).ok_or_else(|| malformed("key"))?;

        let mut extensions = Extensions::default();
        let mut seen = BTreeSet::new();
        for extension in fields.extensions() {
            let id = extension.oid.as_bytes();
            let is_understood = extensions
                .read(id, extension.critical, Reader(extension.value))
                .filter(|_| is_plain_oid(id) && seen.insert(id))
                .ok_or_else(|| Malformed(format!("extension {}", extension.oid)))?;
            extensions.has_unknown_critical |= extension.critical && !is_understood;
        }

        Ok(Certificate { fields, has_known_key, extensions })
    }

    /// Whether the basic constraints allow this certificate to sign other certificates.
    ///
    /// A version 1 certificate has no field that marks a CA, so every such certificate counts as a
    /// CA here. This is safe, because `webpki` accepts a version 1 issuer only if it is in the set
    /// of trusted certificates.
    pub(crate) fn is_ca(&self) -> bool {
        self.extensions.is_ca.unwrap_or(self.fields.version() == X509Version::V1)
    }

    /// Whether the certificate's subject is also its issuer.
    pub(crate) fn is_self_issued(&self) -> bool {
        self.fields.subject().as_raw() == self.fields.issuer().as_raw()
    }

    /// The subject's common name. If there are several, this returns the last, as Go does.
    pub(crate) fn common_name(&self) -> Option<&str> {
        self.fields.subject().iter_common_name().last()?.as_str().ok()
    }

    /// The DNS names among the subject alternative names.
    pub(crate) fn dns_names(&self) -> impl Iterator<Item = &'a str> {
        self.extensions.names.iter().filter_map(|name| match name {
            Name::Dns(name) => Some(*name),
            Name::Email(_) | Name::Uri(_) | Name::IpAddress(_) => None,
        })
    }
}

impl<'a> Extensions<'a> {
    /// Parses one extension. Returns whether the extension is fully supported, or `None` if it is
    /// malformed.
    fn read(&mut self, id: &[u8], is_critical: bool, mut value: Reader<'a>) -> Option<bool> {
        match id {
            BASIC_CONSTRAINTS => {
                let mut fields = value.nested(SEQUENCE)?;
                self.is_ca = Some(fields.is_at(BOOLEAN) && fields.boolean()?);
                if fields.is_at(INTEGER) {
                    self.max_path_length = Some(fields.integer(INTEGER)?.try_into().ok()?);
                }
            }
            KEY_USAGE => {
                // There are nine usage bits, and `keyCertSign` is the sixth. If no bit is set, all
                // usages are allowed.
                let bits = value.bits()?;
                let byte = |at| bits.get(at).copied().unwrap_or(0);
                let has_usage = byte(0) != 0 || byte(1) & 0x80 != 0;
                self.forbids_signing = has_usage && byte(0) & 0x04 == 0;
            }
            EXTENDED_KEY_USAGE => self.purposes = value.nested(SEQUENCE)?.list(plain_oid)?,
            ALTERNATIVE_NAMES => {
                self.raw_names = Some(value.0);
                self.names = value.nested(SEQUENCE)?.list(name)?.into_iter().flatten().collect();
                return Some(!self.names.is_empty());
            }
            NAME_CONSTRAINTS => {
                self.has_name_constraints = true;
                return name_constraints(value);
            }
            POLICIES => {
                let policies = value.nested(SEQUENCE)?.list(|list| list.nested(SEQUENCE)?.oid())?;
                if !policies.into_iter().all(|policy| self.policies.insert(policy)) {
                    return None;
                }
            }
            POLICY_MAPPINGS => {
                self.policy_mappings = value.nested(SEQUENCE)?.list(|list| {
                    let mut pair = list.nested(SEQUENCE)?;
                    Some((pair.contents(OID)?, pair.contents(OID)?))
                })?;
            }
            POLICY_CONSTRAINTS => {
                let mut fields = value.nested(SEQUENCE)?;
                if fields.is_at(primitive(0)) {
                    self.require_explicit_policy = fields.integer(primitive(0))?.try_into().ok();
                }
                if fields.is_at(primitive(1)) {
                    self.inhibit_policy_mapping = fields.integer(primitive(1))?.try_into().ok();
                }
            }
            INHIBIT_ANY_POLICY => self.inhibit_any_policy = value.integer(INTEGER)?.try_into().ok(),

            // The remaining extensions only help to find issuers and revocation lists, so they are
            // just checked for valid syntax.
            SUBJECT_KEY_ID | AUTHORITY_KEY_ID | AUTHORITY_INFO_ACCESS if is_critical => {
                return None;
            }
            SUBJECT_KEY_ID => drop(value.contents(OCTET_STRING)?),
            AUTHORITY_KEY_ID => skip_if_at(&mut value.nested(SEQUENCE)?, primitive(0))?,
            AUTHORITY_INFO_ACCESS => drop(value.nested(SEQUENCE)?.list(access_description)?),
            CRL_DISTRIBUTION_POINTS => drop(value.nested(SEQUENCE)?.list(distribution_point)?),
            _ => return Some(false),
        }
        Some(true)
    }
}

/// Parses one subject alternative name. Returns `None` if the name is malformed, and `Some(None)`
/// if its type is not supported.
fn name<'a>(names: &mut Reader<'a>) -> Option<Option<Name<'a>>> {
    let (form, contents) = names.any()?;
    Some(Some(match form {
        EMAIL => Name::Email(ascii(contents)?),
        DNS_NAME => Name::Dns(ascii(contents)?),
        URI => Name::Uri(ascii(contents).filter(|uri| uri_host(uri).is_some())?),
        IP_ADDRESS => Name::IpAddress(match <[u8; 4]>::try_from(contents) {
            Ok(v4) => v4.into(),
            Err(_) => <[u8; 16]>::try_from(contents).ok()?.into(),
        }),
        _ => return Some(None),
    }))
}

/// Checks the syntax of the name constraints extension (RFC 5280, section 4.2.1.10). Returns
/// whether all its constraints are supported, or `None` if it is malformed.
fn name_constraints(mut value: Reader<'_>) -> Option<bool> {
    let mut fields = value.nested(SEQUENCE)?;
    let mut are_understood = Vec::new();
    for permitted_or_excluded in [constructed(0), constructed(1)] {
        if fields.is_at(permitted_or_excluded) {
            are_understood.extend(fields.nested(permitted_or_excluded)?.list(subtree)?);
        }
    }

    let is_complete = value.is_empty() && fields.is_empty() && !are_understood.is_empty();
    is_complete.then_some(!are_understood.contains(&false))
}

/// Checks the syntax of one name constraint. Returns whether its type of name is supported, or
/// `None` if it is malformed.
fn subtree(subtrees: &mut Reader<'_>) -> Option<bool> {
    let (form, base) = subtrees.nested(SEQUENCE)?.any()?;
    let is_valid = match form {
        EMAIL if base.contains(&b'@') => is_mailbox(ascii(base)?),
        EMAIL | DNS_NAME => is_domain_constraint(ascii(base)?),
        URI => is_domain_constraint(ascii(base)?) && ascii(base)?.parse::<IpAddr>().is_err(),
        IP_ADDRESS => matches!(base.len(), 8 | 32) && is_network_mask(&base[base.len() / 2..]),
        _ => return Some(false),
    };
    is_valid.then_some(true)
}

/// Whether this is a valid network mask: a run of 1 bits, followed by a run of 0 bits.
fn is_network_mask(mask: &[u8]) -> bool {
    let ones = mask.iter().take_while(|byte| **byte == 0xff).count();
    mask[ones..].split_first().is_none_or(|(partial, rest)| {
        partial.leading_ones() == partial.count_ones() && rest.iter().all(|byte| *byte == 0)
    })
}

fn access_description(descriptions: &mut Reader<'_>) -> Option<()> {
    let mut description = descriptions.nested(SEQUENCE)?;
    plain_oid(&mut description)?;
    skip_if_at(&mut description, URI)
}

fn distribution_point(points: &mut Reader<'_>) -> Option<()> {
    let mut point = points.nested(SEQUENCE)?;
    if point.is_at(constructed(0)) {
        let mut names = point.nested(constructed(0))?.nested(constructed(0))?;
        while names.is_at(URI) {
            names.any()?;
        }
    }
    Some(())
}

fn skip_if_at(reader: &mut Reader<'_>, tag: u8) -> Option<()> {
    (!reader.is_at(tag) || reader.any().is_some()).then_some(())
}

fn plain_oid<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    reader.contents(OID).filter(|oid| is_plain_oid(oid))
}

fn is_plain_oid(oid: &[u8]) -> bool {
    der::is_oid(oid) && der::has_small_numbers(oid)
}

fn is_unsigned(digits: &[u8]) -> bool {
    der::is_integer(digits) && digits[0] < 0x80
}

fn ascii(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| text.is_ascii())
}

fn is_valid_name(name: &X509Name<'_>) -> bool {
    name.iter_attributes().all(|attribute| {
        is_plain_oid(attribute.attr_type().as_bytes()) && is_text(attribute.attr_value())
    })
}

/// Whether an attribute of a subject or issuer name has one of the usual ASN.1 string types, and
/// contains only characters that this type allows.
fn is_text(value: &Any<'_>) -> bool {
    let has_only = |is_allowed: fn(&u8) -> bool| value.data.iter().all(is_allowed);
    let is_character = |pair: &[u8]| match *pair {
        [high, low] => !matches!(
            u16::from_be_bytes([high, low]),
            0xd800..=0xdfff | 0xfdd0..=0xfdef | 0xfffe..=0xffff
        ),
        _ => false,
    };

    let is_plain = value.header.raw_tag().is_some_and(|tag| tag[0] < 0x20);
    is_plain
        && match value.tag() {
            Tag::Utf8String => str::from_utf8(value.data).is_ok(),
            Tag::Ia5String => value.data.is_ascii(),
            Tag::NumericString => has_only(|byte| byte.is_ascii_digit() || *byte == b' '),
            // `*` and `&` are not printable by the standard, but are common.
            Tag::PrintableString => {
                has_only(|byte| byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte))
            }
            Tag::BmpString => value.data.chunks(2).all(is_character),
            Tag::TeletexString => true,
            _ => false,
        }
}

/// Returns whether the key's algorithm is supported, or `None` if the key is malformed.
///
/// This check is needed because the crypto library is more lenient than Go. For example, the
/// library accepts compressed curve points, which Go rejects.
fn check_key(key: &SubjectPublicKeyInfo<'_>) -> Option<bool> {
    let bytes = &key.subject_public_key.data[..];
    let algorithm = &key.algorithm.algorithm;
    let parameters = key.algorithm.parameters.as_ref();

    let is_valid = if *algorithm == OID_PKCS1_RSAENCRYPTION {
        let mut numbers = Reader(bytes).nested(SEQUENCE)?;
        let modulus = numbers.contents(INTEGER)?;
        parameters?.tag() == Tag::Null && is_unsigned(modulus) && numbers.integer(INTEGER)? > 0
    } else if *algorithm == OID_KEY_TYPE_EC_PUBLIC_KEY {
        CURVES.contains(&parameters?.as_oid().ok()?) && bytes.starts_with(&[4])
    } else if *algorithm == OID_SIG_ED25519 {
        parameters.is_none() && bytes.len() == 32
    } else {
        return Some(false);
    };
    is_valid.then_some(true)
}
