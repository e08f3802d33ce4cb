//! Responds to requests on the peer port: status queries and timeline reports from other members,
//! and HTTP pages.

use std::sync::Arc;

use balsa_kv_service::server::{Backend, PeerHandler};
use balsa_raft_net::{Page, PeerError};
use bytes::Bytes;
use prost::Message as _;

use crate::metrics::Metrics;
use crate::service::member_status;
use crate::{pages, recorder};

pub(crate) struct PeerResponder(pub Arc<Metrics>);

impl PeerHandler for PeerResponder {
    fn status(&self, backend: &Backend) -> Bytes {
        member_status(backend, &self.0).encode_to_vec().into()
    }

    fn receive_timeline(&self, report: Bytes) -> Result<Bytes, PeerError> {
        Ok(self.0.timeline().receive(recorder::decode(report)?).encode_to_vec().into())
    }

    fn page(&self, backend: &Backend, path: &str) -> Option<Page> {
        pages::peer_page(backend, path)
    }
}
