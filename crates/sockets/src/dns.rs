//! DNS lookups that keep running when the connection attempt that started them times out.
//!
//! If the first name server is down, each lookup takes the resolver's timeout, which is 5 s by
//! default. A connection attempt may give up before that. The lookup then still runs to completion,
//! so that the next attempt can use its result.
//!
//! Each connection attempt starts a new lookup, or waits for the lookup that is already running. It
//! uses the previous result only if the new lookup is slow. A cached result therefore never hides
//! the answer of a working resolver.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{io, thread};

use balsa_panics::lock;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long a caller waits for a lookup before it falls back to the previous successful result.
const SLOW_LOOKUP: Duration = Duration::from_millis(250);
/// The maximum age of a result that is reused. Stale results are a security risk, because lookups
/// are also used to check that a peer connects from a host that its certificate names.
const MAX_AGE: Duration = Duration::from_secs(60);
/// The maximum number of cached queries. Forward and reverse lookups have separate caches. At most
/// one thread runs for each cached query.
const MAX_QUERIES: usize = 256;

/// Resolves a host name to its addresses. The port of each returned address is 0.
pub async fn addresses(host: String) -> io::Result<Vec<SocketAddr>> {
    static LOOKUPS: Lookups<String, Vec<SocketAddr>> = Lookups::new();
    LOOKUPS.run(host.clone(), move || Ok((host, 0).to_socket_addrs()?.collect())).await
}

/// Returns the first host name that a reverse lookup finds for an address.
pub(crate) async fn reverse_name(ip: IpAddr) -> io::Result<String> {
    static LOOKUPS: Lookups<IpAddr, String> = Lookups::new();
    LOOKUPS.run(ip, move || Ok(dns_lookup::lookup_addr(&ip)?)).await
}

struct Lookups<Q, T>(Mutex<BTreeMap<Q, watch::Sender<Lookup<T>>>>);

struct Lookup<T> {
    is_running: bool,
    /// The result of the last lookup that has finished.
    result: Result<T, String>,
    ended_at: Instant,
}

impl<Q: Ord, T: Clone + Send + Sync + 'static> Lookups<Q, T> {
    const fn new() -> Self {
        Lookups(Mutex::new(BTreeMap::new()))
    }

    async fn run(
        &self,
        query: Q,
        resolve: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let mut lookup = self.start(query, resolve)?;
        let _ = timeout(SLOW_LOOKUP, lookup.wait_for(|lookup| !lookup.is_running)).await;
        if lookup.borrow_and_update().is_awaited() {
            // This cannot fail, because the lookup thread holds a sender until it has stored its
            // result.
            let _ = lookup.changed().await;
        }
        lookup.borrow().result.clone().map_err(io::Error::other)
    }

    /// Starts a lookup, unless one is running for this query.
    fn start(
        &self,
        query: Q,
        resolve: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<watch::Receiver<Lookup<T>>> {
        let mut lookups = lock(&self.0);
        if lookups.len() == MAX_QUERIES && !lookups.contains_key(&query) {
            lookups.retain(|_, lookup| lookup.borrow().is_running);
            if lookups.len() == MAX_QUERIES {
                return Err(io::Error::other("too many name lookups are in progress"));
            }
        }

        let unused = Lookup::ended(Err(io::ErrorKind::NotFound.into()));
        let lookup = lookups.entry(query).or_insert_with(|| watch::Sender::new(unused));
        if lookup.send_if_modified(|lookup| !std::mem::replace(&mut lookup.is_running, true)) {
            let sender = lookup.clone();
            // Use a plain thread, because a runtime's shutdown would wait for a blocking task.
            let thread = thread::Builder::new().name("balsa-dns".to_owned());
            if let Err(error) = thread.spawn(move || sender.send_replace(Lookup::ended(resolve())))
            {
                lookup.send_replace(Lookup::ended(Err(error)));
            }
        }
        Ok(lookup.subscribe())
    }
}

impl<T> Lookup<T> {
    fn ended(result: io::Result<T>) -> Lookup<T> {
        Lookup {
            is_running: false,
            result: result.map_err(|error| error.to_string()),
            ended_at: Instant::now(),
        }
    }

    /// Whether a caller must wait for the running lookup, because there is no recent successful
    /// result to use instead.
    fn is_awaited(&self) -> bool {
        self.is_running && (self.result.is_err() || self.ended_at.elapsed() > MAX_AGE)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// A resolver that returns what is sent to it, and fails if the sender is dropped.
    fn resolver() -> (mpsc::Sender<u32>, impl FnOnce() -> io::Result<u32> + Send) {
        let (sender, results) = mpsc::channel();
        (sender, move || results.recv().map_err(io::Error::other))
    }

    async fn wait_until_ended(lookups: &Lookups<&str, u32>) {
        let mut lookup = lock(&lookups.0)["name"].subscribe();
        lookup.wait_for(|lookup| !lookup.is_running).await.unwrap();
    }

    #[tokio::test]
    async fn an_abandoned_lookup_serves_the_next_attempt_until_the_name_is_gone() {
        let lookups = Lookups::new();
        let (first, resolve) = resolver();
        assert!(timeout(Duration::ZERO, lookups.run("name", resolve)).await.is_err());
        first.send(1).unwrap();
        wait_until_ended(&lookups).await;

        let (second, resolve) = resolver();
        assert_eq!(lookups.run("name", resolve).await.unwrap(), 1);
        drop(second);
        wait_until_ended(&lookups).await;

        let (_third, resolve) = resolver();
        assert!(timeout(2 * SLOW_LOOKUP, lookups.run("name", resolve)).await.is_err());
    }
}
