//! The flags for cluster discovery.

use std::time::Duration;

use balsa_node::api::DiscoveryService;
use balsa_node::config::TlsConfig;
use balsa_raft_net::PeerAddress;
use balsa_raft_net::srv::Domain;

use super::args::FlagError;
use super::table::*;
use super::tls::cert_files;
use super::values::{Value, Values};

/// The flags that define the initial members. At most one may be set.
const SOURCES: [Flag; 3] = [INITIAL_CLUSTER, DISCOVERY_ENDPOINTS, DISCOVERY_SRV];

/// The error for a v2 discovery URL. Ignoring it would bootstrap a different cluster.
const NO_V2_DISCOVERY: &str = "v2 discovery (--discovery) is removed, as in etcd 3.7; use \
                               --discovery-endpoints and --discovery-token";

/// Where a node with an empty data directory finds the other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Discovery {
    /// The SRV records of a domain list the members.
    Srv(Domain),
    /// The members register with a discovery service, which is another cluster. The TLS settings
    /// are for connecting to that service.
    Service(DiscoveryService, Box<TlsConfig>),
}

impl Discovery {
    /// Reads and validates the flags. Returns `None` if they do not ask for discovery. The error
    /// messages are etcd's.
    pub(crate) fn read(values: &Values) -> Result<Option<Discovery>, FlagError> {
        let is_set = |flag| values.is_given(flag);
        let why = if is_set(DISCOVERY) {
            NO_V2_DISCOVERY
        } else if SOURCES.into_iter().filter(|flag| is_set(*flag)).count() > 1 {
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
             \"discovery-endpoints\" or \"discovery-srv\""
        } else if is_set(DISCOVERY_TOKEN) != is_set(DISCOVERY_ENDPOINTS) {
            "both --discovery-token and --discovery-endpoints must be set"
        } else if is_set(DISCOVERY_ENDPOINTS) {
            return service(values).map(Some);
        } else {
            let name = values.text(DISCOVERY_SRV).to_owned();
            let suffix = values.text(DISCOVERY_SRV_NAME).to_owned();
            return Ok(is_set(DISCOVERY_SRV).then_some(Discovery::Srv(Domain { name, suffix })));
        };
        Err(FlagError::Invalid(why.to_owned()))
    }
}

fn service(values: &Values) -> Result<Discovery, FlagError> {
    let tls = TlsConfig {
        cert: cert_files(values, [DISCOVERY_CERT, DISCOVERY_KEY])?,
        trusted_ca_file: values.get(DISCOVERY_CACERT).path(),
        skips_server_verification: values.get(DISCOVERY_INSECURE_SKIP_TLS_VERIFY).switch()?,
        ..TlsConfig::default()
    };

    // As in etcd, an endpoint without a scheme uses TLS if any flag asks for it.
    let is_tls =
        tls != TlsConfig::default() || !values.get(DISCOVERY_INSECURE_TRANSPORT).switch()?;
    let scheme = if is_tls { "https://" } else { "http://" };

    let text = values.text(DISCOVERY_ENDPOINTS);
    let invalid = |why| values.get(DISCOVERY_ENDPOINTS).invalid(why);
    let parse = |endpoint: &str| {
        let scheme = if endpoint.contains("://") { "" } else { scheme };
        let address = format!("{scheme}{endpoint}").parse::<PeerAddress>();
        address.map_err(|error| invalid(format!("{endpoint}: {}", error.why)))
    };

    let endpoints: Vec<_> = balsa_input::list(text).map(parse).collect::<Result<_, _>>()?;
    if endpoints.is_empty() {
        return Err(invalid("an endpoint is required".to_owned()));
    }

    let user = match (values.text(DISCOVERY_USER), values.text(DISCOVERY_PASSWORD)) {
        ("", _) => None,
        (user, "") => user.split_once(':'),
        both => Some(both),
    };

    // 0 selects the default.
    let limit = |flag| match values.get(flag).time()? {
        Duration::ZERO => Value::default_of(flag).time(),
        time => Ok(time),
    };

    let service = DiscoveryService {
        endpoints,
        token: values.text(DISCOVERY_TOKEN).to_owned(),
        user: user.map(|(name, password)| (name.to_owned(), password.to_owned())),
        dial_timeout: limit(DISCOVERY_DIAL_TIMEOUT)?,
        request_timeout: limit(DISCOVERY_REQUEST_TIMEOUT)?,
    };
    Ok(Discovery::Service(service, Box::new(tls)))
}

#[cfg(test)]
mod tests {
    use super::super::{Invocation, read};
    use super::*;

    fn discovery(line: &str) -> Result<Option<Discovery>, FlagError> {
        match read(line.split(' ').map(str::to_owned), [])? {
            Invocation::Serve(config, _) => {
                config.bootstrap_error.map_or(Ok(config.discovery), Err)
            }
            other => panic!("it should serve: {other:?}"),
        }
    }

    fn service(flags: &str) -> DiscoveryService {
        match discovery(&format!("--discovery-token=t --discovery-endpoints={flags}")) {
            Ok(Some(Discovery::Service(service, _))) => service,
            other => panic!("{flags}: {other:?}"),
        }
    }

    #[test]
    fn a_domain_needs_no_name_of_the_member() {
        let line =
            "--discovery-srv=a --discovery-srv-name=b --initial-advertise-peer-urls=http://c:1";
        let domain = Domain { name: "a".to_owned(), suffix: "b".to_owned() };
        assert_eq!(discovery(line), Ok(Some(Discovery::Srv(domain))));
        assert_eq!(discovery("--discovery-srv-name=b"), Ok(None));
    }

    #[test]
    fn an_endpoint_without_a_scheme_uses_tls_if_a_flag_asks_for_it() {
        for (flags, expected) in [
            ("a:1,https://b:1", ["http://a:1", "https://b:1"]),
            ("a:1,http://b:1 --discovery-cacert=c", ["https://a:1", "http://b:1"]),
            ("a:1,b:1 --discovery-insecure-transport=false", ["https://a:1", "https://b:1"]),
        ] {
            let urls: Vec<_> = service(flags).endpoints.iter().map(PeerAddress::url).collect();
            assert_eq!(urls, expected, "{flags}");
        }
    }

    #[test]
    fn the_password_is_part_of_the_user_or_separate() {
        let expected = Some(("u".to_owned(), "p".to_owned()));
        assert_eq!(service("a:1 --discovery-user=u:p").user, expected);
        assert_eq!(service("a:1 --discovery-user=u --discovery-password=p").user, expected);
    }

    #[test]
    fn flags_that_contradict_each_other_are_rejected() {
        for (line, why) in [
            ("--discovery-srv=a --initial-cluster=default=http://a:1", "multiple discovery"),
            ("--discovery-srv=a --discovery-endpoints=a:1", "multiple discovery"),
            ("--discovery-token=t", "both --discovery-token and"),
            ("--discovery-endpoints=a:1", "both --discovery-token and"),
            ("--discovery-token=t --discovery-endpoints=,", "an endpoint is required"),
            ("--discovery-token=t --discovery-endpoints=a", "the port is missing"),
            ("--discovery-token=t --discovery-endpoints=a:1 --discovery-key=k", "both be set"),
            ("--discovery=https://discovery.etcd.io/a", "use --discovery-endpoints"),
        ] {
            let rejected = discovery(line).expect_err(line).to_string();
            assert!(rejected.contains(why), "{line}: {rejected}");
        }
    }
}
