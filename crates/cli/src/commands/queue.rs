//! A process that waits for a lock or for leadership, or holds it. The lock is that of
//! [`balsa_client`], so `kvctl`, `etcdctl` and programs with either client exclude each other.

use balsa_client::Error;
use balsa_client::lease::LockGuard;
use balsa_proto::etcdserverpb::{RangeRequest, RangeResponse};
use bytes::Bytes;
use tokio::time::Duration;

use crate::connection::{RequestKind, Servers};
use crate::failure::{ExitKind, Failure};
use crate::settings::Settings;
use crate::terminal::print_note;

/// A process in the queue of a lock.
pub(crate) struct Contender {
    servers: Servers,
    name: Bytes,
    guard: LockGuard,
}

impl Contender {
    /// Joins the queue `name` with `value`. If this process dies, it leaves the queue after `ttl`
    /// seconds.
    ///
    /// # Errors
    /// A request was rejected, or no server responded.
    pub(crate) async fn enter(
        settings: &Settings,
        name: Bytes,
        value: Bytes,
        ttl: u64,
    ) -> Result<Contender, Failure> {
        let mut servers = Servers::with_leader(settings)?;
        // A failure to connect or to log in has its own exit code.
        servers.request(RequestKind::Read, async |_| Ok(())).await?;

        let ttl = Duration::from_secs(ttl);
        let guard = servers.client().join_queue(name.clone(), value, ttl).await?;
        Ok(Contender { servers, name, guard })
    }

    /// Waits until this contender is first in the queue. Returns its key as stored on the server.
    ///
    /// # Errors
    /// A request was rejected, or the contender has lost its place.
    pub(crate) async fn until_first(&mut self) -> Result<RangeResponse, Failure> {
        self.guard.wait_for_turn(self.name.clone()).await?;

        let request = RangeRequest { key: self.guard.key().clone(), ..Default::default() };
        let read = self.servers.request_with_failover(RequestKind::Read, async |connection| {
            Ok(connection.kv().range(request.clone()).await?.into_inner())
        });
        let own = tokio::select! {
            own = read => Some(own?).filter(|own| !own.kvs.is_empty()),
            () = self.guard.lost() => None,
        };
        Ok(own.ok_or(Error::LockLost)?)
    }

    /// Waits until the lock may be lost, and returns the reason.
    pub(crate) async fn until_lost(&self) -> &'static str {
        self.guard.lost().await;
        match self.guard.cause_of_loss() {
            Some(Error::NotElected) => return "the key was deleted",
            Some(error) => print_note(format_args!("renewal rejected: {}", error.message())),
            None => {}
        }
        "the lease was not renewed in time"
    }

    /// Leaves the queue.
    ///
    /// # Errors
    /// No server responds. The key is deleted when the lease expires.
    pub(crate) async fn leave(self) -> Result<(), Failure> {
        self.guard.release().await.map_err(|error| {
            Failure::from(error).with_hint("the key will leave the queue when its lease expires")
        })
    }
}

/// The failure for a contender that a signal interrupted while it was waiting.
pub(crate) fn interrupted() -> Failure {
    Failure::new(ExitKind::Error, "context canceled")
}
