//! The settings for an OpenTelemetry collector, and the connection to it.

use std::io;
use std::str::FromStr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use balsa_panics::Scope;
use balsa_proto::Channel;
use balsa_raft_net::grpc::ContainedExecutor;
use balsa_sockets::endpoint::{Address, EndpointParts, http_port};
use balsa_sockets::socket::Socket;
use balsa_sockets::tls::{ClientStream, Tls, TlsConfig};
use http::uri::{Authority, Uri};
use http::{HeaderMap, HeaderName, HeaderValue};
use hyper_util::rt::TokioIo;
use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use percent_encoding::percent_decode_str;
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio_util::either::Either;
use tonic::codegen::BoxFuture;
use tonic::metadata::MetadataMap;
use tonic::transport::Endpoint;
use tower_service::Service;

use crate::version::BALSA_VERSION;

/// How long the collector may take to accept a connection, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection with exports in flight is pinged after this idle time, and closed if the ping is
/// not acknowledged.
const PING_INTERVAL: Duration = Duration::from_secs(30);

/// An OpenTelemetry collector, and how this member identifies itself to the collector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Collector {
    /// The collector's OTLP/gRPC endpoint.
    pub address: CollectorAddress,
    /// The TLS settings, or `None` for plaintext. The certificate files are read at the first
    /// export, and again whenever they change.
    pub tls: Option<TlsConfig>,
    /// The headers of each export, such as an API key.
    pub headers: ExportHeaders,
    /// The timeout for a whole export, including retries.
    pub timeout: Duration,
    /// The attribute `service.name`, which is the same for all members. With `None`, it is taken
    /// from `OTEL_RESOURCE_ATTRIBUTES`, and defaults to `etcd`.
    pub service: Option<String>,
    /// The attribute `service.instance.id`, which differs between members. With `None`, it is taken
    /// from `OTEL_RESOURCE_ATTRIBUTES`, and defaults to the member's name.
    pub instance: Option<String>,
    /// The name of this member.
    pub member: String,
}

impl Collector {
    /// OpenTelemetry's default for [`Collector::timeout`].
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

    /// Creates a channel to the collector. The channel connects on first use, and reconnects after
    /// failures.
    pub(super) fn connect(&self, connector: Connector) -> Channel {
        // This URL is a placeholder that the connector ignores. Requests carry the URL that is
        // passed to `origin`.
        Endpoint::from_static("http://collector")
            .origin(self.url())
            .http2_keep_alive_interval(PING_INTERVAL)
            .connect_timeout(CONNECT_TIMEOUT)
            .executor(ContainedExecutor(Scope::Export))
            .connect_with_connector_lazy(connector)
            .into()
    }

    /// The collector's URL. Its scheme is `https` if TLS is configured, and `http` otherwise.
    pub fn url(&self) -> Uri {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let authority = self.address.authority.clone();
        let url = Uri::builder().scheme(scheme).authority(authority).path_and_query("/").build();
        url.expect("a scheme and a valid authority form a URL")
    }

    /// The configured export headers, as gRPC metadata.
    pub(crate) fn metadata(&self) -> MetadataMap {
        MetadataMap::from_headers(self.headers.0.clone())
    }

    /// The OpenTelemetry resource that identifies this member. It includes the attributes from
    /// `OTEL_RESOURCE_ATTRIBUTES`.
    pub(crate) fn resource(&self) -> Resource {
        let service = |name: &str| KeyValue::new("service.name", name.to_owned());
        let instance = |id: &str| KeyValue::new("service.instance.id", id.to_owned());

        // Later attributes replace earlier ones.
        Resource::builder_empty()
            .with_attributes([service("etcd"), instance(&self.member)])
            .with_attribute(KeyValue::new("service.version", BALSA_VERSION))
            .with_detector(Box::new(TelemetryResourceDetector))
            .with_detector(Box::new(EnvResourceDetector::new()))
            .with_attributes(self.service.as_deref().map(service))
            .with_attributes(self.instance.as_deref().map(instance))
            .build()
    }
}

/// The address of a collector: `HOST:PORT`, or an `http` or `https` URL without a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectorAddress {
    authority: Authority,
    port: u16,
    uses_tls: Option<bool>,
}

impl CollectorAddress {
    /// Whether the scheme asks for TLS; `None` if there is no scheme.
    pub fn uses_tls(&self) -> Option<bool> {
        self.uses_tls
    }
}

impl FromStr for CollectorAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<CollectorAddress, Self::Err> {
        let invalid = "it must be HOST:PORT or a URL without a path, such as https://otel:4317";
        let parts = EndpointParts::split(text).map_err(|_| invalid)?;
        let Ok(Address::Tcp { host, port }) = parts.address(parts.uses_tls.map(http_port)) else {
            return Err(invalid);
        };

        let authority = if parts.port.is_some() { format!("{host}:{port}") } else { host };
        let authority = authority.parse().map_err(|_| invalid)?;
        Ok(CollectorAddress { authority, port, uses_tls: parts.uses_tls })
    }
}

/// Headers in the syntax of `OTEL_EXPORTER_OTLP_HEADERS`: `NAME=VALUE,NAME=VALUE`, with
/// percent-encoded values. They are often secret, so `Debug` does not show the values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExportHeaders(HeaderMap);

impl FromStr for ExportHeaders {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ExportHeaders, Self::Err> {
        let parse = |header: &str| {
            let (name, value) = header.split_once('=')?;
            let value: Vec<u8> = percent_decode_str(value.trim()).collect();
            let mut value = HeaderValue::from_bytes(&value).ok()?;
            value.set_sensitive(true);
            Some((HeaderName::from_str(name.trim()).ok()?, value))
        };

        let headers = text.split(',').filter(|header| !header.trim().is_empty()).map(parse);
        let headers: Option<HeaderMap> = headers.collect();
        headers.map(ExportHeaders).ok_or("it must be a list of NAME=VALUE")
    }
}

/// Opens connections to the collector for tonic.
///
/// It uses Balsa's own TLS support, because tonic does not reload a certificate that has been
/// renewed.
#[derive(Clone, Debug)]
pub(super) struct Connector {
    address: CollectorAddress,
    config: Option<TlsConfig>,
    /// The TLS state, which is loaded when a connection first needs it. A missing file therefore
    /// makes exports fail, but does not stop the node.
    tls: Arc<OnceCell<Tls>>,
}

type CollectorStream = TokioIo<Either<Socket, ClientStream>>;

impl Connector {
    pub(crate) fn new(collector: &Collector) -> Connector {
        Connector {
            address: collector.address.clone(),
            config: collector.tls.clone(),
            tls: Arc::default(),
        }
    }

    async fn open(self) -> io::Result<CollectorStream> {
        let host = self.address.authority.host().trim_matches(['[', ']']);
        let stream = TcpStream::connect((host, self.address.port)).await?;
        stream.set_nodelay(true)?;
        let socket = Socket::Left(stream);

        let Some(config) = self.config else { return Ok(TokioIo::new(Either::Left(socket))) };
        let tls = self.tls.get_or_try_init(|| load(config)).await?;
        Ok(TokioIo::new(Either::Right(tls.connect(socket, host, "h2").await?)))
    }
}

impl Service<Uri> for Connector {
    type Response = CollectorStream;
    type Error = io::Error;
    type Future = BoxFuture<CollectorStream, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        Box::pin(self.clone().open())
    }
}

async fn load(config: TlsConfig) -> io::Result<Tls> {
    tokio::task::spawn_blocking(move || Tls::load(config)).await?.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_a_port_or_a_scheme() {
        for (text, port, uses_tls) in [
            ("localhost:4317", 4317, None),
            ("[::1]:1", 1, None),
            ("http://10.0.0.1:4317/", 4317, Some(false)),
            ("http://a", 80, Some(false)),
            ("https://[::1]", 443, Some(true)),
        ] {
            let address: CollectorAddress = text.parse().expect(text);
            assert_eq!((address.port, address.uses_tls()), (port, uses_tls), "{text}");
        }

        for text in ["", "a", ":1", "a:99999", "https://a:99999", "ftp://a:1", "a:1/v1", "u@a:1"] {
            assert!(text.parse::<CollectorAddress>().is_err(), "{text}");
        }
    }

    #[test]
    fn headers_are_decoded_and_not_shown() {
        let headers: ExportHeaders = "Authorization = Basic%20c2VjcmV0==, a=b,".parse().unwrap();
        assert_eq!(headers.0["authorization"], "Basic c2VjcmV0==");
        assert_eq!(headers.0["a"], "b");
        assert!(!format!("{headers:?}").contains("c2VjcmV0"));

        for text in ["a", "a b=c", "a=%0A"] {
            assert!(text.parse::<ExportHeaders>().is_err(), "{text}");
        }
    }
}
