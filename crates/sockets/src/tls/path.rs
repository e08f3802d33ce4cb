//! Validates a certification path (RFC 5280, section 6.1).
//!
//! `webpki` builds the paths from a certificate to a trusted CA, verifies their signatures, and
//! applies name constraints to host names and addresses. But it ignores key usages and policies.
//! From a trusted CA's certificate, it reads only the name, the key and the name constraints.
//!
//! With `webpki` alone, a client whose certificate is marked `CA:TRUE` could issue itself a
//! certificate for any name. This would work even if the client's key usage or the CA's path length
//! limit forbids it.
//!
//! [`check_path`] therefore validates every path that `webpki` finds. Where Go differs from the
//! RFC, it follows Go:
//!
//! - The trusted CA is checked like an intermediate CA, except that its policies are ignored.
//! - A self-issued certificate counts toward the path length.
//! - The extended key usage of every certificate in the path must allow the purpose: client or
//!   server authentication.

use std::collections::BTreeSet;

use rustls::pki_types::UnixTime;
use x509_parser::public_key::PublicKey;

use super::certificate::{Certificate, Name};
use super::names::{has_domain, is_domain, is_mailbox};

/// The object identifiers `anyExtendedKeyUsage` and `anyPolicy`, in DER.
const ANY_PURPOSE: &[u8] = &[85, 29, 37, 0];
const ANY_POLICY: &[u8] = &[85, 29, 32, 0];

/// The maximum number of candidate issuers that the search for a certification path may try. Go
/// limits its signature checks to the same number.
const MAX_SEARCH_STEPS: usize = 100;
/// The longest RSA key that Go accepts in a handshake.
const MAX_RSA_BITS: usize = 8192;

/// Whether a certificate is presented to authenticate a client or a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Client,
    Server,
}

/// Why a path is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the certificate of {subject:?} {flaw}")]
pub(crate) struct PathError {
    subject: String,
    flaw: Flaw,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Flaw {
    #[error("has expired, or is not valid yet")]
    Dates,
    #[error("has a critical extension that is not supported")]
    UnknownExtension,
    #[error("has a key that is not RSA, ECDSA or Ed25519")]
    UnknownKey,
    #[error(
        "has an extended key usage that does not fit: a client needs clientAuth, a server \
         serverAuth, and a member both"
    )]
    Purpose,
    #[error("has signed another certificate, but is not a CA")]
    NotCa,
    #[error("has signed another certificate, but its key usage lacks keyCertSign")]
    KeyUsage,
    #[error("allows fewer intermediate CAs (pathlen) than the chain has")]
    PathLength,
    #[error("occurs twice in the chain, with the same key")]
    Loop,
    #[error("has a name that cannot be compared with the name constraints of its CA")]
    Name,
    #[error("does not meet the policy constraints of its chain")]
    Policy,
    #[error("comes with too many possible issuers")]
    Issuers,
    #[error("has an RSA key of more than {MAX_RSA_BITS} bits")]
    KeySize,
}

/// Finds the presented certificates that could be issuers of the first certificate, directly or
/// indirectly, and returns their positions. Fails if there are too many possible paths.
///
/// This check protects `webpki` from a denial of service. `webpki` builds paths by matching names,
/// and verifies no signature until it has reached a trusted CA. With a few dozen certificates that
/// share their names, anybody could keep it busy for many seconds.
pub(crate) fn possible_issuers(
    presented: &[Certificate<'_>],
) -> Result<BTreeSet<usize>, PathError> {
    let mut seen = BTreeSet::new();
    let is_copy: Vec<_> = presented.iter().map(|cert| !seen.insert(cert.fields.as_raw())).collect();

    let mut found = BTreeSet::new();
    let mut steps = 0;
    let mut paths = vec![vec![0]];

    while let Some(path) = paths.pop() {
        let issuer = presented[path[path.len() - 1]].fields.issuer().as_raw();
        for (position, cert) in presented.iter().enumerate() {
            let is_candidate =
                cert.fields.subject().as_raw() == issuer && !path.contains(&position);
            if !is_candidate || is_copy[position] {
                continue;
            }

            steps += 1;
            if steps > MAX_SEARCH_STEPS {
                return Err(Flaw::Issuers.of(&presented[0]));
            }
            found.insert(position);
            paths.push([&path[..], &[position]].concat());
        }
    }
    Ok(found)
}

/// Rejects a certificate whose RSA key is too large. This applies to every presented certificate,
/// even if it is not part of a certification path.
pub(crate) fn check_key_size(cert: &Certificate<'_>) -> Result<(), PathError> {
    let Ok(PublicKey::RSA(key)) = cert.fields.public_key().parsed() else { return Ok(()) };
    let bytes = key.modulus.iter().skip_while(|byte| **byte == 0).count();
    if bytes > MAX_RSA_BITS / 8 { Err(Flaw::KeySize.of(cert)) } else { Ok(()) }
}

/// Validates a certification path whose signatures have already been verified.
///
/// The path leads from the presented certificate to the trusted certificate. It has a single
/// element if the presented certificate is itself trusted. If `now` is `None`, validity periods are
/// not checked.
pub(crate) fn check_path(
    path: &[Certificate<'_>],
    purpose: Purpose,
    now: Option<UnixTime>,
) -> Result<(), PathError> {
    let now = now.map(|now| now.as_secs().cast_signed());

    for (position, cert) in path.iter().enumerate() {
        let require = |holds, flaw: Flaw| if holds { Ok(()) } else { Err(flaw.of(cert)) };
        let below = &path[..position];
        let above = &path[position + 1..];
        let dates = cert.fields.validity();
        let extensions = &cert.extensions;

        // Sections 6.1.3 (a), 6.1.4 (o) and 6.1.5 (f).
        let valid_times = dates.not_before.timestamp()..=dates.not_after.timestamp();
        require(now.is_none_or(|now| valid_times.contains(&now)), Flaw::Dates)?;
        require(!extensions.has_unknown_critical, Flaw::UnknownExtension)?;
        require(cert.has_known_key, Flaw::UnknownKey)?;
        require(purpose.is_allowed_by(&extensions.purposes), Flaw::Purpose)?;

        // Section 6.1.3 (b) and (c). Check the syntax of all names here, because `webpki` skips a
        // name if there is no constraint on names of its type.
        if above.iter().any(|ca| ca.extensions.has_name_constraints) {
            require(extensions.names.iter().all(is_comparable), Flaw::Name)?;
        }

        // Section 6.1.4 (k) to (n).
        if let Some(intermediates) = position.checked_sub(1) {
            require(cert.is_ca(), Flaw::NotCa)?;
            require(!extensions.forbids_signing, Flaw::KeyUsage)?;
            let max_length = extensions.max_path_length.unwrap_or(u64::MAX);
            require(intermediates as u64 <= max_length, Flaw::PathLength)?;
            require(!below.iter().any(|other| is_same_entity(cert, other)), Flaw::Loop)?;
        }
    }

    match path {
        [leaf, intermediates @ .., _trusted] if !meets_policies(leaf, intermediates) => {
            Err(Flaw::Policy.of(leaf))
        }
        _ => Ok(()),
    }
}

impl Purpose {
    /// Whether a certificate's extended key usage allows this purpose (section 4.2.1.12).
    fn is_allowed_by(self, purposes: &[&[u8]]) -> bool {
        let oid: &[u8] = match self {
            Purpose::Server => &[43, 6, 1, 5, 5, 7, 3, 1],
            Purpose::Client => &[43, 6, 1, 5, 5, 7, 3, 2],
        };
        purposes.is_empty() || purposes.contains(&oid) || purposes.contains(&ANY_PURPOSE)
    }
}

impl Flaw {
    fn of(self, cert: &Certificate<'_>) -> PathError {
        PathError { subject: cert.fields.subject().to_string(), flaw: self }
    }
}

fn is_comparable(name: &Name<'_>) -> bool {
    match name {
        Name::Dns(name) => is_domain(name),
        Name::Email(address) => is_mailbox(address),
        Name::Uri(uri) => has_domain(uri),
        // Reject IPv4-mapped IPv6 addresses. Go compares them with the constraints for IPv4, but
        // `webpki` compares them with those for IPv6.
        Name::IpAddress(address) => address.to_canonical() == *address,
    }
}

/// Whether two certificates have the same names and the same key (RFC 4158, section 5.2).
fn is_same_entity(one: &Certificate<'_>, other: &Certificate<'_>) -> bool {
    one.fields.subject().as_raw() == other.fields.subject().as_raw()
        && one.fields.public_key().raw == other.fields.public_key().raw
        && one.extensions.raw_names == other.extensions.raw_names
}

/// Whether the path meets its policy constraints (sections 6.1.3 to 6.1.5). If it requires an
/// explicit policy, some policy must be valid from the first intermediate CA down to the leaf.
///
/// The RFC builds a tree of policies, with one level per certificate. Balsa does not require any
/// particular policy, so it needs only the last level of that tree: the set of policies that are
/// acceptable in the next certificate.
fn meets_policies(leaf: &Certificate<'_>, intermediates: &[Certificate<'_>]) -> bool {
    let mut expected = BTreeSet::from([ANY_POLICY]);
    let mut all_have_policies = true;
    // How many more certificates may follow before each constraint takes effect.
    let mut until_policy_required = u64::MAX;
    let mut until_mapping_inhibited = u64::MAX;
    let mut until_any_inhibited = u64::MAX;

    for ca in intermediates.iter().rev() {
        let extensions = &ca.extensions;
        let allows_any = until_any_inhibited > 0 || ca.is_self_issued();
        let valid = valid_policies(&expected, &extensions.policies, allows_any);
        all_have_policies &= !extensions.policies.is_empty();

        // Section 6.1.4 (a) and (b).
        expected.clone_from(&valid);
        for (issuers, _) in &extensions.policy_mappings {
            expected.remove(issuers);
        }
        if until_mapping_inhibited > 0 && all_have_policies {
            for &(issuers, subjects) in &extensions.policy_mappings {
                if issuers == ANY_POLICY || subjects == ANY_POLICY {
                    return false;
                }
                expected.extend(valid.contains(issuers).then_some(subjects));
            }
        }

        // Section 6.1.4 (h) to (j).
        for (spared, constraint) in [
            (&mut until_policy_required, extensions.require_explicit_policy),
            (&mut until_mapping_inhibited, extensions.inhibit_policy_mapping),
            (&mut until_any_inhibited, extensions.inhibit_any_policy),
        ] {
            let left = spared.saturating_sub((!ca.is_self_issued()).into());
            *spared = left.min(constraint.unwrap_or(u64::MAX));
        }
    }

    // Section 6.1.5 (a), (b) and (g).
    let is_required =
        until_policy_required <= 1 || leaf.extensions.require_explicit_policy == Some(0);
    let valid = valid_policies(&expected, &leaf.extensions.policies, until_any_inhibited > 0);
    !is_required || !valid.is_empty()
}

/// Computes the valid policies of a certificate from the policies that its issuers accept and the
/// policies that it lists itself (RFC 5280, section 6.1.3 (d)).
fn valid_policies<'a>(
    expected: &BTreeSet<&'a [u8]>,
    asserted: &BTreeSet<&'a [u8]>,
    allows_any: bool,
) -> BTreeSet<&'a [u8]> {
    let mut valid = asserted.clone();
    valid.remove(ANY_POLICY);
    valid.retain(|policy| expected.contains(policy) || expected.contains(ANY_POLICY));
    if allows_any && asserted.contains(ANY_POLICY) {
        valid.extend(expected);
    }
    valid
}
