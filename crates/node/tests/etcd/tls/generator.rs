//! Generates certificate chains, most of which are close to valid.
//!
//! It writes DER itself, since libraries refuse to issue a flawed certificate.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
use balsa_raft_core::Random;

const SEQUENCE: u8 = 0x30;
const UTF8: u8 = 0x0c;

/// The forms of names.
const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;
const DIRECTORY: u8 = 0xa4;
const URI: u8 = 0x86;
const IP: u8 = 0x87;
const REGISTERED_ID: u8 = 0x88;

/// The last numbers of the identifiers of extensions, 2.5.29.N.
const KEY_USAGE: u8 = 15;
const NAMES: u8 = 17;
const BASIC_CONSTRAINTS: u8 = 19;
const NAME_CONSTRAINTS: u8 = 30;
const POLICIES: u8 = 32;
const POLICY_MAPPINGS: u8 = 33;
const POLICY_CONSTRAINTS: u8 = 36;
const PURPOSES: u8 = 37;
const INHIBIT_ANY_POLICY: u8 = 54;
const UNASSIGNED: u8 = 99;

const CLIENT: &[u8] = &[43, 6, 1, 5, 5, 7, 3, 2];
const SERVER: &[u8] = &[43, 6, 1, 5, 5, 7, 3, 1];
const ANY_PURPOSE: &[u8] = &[85, 29, 37, 0];
/// `anyPolicy` and two others.
const SOME_POLICIES: [&[u8]; 3] = [&[85, 29, 32, 0], &[42, 1], &[42, 2]];

type Name = (u8, &'static [u8]);

const GOOD_NAMES: &[Name] = &[
    (DNS, b"a.test"),
    (DNS, b"x.a.test"),
    (DNS, b"X.A.test"),
    (DNS, b"y.x.a.test"),
    (DNS, b"xa.test"),
    (DNS, b"*.a.test"),
    (DNS, b"*.b.test"),
    (IP, &[10, 0, 0, 1]),
    (IP, &[127, 0, 0, 1]),
    (IP, &[1; 16]),
    (EMAIL, b"ann@a.test"),
    (EMAIL, b"\"a n\"@b.test"),
    (URI, b"spiffe://a.test/x"),
    (URI, b"https://u:p@b.test:1/%20?%#f"),
    (URI, b"urn:uuid:1"),
    (URI, b"https://10.0.0.1"),
    (URI, b"https://[::1]:1"),
    (URI, b"a b/c:d"),
    (REGISTERED_ID, &[42, 1]),
    (DIRECTORY, &[SEQUENCE, 0]),
];

/// Names that are malformed, always or under name constraints.
const ODD_NAMES: &[Name] = &[
    (DNS, b""),
    (DNS, b"a.test."),
    (DNS, b"x..a.test"),
    (DNS, b"x y.a.test"),
    (DNS, b"\xff.a.test"),
    (DNS, b"x*.a.test"),
    (IP, &[1; 5]),
    (EMAIL, b"a.test"),
    (EMAIL, b"a..b@a.test"),
    (EMAIL, b"a b@a.test"),
    (EMAIL, b"a@.test"),
    (URI, b":a"),
    (URI, b"1a:b"),
    (URI, b"https://a.test:x"),
    (URI, b"https://a:1:2"),
    (URI, b"https://a b.test"),
    (URI, b"https://a..test"),
    (URI, b"https://a.test."),
    (URI, b"https://a.test/%z"),
    (URI, b"https://a.test#%"),
    (URI, b"https://a^@a.test"),
    (URI, b"https://[a]"),
    (URI, b"https://a.test/\n"),
];

const CONSTRAINTS: &[Name] = &[
    (DNS, b""),
    (DNS, b"test"),
    (DNS, b"a.test"),
    (DNS, b".a.test"),
    (DNS, b"x.a.test"),
    (DNS, b"B.test"),
    (IP, &[10, 0, 0, 0, 255, 0, 0, 0]),
    (IP, &[0; 8]),
    (IP, &[0; 32]),
    (EMAIL, b"a.test"),
    (EMAIL, b"ann@a.test"),
    (URI, b".a.test"),
    (REGISTERED_ID, &[42, 1]),
    (DIRECTORY, &[SEQUENCE, 0]),
];

const MALFORMED_CONSTRAINTS: &[Name] = &[
    (DNS, b"a.test."),
    (DNS, b"."),
    (IP, &[10, 0, 0, 0, 255, 0, 255, 0]),
    (IP, &[10, 0, 0, 0]),
    (EMAIL, b"@a.test"),
    (URI, b"10.0.0.1"),
];

/// A certificate and its key.
#[derive(Clone)]
pub(super) struct Cert {
    pub der: Vec<u8>,
    /// In PKCS #8.
    pub key: Vec<u8>,
    subject: Vec<u8>,
    /// Whether it has something that Balsa may reject although etcd accepts it; see
    /// docs/differences.md.
    pub has_listed_difference: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// In the file of trusted CAs. It is never malformed, since no server would start.
    Trusted,
    Intermediate,
    Leaf,
}

/// A certificate that is not signed yet.
struct Draft {
    is_version_1: bool,
    serial: Vec<u8>,
    subject: Vec<u8>,
    years: [&'static str; 2],
    key: Vec<u8>,
    extensions: Vec<Vec<u8>>,
    has_listed_difference: bool,
}

pub(super) struct Generator {
    random: Random,
    issued: u64,
    /// Whether this chain has many policy extensions. They interact only if several occur.
    has_policies: bool,
}

impl Generator {
    pub(super) fn new(seed: u64) -> Generator {
        Generator { random: Random::new(seed), issued: 0, has_policies: false }
    }

    /// A self-signed certificate for the file of trusted CAs.
    pub(super) fn trusted(&mut self) -> Cert {
        self.has_policies = self.random.one_in(10);
        self.draft(Role::Trusted).sign(None)
    }

    /// What a client presents, beginning with its own certificate.
    pub(super) fn chain(&mut self, trusted: &Cert) -> Vec<Cert> {
        self.has_policies = self.random.one_in(4);
        match self.random.below(40) {
            0 => return vec![trusted.clone()],
            1 => return vec![self.reissue(trusted, Role::Leaf).sign(None)],
            _ => {}
        }

        let mut chain = Vec::new();
        let mut issuer = trusted.clone();
        for _ in 0..self.pick(&[0, 1, 1, 1, 2, 2, 3]) {
            let mut draft = self.draft(Role::Intermediate);
            if self.random.one_in(12) {
                // A CA that changes its key.
                draft.subject.clone_from(&issuer.subject);
            }
            let ca = draft.sign(Some(&issuer));
            if self.random.one_in(12) {
                // Now there are two paths, of which one may be valid.
                chain.push(self.reissue(&ca, Role::Intermediate).sign(Some(&issuer)));
            }
            chain.push(ca.clone());
            issuer = ca;
        }

        match self.random.below(30) {
            0 => chain.push(trusted.clone()),
            1 => chain.push(self.draft(Role::Intermediate).sign(None)),
            2 => chain.push(Cert { der: vec![SEQUENCE, 0], ..trusted.clone() }),
            3 => drop(chain.pop()),
            4 => issuer.key = new_key(),
            5..10 => self.random.shuffle(&mut chain),
            _ => {}
        }

        chain.push(self.draft(Role::Leaf).sign(Some(&issuer)));
        chain.reverse();
        chain
    }

    /// Another certificate with the same subject and key.
    fn reissue(&mut self, cert: &Cert, role: Role) -> Draft {
        Draft { subject: cert.subject.clone(), key: cert.key.clone(), ..self.draft(role) }
    }

    fn draft(&mut self, role: Role) -> Draft {
        self.issued += 1;
        let mut draft = Draft {
            is_version_1: self.random.one_in(30),
            serial: vec![1],
            subject: subject(UTF8, self.issued.to_string().as_bytes()),
            years: match self.random.below(80) {
                0 => ["2000", "2001"],
                1 => ["2998", "2999"],
                _ => ["2000", "2999"],
            },
            key: new_key(),
            extensions: Vec::new(),
            has_listed_difference: false,
        };

        self.add_usages(&mut draft, role);
        self.add_names(&mut draft, role);
        if self.has_policies {
            self.add_policies(&mut draft, role);
        }
        if self.random.one_in(20) {
            draft.add(UNASSIGNED, self.random.one_in(3), &[5, 0]);
        }
        if role != Role::Trusted && self.random.one_in(12) {
            self.add_flaw(&mut draft);
        }
        draft
    }

    fn add_usages(&mut self, draft: &mut Draft, role: Role) {
        let is_ca = self.random.percent(if role == Role::Leaf { 20 } else { 97 });
        if is_ca || self.random.one_in(2) {
            let flag = is_ca.then(|| der(1, &[0xff]));
            let length = self.random.one_in(3).then(|| der(2, &[self.pick(&[0, 1, 1, 2, 3])]));
            let constraints = sequence(flag.into_iter().chain(length));
            draft.add(BASIC_CONSTRAINTS, self.random.one_in(2), &constraints);
        }

        if self.random.one_in(2) {
            // None; only to sign data; only `decipherOnly`; only a tenth bit.
            let others: [&[u8]; 5] = [&[0], &[7, 0x80], &[5, 0xa0], &[7, 0, 0x80], &[6, 0, 0x40]];
            let bits = if self.random.one_in(5) { self.pick(&others) } else { &[1, 0x86] };
            draft.add(KEY_USAGE, self.random.one_in(2), &der(3, bits));
        }

        if self.random.one_in(4) {
            let others: [&[&[u8]]; 5] =
                [&[], &[SERVER], &[&[42, 1]], &[ANY_PURPOSE], &[SERVER, ANY_PURPOSE]];
            let purposes =
                if self.random.one_in(3) { self.pick(&others) } else { &[SERVER, CLIENT] };
            draft.has_listed_difference |= role != Role::Trusted && purposes.is_empty();
            draft.has_listed_difference |=
                role == Role::Intermediate && purposes.contains(&ANY_PURPOSE);
            let purposes = sequence(purposes.iter().map(|purpose| der(6, purpose)));
            draft.add(PURPOSES, self.random.one_in(4), &purposes);
        }
    }

    fn add_names(&mut self, draft: &mut Draft, role: Role) {
        if self.random.percent(if role == Role::Leaf { 70 } else { 10 }) {
            let mut names = self.pick_some(GOOD_NAMES);
            if role != Role::Trusted && self.random.one_in(6) {
                let odd = self.pick(ODD_NAMES);
                draft.has_listed_difference |= odd.0 == DNS;
                names.push(odd);
            }
            let names = sequence(names.iter().map(|(form, name)| der(*form, name)));
            draft.add(NAMES, self.random.one_in(4), &names);
        }

        if self.random.percent(if role == Role::Leaf { 3 } else { 20 }) {
            let mut fields = Vec::new();
            for &tag in self.pick::<&[u8]>(&[&[0xa0], &[0xa1], &[0xa0, 0xa1]]) {
                let mut bases = self.pick_some(CONSTRAINTS);
                if role != Role::Trusted && self.random.one_in(12) {
                    bases.push(self.pick(MALFORMED_CONSTRAINTS));
                }
                draft.has_listed_difference |=
                    bases.iter().any(|base| ![DNS, IP].contains(&base.0));
                let subtrees = bases.iter().flat_map(|(form, base)| sequence([der(*form, base)]));
                fields.push(der(tag, &subtrees.collect::<Vec<_>>()));
            }
            draft.add(NAME_CONSTRAINTS, self.random.one_in(2), &sequence(fields));
        }
    }

    fn add_policies(&mut self, draft: &mut Draft, role: Role) {
        let mut extensions = Vec::new();
        if self.random.percent(90) {
            let mut policies = self.pick_some(&SOME_POLICIES);
            policies.dedup();
            let policies = policies.iter().map(|policy| sequence([der(6, policy)]));
            extensions.push((POLICIES, sequence(policies)));
        }
        if self.random.percent(60) {
            let require =
                self.random.percent(80).then(|| der(0x80, &[self.pick(&[0, 0, 1, 2, 3])]));
            let inhibit = self.random.percent(30).then(|| der(0x81, &[self.pick(&[0, 1])]));
            extensions.push((POLICY_CONSTRAINTS, sequence(require.into_iter().chain(inhibit))));
        }
        if self.random.percent(30) {
            let pair = [0; 2].map(|_| der(6, SOME_POLICIES[self.pick(&[0, 1, 1, 1, 2, 2, 2])]));
            extensions.push((POLICY_MAPPINGS, sequence([sequence(pair)])));
        }
        if self.random.percent(25) {
            extensions.push((INHIBIT_ANY_POLICY, der(2, &[self.pick(&[0, 1])])));
        }

        for (id, value) in extensions {
            let is_critical = self.random.one_in(20);
            let is_supported = role == Role::Leaf && id == POLICIES;
            draft.has_listed_difference |= is_critical && !is_supported;
            draft.add(id, is_critical, &value);
        }
    }

    /// Makes one part malformed, or unusual.
    fn add_flaw(&mut self, draft: &mut Draft) {
        match self.random.below(6) {
            0 => draft.serial = self.pick::<&[u8]>(&[&[0], &[0x80], &[0, 1], &[1; 30]]).to_vec(),
            1 => {
                // UTF8String, NumericString, PrintableString, TeletexString, IA5String,
                // VisibleString, UniversalString, BMPString.
                let tag = self.pick(&[UTF8, 18, 19, 20, 22, 26, 28, 30]);
                let text = self.pick::<&[u8]>(&[b"12", b"a*", b"a_b", b"\xd8\xff"]);
                draft.subject = subject(tag, text);
            }
            2 => {
                let last = draft.extensions.last().cloned();
                draft.extensions.extend(last);
            }
            3 => {
                // The key identifiers, and where to find the issuer.
                let (id, value): (&[u8], _) = self.pick(&[
                    (&[85, 29, 14][..], [4, 0]),
                    (&[85, 29, 35], [SEQUENCE, 0]),
                    (&[43, 6, 1, 5, 5, 7, 1, 1], [SEQUENCE, 0]),
                ]);
                draft.extensions.push(extension(id, self.random.one_in(2), &value));
            }
            _ => {
                let id = self.pick(&[14, 15, 17, 19, 30, 31, 32, 33, 35, 36, 37, 54]);
                let value = self.pick::<&[u8]>(&[
                    &[],
                    &[5, 0],
                    &[3, 2, 7, 0x81],
                    &[SEQUENCE, 0],
                    &[SEQUENCE, 0x81, 0],
                    &[SEQUENCE, 2, SEQUENCE, 0],
                    &[SEQUENCE, 3, 2, 1, 0xff],
                    &[SEQUENCE, 2, 0x80, 1],
                ]);
                draft.has_listed_difference = true;
                draft.add(id, false, value);
            }
        }
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        *self.random.pick(items).expect("there are items")
    }

    fn pick_some<T: Copy>(&mut self, items: &[T]) -> Vec<T> {
        (0..self.random.between(1, 2)).map(|_| self.pick(items)).collect()
    }
}

impl Draft {
    fn add(&mut self, id: u8, is_critical: bool, value: &[u8]) {
        self.extensions.push(extension(&[85, 29, id], is_critical, value));
    }

    /// Without an issuer, the certificate is self-signed.
    fn sign(self, issuer: Option<&Cert>) -> Cert {
        let (issuer_name, issuer_key) =
            issuer.map_or((&self.subject, &self.key), |issuer| (&issuer.subject, &issuer.key));
        let ecdsa_with_sha256 = sequence([der(6, &[42, 134, 72, 206, 61, 4, 3, 2])]);
        let p256 = [&[42, 134, 72, 206, 61, 2, 1][..], &[42, 134, 72, 206, 61, 3, 1, 7]];
        let point = bit_string(key_pair(&self.key).public_key().as_ref());

        let mut fields = vec![
            der(2, &self.serial),
            ecdsa_with_sha256.clone(),
            issuer_name.clone(),
            sequence(self.years.map(|year| der(24, format!("{year}0101000000Z").as_bytes()))),
            self.subject.clone(),
            sequence([sequence(p256.map(|oid| der(6, oid))), point]),
        ];
        if !self.is_version_1 {
            fields.insert(0, der(0xa0, &der(2, &[2])));
            fields.push(der(0xa3, &sequence(self.extensions)));
        }

        let signed = sequence(fields);
        let signature = key_pair(issuer_key).sign(&SystemRandom::new(), &signed).expect("sign");
        Cert {
            der: sequence([signed, ecdsa_with_sha256, bit_string(signature.as_ref())]),
            key: self.key,
            subject: self.subject,
            has_listed_difference: self.has_listed_difference && !self.is_version_1,
        }
    }
}

fn new_key() -> Vec<u8> {
    let key = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &SystemRandom::new());
    key.expect("generate a key").as_ref().to_vec()
}

fn key_pair(key: &[u8]) -> EcdsaKeyPair {
    EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, key).expect("the key is valid")
}

/// A name that consists of a common name.
fn subject(tag: u8, text: &[u8]) -> Vec<u8> {
    sequence([der(0x31, &sequence([der(6, &[85, 4, 3]), der(tag, text)]))])
}

fn extension(id: &[u8], is_critical: bool, value: &[u8]) -> Vec<u8> {
    let critical = if is_critical { der(1, &[0xff]) } else { Vec::new() };
    sequence([der(6, id), critical, der(4, value)])
}

fn bit_string(bytes: &[u8]) -> Vec<u8> {
    der(3, &[&[0], bytes].concat())
}

fn sequence(elements: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    der(SEQUENCE, &elements.into_iter().collect::<Vec<_>>().concat())
}

fn der(tag: u8, contents: &[u8]) -> Vec<u8> {
    let head =
        match u16::try_from(contents.len()).expect("an element has less than 64 KiB").to_be_bytes()
        {
            [0, length @ 0..0x80] => vec![tag, length],
            [0, length] => vec![tag, 0x81, length],
            [high, low] => vec![tag, 0x82, high, low],
        };
    [&head, contents].concat()
}
