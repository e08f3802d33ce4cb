//! Tests that a server that stops does not wait for the clients of its watches.

use balsa_node::api::ServerConfig;
use balsa_testkit::process::{STEP_TIMEOUT, Watches};
use tonic::Code;

use super::support::TestServer;

/// At the end of the drain timeout, the clients would lose their connections without this error.
#[tokio::test]
async fn all_watches_end_with_an_error_that_makes_their_clients_fail_over() {
    let options = ServerConfig { drain_timeout: STEP_TIMEOUT, ..ServerConfig::default() };
    let server = TestServer::with(options).await;
    let streams = Watches::open_many(&server.address.to_string(), 100, 20).await;

    server.server.shutdown().await;
    for mut stream in streams {
        let status = stream.next().await.expect_err("the server has stopped");
        assert_eq!(status.code(), Code::Unavailable);
        assert_eq!(status.message(), "etcdserver: server stopped");
    }
}
