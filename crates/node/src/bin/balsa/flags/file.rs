//! The configuration file: YAML with the flags' names as keys.
//!
//! It is read as in etcd, so that etcd's files work here: a key without a value is ignored, the
//! last of duplicate keys wins, and unknown keys are ignored. The last two cases cause warnings.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

use super::args::FlagError;
use super::table::{FLAGS, Kind, find};

/// The TLS sections, each with the name of its port.
const SECTIONS: [(&str, &str); 2] =
    [("client-transport-security", "client"), ("peer-transport-security", "peer")];

/// The section for a discovery service.
const DISCOVERY_SECTION: &str = "discovery-config";

/// The flags in a file.
type Flags = BTreeMap<&'static str, String>;

/// Reads the flags in a file.
pub fn read(path: &Path, warnings: &mut Vec<String>) -> Result<Flags, FlagError> {
    let at = path.display();
    let text = std::fs::read_to_string(path)
        .map_err(|error| FlagError::Invalid(format!("cannot read {at}: {error}")))?;
    let mut file_warnings = Vec::new();
    let flags = parse(&text, &mut file_warnings);
    warnings.extend(file_warnings.into_iter().map(|warning| format!("{at}: {warning}")));
    flags.map_err(|why| FlagError::Invalid(format!("{at}: {why}")))
}

fn parse(text: &str, warnings: &mut Vec<String>) -> Result<Flags, String> {
    let file: Yaml = serde_yaml_ng::from_str(text).map_err(|error| error.to_string())?;
    let keys = file.keys().ok_or("it must be a mapping")?;
    let mut flags = Flags::new();
    for (key, value) in last_of_each(keys, warnings) {
        if let Some(&(_, port)) = SECTIONS.iter().find(|(name, _)| *name == key) {
            let keys = value.keys().ok_or_else(|| format!("{key} must be a mapping"))?;
            for (inner, value) in last_of_each(keys, warnings) {
                let flag = match (port, inner.as_str()) {
                    (_, "allowed-cn" | "allowed-hostname") => format!("{port}-cert-{inner}"),
                    // Client addresses are never checked.
                    ("client", "skip-client-san-verification") => continue,
                    ("peer", _) | (_, "crl-file") => format!("{port}-{inner}"),
                    _ => inner.clone(),
                };
                // A mistyped key could leave the port unprotected.
                if !add(&flag, &value, &mut flags)? && value.is_set() {
                    return Err(format!("{key}: the key {inner} is not known"));
                }
            }
        } else if key == DISCOVERY_SECTION {
            add_discovery(&key, value, &mut flags, warnings)?;
        } else if !add(&key, &value, &mut flags)? && value.is_set() {
            warnings.push(format!("the key {key} is not known and has no effect"));
        }
    }
    // In a file, `listen-client-urls` may be set without `advertise-client-urls`. On the command
    // line this is an error.
    let advertised = find(FLAGS, "advertise-client-urls").expect("the flag is in the table");
    if flags.contains_key("listen-client-urls") && !flags.contains_key(advertised.name) {
        let (name, default) = (advertised.name, advertised.default);
        warnings.push(format!("without {name} clients get the address {default}"));
        flags.insert(name, default.to_owned());
    }
    Ok(flags)
}

/// Adds the flag of a key; `false` if there is no such flag.
fn add(key: &str, value: &Yaml, flags: &mut Flags) -> Result<bool, String> {
    let Some(flag) = find(FLAGS, key).filter(|flag| flag.name != "config-file") else {
        return Ok(false);
    };
    let text = value.text(flag.kind).ok_or_else(|| {
        format!("{key}: the value must be a string, a number, a boolean or a list of these")
    })?;
    if !text.is_empty() {
        flags.insert(flag.name, text);
    }
    Ok(true)
}

/// Adds the flags in the section for a discovery service, or in a section within it.
fn add_discovery(
    section: &str,
    value: Yaml,
    flags: &mut Flags,
    warnings: &mut Vec<String>,
) -> Result<(), String> {
    let keys = value.keys().ok_or_else(|| format!("{section} must be a mapping"))?;
    for (key, value) in last_of_each(keys, warnings) {
        let name = match (section, key.as_str()) {
            (DISCOVERY_SECTION, "client") | ("client", "secure" | "auth") => {
                add_discovery(&key, value, flags, warnings)?;
                continue;
            }
            ("auth", "username") => "user",
            // This is an auth token, not the cluster token.
            ("auth", "token") => "auth-token",
            (_, name) => name,
        };
        // With a mistyped key, the node could bootstrap a different cluster.
        if !add(&format!("discovery-{name}"), &value, flags)? && value.is_set() {
            return Err(format!("{DISCOVERY_SECTION}: the key {key} is not known"));
        }
    }
    Ok(())
}

fn last_of_each(keys: Vec<(String, Yaml)>, warnings: &mut Vec<String>) -> Vec<(String, Yaml)> {
    let mut last: Vec<(String, Yaml)> = Vec::new();
    for (key, value) in keys {
        match last.iter_mut().find(|(known, _)| *known == key) {
            Some(entry) => {
                entry.1 = value;
                warnings.push(format!("the key {key} appears twice; the last one is used"));
            }
            None => last.push((key, value)),
        }
    }
    last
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
    /// The keys with their values; `None` for other kinds of values.
    fn keys(self) -> Option<Vec<(String, Yaml)>> {
        match self {
            Yaml::Nothing => Some(Vec::new()),
            Yaml::Keys(keys) => Some(keys),
            Yaml::Text(_) | Yaml::Number(_) | Yaml::List(_) => None,
        }
    }

    /// Whether the value has any effect.
    fn is_set(&self) -> bool {
        match self {
            Yaml::Nothing => false,
            Yaml::Text(text) => !text.is_empty() && switch(text) != "false",
            Yaml::Number(number) => number != "0",
            Yaml::List(values) => values.iter().any(Yaml::is_set),
            Yaml::Keys(keys) => keys.iter().any(|(_, value)| value.is_set()),
        }
    }

    /// The value as on the command line. For a duration, a plain number means nanoseconds.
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

    /// An empty file.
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

    fn visit_f64<E>(self, value: f64) -> Result<Yaml, E> {
        Ok(Yaml::Number(value.to_string()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Yaml, E> {
        Ok(Yaml::Text(value.to_owned()))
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
    fn the_advertised_client_urls_may_be_missing() {
        let (found, warnings) = parsed("listen-client-urls: http://10.0.0.1:2379");
        let expected = [
            ("listen-client-urls", "http://10.0.0.1:2379"),
            ("advertise-client-urls", "http://localhost:2379"),
        ];
        assert_eq!(found, flags(&expected));
        assert_eq!(warnings.len(), 1);
    }

    #[test]
    fn keys_that_must_not_be_ignored_are_rejected() {
        for (text, why) in [
            ("[a]", "it must be a mapping"),
            ("name: {a: b}", "name: the value must be a string"),
            ("client-transport-security: a", "must be a mapping"),
            ("client-transport-security: {ca-file: a}", "the key ca-file is not known"),
            ("discovery-config: {endpoint: a}", "the key endpoint is not known"),
            ("discovery-config: {client: {auth: {token: a}}}", "the key token is not known"),
            ("a: [", ""),
        ] {
            let rejected = parsed(text).0.expect_err(text);
            assert!(rejected.contains(why), "{text}: {rejected}");
        }
    }
}
