//! The configuration file: YAML with the flags' names as keys.
//!
//! The file is read as in etcd, so that etcd's files work unchanged:
//!
//! - Only the first YAML document is used.
//! - Keys are case-insensitive, and a key without a value is ignored.
//! - If a key appears twice, the last value is used, with a warning.
//! - An unknown key is ignored, with a warning.
//!
//! An unknown key is an error if it may be a typo that leaves a port unprotected, or that turns off
//! discovery.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use serde::de::{
    Deserialize, Deserializer, EnumAccess, IgnoredAny, MapAccess, SeqAccess, VariantAccess as _,
    Visitor,
};

use super::args::FlagError;
use super::table::*;

/// The sections for the TLS settings of clients and of peers.
const TLS_SECTIONS: [&str; 2] = ["client-transport-security", "peer-transport-security"];

/// The keys that a TLS section may have. Each key stands for one flag in the client section, and
/// for another in the peer section.
const TLS_KEYS: [(&str, [&str; 2]); 11] = [
    ("cert-file", [CERT_FILE.name, PEER_CERT_FILE.name]),
    ("key-file", [KEY_FILE.name, PEER_KEY_FILE.name]),
    ("client-cert-file", ["client-cert-file", PEER_CLIENT_CERT_FILE.name]),
    ("client-key-file", ["client-key-file", PEER_CLIENT_KEY_FILE.name]),
    ("client-cert-auth", [CLIENT_CERT_AUTH.name, PEER_CLIENT_CERT_AUTH.name]),
    ("trusted-ca-file", TRUSTED_CA),
    ("auto-tls", [AUTO_TLS.name, PEER_AUTO_TLS.name]),
    ("crl-file", [CLIENT_CRL_FILE.name, PEER_CRL_FILE.name]),
    ("allowed-cn", [CLIENT_CERT_ALLOWED_CN.name, PEER_CERT_ALLOWED_CN.name]),
    ("allowed-hostname", [CLIENT_CERT_ALLOWED_HOSTNAME.name, PEER_CERT_ALLOWED_HOSTNAME.name]),
    // This key has no flag for clients, because their addresses are never checked.
    ("skip-client-san-verification", ["", PEER_SKIP_CLIENT_SAN_VERIFICATION.name]),
];

/// The names of the flags for the trusted CAs of the client port and of the peer port. Setting such
/// a flag makes its port require certificates.
const TRUSTED_CA: [&str; 2] = [TRUSTED_CA_FILE.name, PEER_TRUSTED_CA_FILE.name];

/// A key in the file whose name contains one of these words is probably meant to restrict who may
/// connect.
const AUTHENTICATION_WORDS: [&str; 6] = ["allowed", "auth", "ca", "cacert", "crl", "trusted"];

/// The section for a discovery service.
const DISCOVERY_SECTION: &str = "discovery-config";

/// The section for socket options. Each key stands for the flag of the same name with the prefix
/// `socket-`.
const SOCKET_SECTION: &str = "socket-options";

/// The flags in a file.
type Flags = BTreeMap<&'static str, String>;

/// Reads the flags in a file.
pub(crate) fn read(path: &Path, warnings: &mut Vec<String>) -> Result<Flags, FlagError> {
    let at = path.display();
    let bytes = balsa_input::read_bytes(path)
        .map_err(|error| FlagError::Unavailable(format!("cannot read {at}: {error}")))?;
    let mut file_warnings = Vec::new();
    let text = balsa_input::decode(&bytes).map_err(|why| why.to_string());
    let flags = text.and_then(|text| parse(&text, &mut file_warnings));
    warnings.extend(file_warnings.into_iter().map(|warning| format!("{at}: {warning}")));
    flags.map_err(|why| FlagError::Invalid(format!("{at}: {why}")))
}

fn parse(text: &str, warnings: &mut Vec<String>) -> Result<Flags, String> {
    let mut documents = serde_yaml_ng::Deserializer::from_str(text).map(Yaml::deserialize);
    let file = documents.next().unwrap_or(Ok(Yaml::Nothing)).map_err(|error| error.to_string())?;
    if documents.next().is_some_and(|second| !matches!(second, Ok(Yaml::Nothing))) {
        warnings.push("only the first YAML document is used".to_owned());
    }

    let mut flags = Flags::new();
    // The unknown keys in the TLS sections, each with the index of its section.
    let mut unknown_tls = Vec::new();
    let mut unknown_discovery = Vec::new();

    for (key, value) in file.entries("it", warnings)? {
        if let Some(port) = TLS_SECTIONS.iter().position(|section| *section == key) {
            for (inner, value) in value.entries(&key, warnings)? {
                match TLS_KEYS.iter().find(|(known, _)| *known == inner) {
                    Some((_, names)) => {
                        add(names[port], &value, &mut flags)?;
                    }
                    None if value.is_set() => unknown_tls.push((port, inner)),
                    None => {}
                }
            }
        } else if key == SOCKET_SECTION {
            for (inner, value) in value.entries(&key, warnings)? {
                if !add(&format!("socket-{inner}"), &value, &mut flags)? && value.is_set() {
                    warnings.push(format!("{key}: the key {inner} is not known and has no effect"));
                }
            }
        } else if key == DISCOVERY_SECTION {
            unknown_discovery = add_discovery(&key, value, &mut flags, warnings)?;
        } else if !add(&key, &value, &mut flags)? && value.is_set() {
            warnings.push(format!("the key {key} is not known and has no effect"));
        }
    }

    for (port, key) in unknown_tls {
        let unknown = format!("{}: the key {key} is not known", TLS_SECTIONS[port]);
        if !flags.contains_key(TRUSTED_CA[port])
            && key.split(['-', '_']).any(|word| AUTHENTICATION_WORDS.contains(&word))
        {
            return Err(format!(
                "{unknown}, and without trusted-ca-file anyone can connect: set trusted-ca-file, \
                 or remove {key}"
            ));
        }
        warnings.push(format!("{unknown} and has no effect"));
    }

    for key in unknown_discovery {
        let unknown = format!("{DISCOVERY_SECTION}: the key {key} is not known");
        // The key may be a typo for the endpoints. Without them, the node would bootstrap a cluster
        // of its own.
        if !flags.contains_key(DISCOVERY_ENDPOINTS.name) {
            return Err(format!("{unknown}, and the endpoints are missing"));
        }
        warnings.push(format!("{unknown} and has no effect"));
    }
    Ok(flags)
}

/// Adds the flag that `key` stands for to `flags`. Returns `false` if there is no such flag.
fn add(key: &str, value: &Yaml, flags: &mut Flags) -> Result<bool, String> {
    let is_key = |flag| !matches!(flag, CONFIG_FILE | VERSION);
    let Some(flag) = find(FLAGS, key).filter(|flag| is_key(**flag)) else {
        return Ok(false);
    };

    // Accept a value of any type for a flag that has no effect. It is only compared with the
    // default.
    let any = || (!matches!(flag.role, Role::Implemented(_))).then(|| format!("{value:?}"));
    let text = value.text(flag.kind).or_else(any).ok_or_else(|| {
        format!("{key}: the value must be a string, a number, a boolean or a list of these")
    })?;

    if !text.is_empty() {
        flags.insert(flag.name, text);
    }
    Ok(true)
}

/// Adds the flags from the section `discovery-config`, or from one of its subsections, to `flags`.
/// Returns the unknown keys.
fn add_discovery(
    section: &str,
    value: Yaml,
    flags: &mut Flags,
    warnings: &mut Vec<String>,
) -> Result<Vec<String>, String> {
    let mut unknown = Vec::new();
    for (key, value) in value.entries(section, warnings)? {
        let name = match (section, key.as_str()) {
            (DISCOVERY_SECTION, "client") | ("client", "secure" | "auth") => {
                unknown.extend(add_discovery(&key, value, flags, warnings)?);
                continue;
            }
            ("auth", "username") => "user",
            // This is an auth token, not the cluster token.
            ("auth", "token") => "auth-token",
            (_, name) => name,
        };
        if !add(&format!("discovery-{name}"), &value, flags)? && value.is_set() {
            unknown.push(key);
        }
    }
    Ok(unknown)
}

/// A value in the file. Unlike [`serde_yaml_ng::Value`], it allows duplicate keys.
#[derive(Debug)]
enum Yaml {
    Nothing,
    Text(String),
    Number(String),
    List(Vec<Yaml>),
    Keys(Vec<(String, Yaml)>),
}

impl Yaml {
    /// Returns the entries of this mapping, which is called `name`. The keys are converted to lower
    /// case and deduplicated.
    ///
    /// A merge key (`<<`) adds the entries of other mappings. As in etcd's YAML library, merged
    /// entries override the entries that precede the merge key. If several mappings are merged, the
    /// first one wins.
    fn entries(
        self,
        name: &str,
        warnings: &mut Vec<String>,
    ) -> Result<BTreeMap<String, Yaml>, String> {
        let keys = match self {
            Yaml::Nothing => Vec::new(),
            Yaml::Keys(keys) => keys,
            _ => return Err(format!("{name} must be a mapping")),
        };

        let mut entries = BTreeMap::new();
        let mut seen = BTreeSet::new();

        for (key, value) in keys {
            let key = key.to_ascii_lowercase();
            if key == "<<" {
                let merged = if let Yaml::List(mappings) = value { mappings } else { vec![value] };
                for mapping in merged.into_iter().rev() {
                    entries.extend(mapping.entries("the value of <<", warnings)?);
                }
                continue;
            }

            if !seen.insert(key.clone()) {
                warnings.push(format!("the key {key} appears twice; the last one is used"));
            }
            entries.insert(key, value);
        }
        Ok(entries)
    }

    /// Whether the value is anything other than empty, false or 0.
    fn is_set(&self) -> bool {
        match self {
            Yaml::Nothing => false,
            Yaml::Text(text) => !text.is_empty() && switch(text) != "false",
            Yaml::Number(number) => number != "0",
            Yaml::List(values) => values.iter().any(Yaml::is_set),
            Yaml::Keys(keys) => keys.iter().any(|(_, value)| value.is_set()),
        }
    }

    /// Converts the value to the text that it would have on the command line. For a duration, a
    /// plain number means nanoseconds.
    fn text(&self, kind: Kind) -> Option<String> {
        match self {
            Yaml::Nothing => Some(String::new()),
            Yaml::Text(text) if kind == Kind::Bool => Some(switch(text).to_owned()),
            Yaml::Text(text) => Some(text.clone()),
            Yaml::Number(number) if kind == Kind::Time => Some(format!("{number}ns")),
            Yaml::Number(number) => Some(number.clone()),
            Yaml::List(values) => {
                let texts: Option<Vec<String>> =
                    values.iter().map(|value| value.text(kind)).collect();
                texts.map(|texts| texts.join(","))
            }
            Yaml::Keys(_) => None,
        }
    }
}

/// Converts the booleans of YAML 1.1, which is the version that etcd reads.
fn switch(text: &str) -> &str {
    match text {
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => "true",
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => "false",
        _ => text,
    }
}

impl<'de> Deserialize<'de> for Yaml {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Yaml, D::Error> {
        deserializer.deserialize_any(YamlVisitor)
    }
}

struct YamlVisitor;

impl<'de> Visitor<'de> for YamlVisitor {
    type Value = Yaml;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value of a flag")
    }

    /// Handles an empty file.
    fn visit_none<E>(self) -> Result<Yaml, E> {
        Ok(Yaml::Nothing)
    }

    fn visit_unit<E>(self) -> Result<Yaml, E> {
        Ok(Yaml::Nothing)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Yaml, E> {
        Ok(Yaml::Text(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Yaml, E> {
        Ok(Yaml::Number(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Yaml, E> {
        Ok(Yaml::Number(value.to_string()))
    }

    fn visit_u128<E>(self, value: u128) -> Result<Yaml, E> {
        Ok(Yaml::Number(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Yaml, E> {
        Ok(Yaml::Number(value.to_string()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Yaml, E> {
        Ok(Yaml::Text(value.to_owned()))
    }

    /// A value with a tag, such as `!secret`. The tag is ignored.
    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<Yaml, A::Error> {
        tagged.variant::<IgnoredAny>()?.1.newtype_variant()
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<Yaml, A::Error> {
        let mut list = Vec::new();
        while let Some(value) = values.next_element()? {
            list.push(value);
        }
        Ok(Yaml::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Yaml, A::Error> {
        let mut keys = Vec::new();
        while let Some(entry) = map.next_entry()? {
            keys.push(entry);
        }
        Ok(Yaml::Keys(keys))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> (Result<Flags, String>, Vec<String>) {
        let mut warnings = Vec::new();
        (parse(text, &mut warnings), warnings)
    }

    fn flags(expected: &[(&'static str, &str)]) -> Result<Flags, String> {
        Ok(expected.iter().map(|(name, value)| (*name, (*value).to_owned())).collect())
    }

    #[test]
    fn the_keys_of_the_file_are_names_of_flags() {
        let text = "\
name: n1
heartbeat-interval: 50
pre-vote: false
log-outputs: [stderr, a.log]
grpc-keepalive-timeout: 1000
client-transport-security:
  cert-file: a
peer-transport-security:
  client-cert-auth: true
  allowed-cn: [a, b]
";
        let expected = flags(&[
            ("name", "n1"),
            ("heartbeat-interval", "50"),
            ("pre-vote", "false"),
            ("log-outputs", "stderr,a.log"),
            ("grpc-keepalive-timeout", "1000ns"),
            ("cert-file", "a"),
            ("peer-client-cert-auth", "true"),
            ("peer-cert-allowed-cn", "a,b"),
        ]);
        assert_eq!(parsed(text), (expected, vec![]));
        assert_eq!(parsed(""), (flags(&[]), vec![]));
    }

    #[test]
    fn the_section_for_discovery_has_the_keys_of_etcd() {
        let text = "\
discovery-config:
  token: t
  client:
    endpoints: [a:1, b:1]
    dial-timeout: 1000
    secure: {cacert: c, insecure-transport: false}
    auth: {username: u, password: p}
";
        let expected = flags(&[
            ("discovery-token", "t"),
            ("discovery-endpoints", "a:1,b:1"),
            ("discovery-dial-timeout", "1000ns"),
            ("discovery-cacert", "c"),
            ("discovery-insecure-transport", "false"),
            ("discovery-user", "u"),
            ("discovery-password", "p"),
        ]);
        assert_eq!(parsed(text), (expected, vec![]));
    }

    #[test]
    fn booleans_have_the_words_of_yaml() {
        let text = "\
name: no
pre-vote: off
strict-reconfig-check: Yes
peer-transport-security:
  client-cert-auth: n
  insecure-skip-verify: no
";
        let expected = flags(&[
            ("name", "no"),
            ("pre-vote", "false"),
            ("strict-reconfig-check", "true"),
            ("peer-client-cert-auth", "false"),
        ]);
        assert_eq!(parsed(text), (expected, vec![]));
    }

    #[test]
    fn keys_without_effect_are_ignored() {
        let text = "\
data-dir:
initial-cluster: ''
discovery:
proxy-read-timeout: 0
client-transport-security:
peer-transport-security:
  allowed-cn:
";
        assert_eq!(parsed(text), (flags(&[]), vec![]));
    }

    #[test]
    fn duplicate_and_unknown_keys_cause_warnings() {
        let (found, warnings) = parsed("name: a\nenable-v2: true\nname: b\n");
        assert_eq!(found, flags(&[("name", "b")]));
        let expected = [
            "the key name appears twice; the last one is used",
            "the key enable-v2 is not known and has no effect",
        ];
        assert_eq!(warnings, expected);
    }

    #[test]
    fn unknown_keys_in_sections_cause_warnings_if_no_protection_is_missing() {
        let text = "\
client-transport-security: {name: a}
peer-transport-security: {ca-file: a, peer-client-cert-auth: true, trusted-ca-file: b}
discovery-config: {client: {endpoints: [c], secure: {server-name: d}}}
version: 3
";
        let (found, warnings) = parsed(text);
        assert_eq!(found, flags(&[("peer-trusted-ca-file", "b"), ("discovery-endpoints", "c")]));
        let keys = ["version", "name", "ca-file", "peer-client-cert-auth", "server-name"];
        assert_eq!(warnings.len(), keys.len(), "{warnings:?}");
        for (warning, key) in warnings.iter().zip(keys) {
            assert!(warning.ends_with(&format!("key {key} is not known and has no effect")));
        }
    }

    #[test]
    fn all_yaml_that_etcd_reads_is_accepted() {
        for (text, warnings) in [
            ("name: a\n---\n", 0),
            ("---\nname: a\n...\n", 0),
            ("name: a\n---\nname: b\n", 1),
            ("name: a\n---\n[\n", 1),
            ("Name: a\r\n", 0),
            ("name: !custom a", 0),
            ("<<: {name: a}", 0),
            ("<<: {name: b}\nname: a", 0),
            ("name: b\n<<: {name: a}", 0),
            ("<<: [{name: a}, {name: b}]", 0),
            ("base: &base {<<: {name: a}}\n<<: *base", 1),
        ] {
            let (found, logged) = parsed(text);
            assert_eq!((found, logged.len()), (flags(&[("name", "a")]), warnings), "{text}");
        }
    }

    #[test]
    fn keys_that_must_not_be_ignored_are_rejected() {
        for (text, why) in [
            ("[a]", "it must be a mapping"),
            ("name: {a: b}", "name: the value must be a string"),
            ("client-transport-security: a", "must be a mapping"),
            ("client-transport-security: {ca-file: a}", "the key ca-file is not known"),
            ("peer-transport-security: {peer-client-cert-auth: true}", "anyone can connect"),
            (
                "{client-transport-security: {trusted-ca-file: a}, \
                 peer-transport-security: {ca-file: a}}",
                "peer-transport-security: the key ca-file",
            ),
            ("<<: a", "the value of << must be a mapping"),
            ("discovery-config: {endpoint: a}", "the key endpoint is not known"),
            ("discovery-config: {client: {auth: {token: a}}}", "the key token is not known"),
            ("a: [", ""),
        ] {
            let rejected = parsed(text).0.expect_err(text);
            assert!(rejected.contains(why), "{text}: {rejected}");
        }
    }
}
