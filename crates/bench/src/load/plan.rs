//! The parameters of a load, and its key and value generators.

use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;

/// The maximum number of clients.
const MAX_CLIENTS: usize = 100_000;

/// The maximum key and value size in bytes, which is etcd's request size limit.
const MAX_BYTES: usize = 1 << 20;

/// The operation that clients repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Writes a key.
    Put,
    /// Reads a key.
    Get {
        /// Whether to read the node's local state, which may be stale.
        serializable: bool,
    },
}

/// The order in which keys are used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// In order, wrapping around after the last key. With as many calls as keys, each key is used
    /// once.
    Sequential,
    /// Pseudorandom, with the same sequence in every run.
    Random,
}

/// When a load ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// After this many calls in total.
    Calls(u64),
    /// After this duration. Calls in flight are completed.
    Time(Duration),
}

/// The parameters of a load.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The operation that clients repeat.
    pub operation: Operation,
    /// The nodes, as `host:port`. Connections are spread across them.
    pub endpoints: Vec<String>,
    /// The number of clients. Each has one call in flight.
    pub clients: usize,
    /// The maximum number of clients per connection.
    pub clients_per_connection: usize,
    /// When the load ends.
    pub limit: Limit,
    /// The number of distinct keys.
    pub keys: u64,
    /// The order in which keys are used.
    pub order: Order,
    /// The key size in bytes.
    pub key_size: usize,
    /// The value size in bytes.
    pub value_size: usize,
    /// The timeout after which a call counts as failed.
    pub call_timeout: Duration,
    /// The processes whose CPU time is measured.
    pub pids: Vec<u32>,
}

/// Why a plan is invalid.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum PlanError {
    /// There is no endpoint.
    #[error("no endpoint given; specify at least one node as host:port")]
    NoEndpoint,
    /// An endpoint is malformed.
    #[error("the endpoint {0:?} is not host:port, such as 127.0.0.1:2379 (http:// is optional)")]
    BadEndpoint(String),
    /// A parameter is out of range.
    #[error("{what} is {value}, but must be from {min} to {max}")]
    OutOfRange {
        /// The parameter's name.
        what: &'static str,
        /// Its value.
        value: u64,
        /// The minimum.
        min: u64,
        /// The maximum.
        max: u64,
    },
}

impl Plan {
    /// Validates the plan.
    ///
    /// # Errors
    ///
    /// The first problem found.
    pub fn check(&self) -> Result<(), PlanError> {
        if self.endpoints.is_empty() {
            return Err(PlanError::NoEndpoint);
        }
        if let Some(bad) = self.endpoints.iter().find(|endpoint| !is_host_and_port(endpoint)) {
            return Err(PlanError::BadEndpoint(bad.clone()));
        }

        let calls = match self.limit {
            Limit::Calls(calls) => calls,
            Limit::Time(_) => 1,
        };
        let clients = self.clients as u64;
        let shared = self.clients_per_connection as u64;
        in_range("the number of clients", clients, 1, MAX_CLIENTS as u64)?;
        in_range("the number of clients on a connection", shared, 1, MAX_CLIENTS as u64)?;
        in_range("the number of calls", calls, 1, u64::MAX)?;
        in_range("the size of a key", self.key_size as u64, 1, MAX_BYTES as u64)?;
        in_range("the size of a value", self.value_size as u64, 0, MAX_BYTES as u64)?;
        in_range("the number of keys", self.keys, 1, max_keys(self.key_size))
    }

    /// The number of connections.
    pub fn connections(&self) -> usize {
        self.clients.div_ceil(self.clients_per_connection).max(1)
    }
}

fn in_range(what: &'static str, value: u64, min: u64, max: u64) -> Result<(), PlanError> {
    if (min..=max).contains(&value) {
        Ok(())
    } else {
        Err(PlanError::OutOfRange { what, value, min, max })
    }
}

fn is_host_and_port(endpoint: &str) -> bool {
    let Some((host, port)) = endpoint.rsplit_once(':') else { return false };
    let plain = |host: &str| !host.is_empty() && !host.contains(['/', ' ', '@', '?', '#']);
    plain(host) && port.parse::<u16>().is_ok_and(|port| port != 0)
}

/// The key for call number `call`: one of `keys` decimal numbers, zero-padded to `size` bytes.
pub(super) fn key_of(call: u64, order: Order, keys: u64, size: usize) -> Bytes {
    let number = match order {
        Order::Sequential => call % keys,
        Order::Random => mix(call) % keys,
    };
    format!("{number:0size$}").into()
}

/// Incompressible values of a fixed size, the same in every run. They are slices of one random
/// buffer, so generating them is free.
pub(super) struct Values {
    buffer: Bytes,
    size: usize,
}

impl Values {
    pub(crate) fn new(size: usize) -> Values {
        const DIFFERENT_VALUES: usize = 1 << 20;
        let bytes = (0..).flat_map(|number| mix(number).to_le_bytes());
        Values { buffer: bytes.take(size + DIFFERENT_VALUES).collect(), size }
    }

    /// The value for call number `call`.
    pub(crate) fn get(&self, call: u64) -> Bytes {
        let start = (mix(call) % (self.buffer.len() - self.size) as u64) as usize;
        self.buffer.slice(start..start + self.size)
    }
}

/// The number of distinct keys with `size` decimal digits.
pub(super) fn max_keys(size: usize) -> u64 {
    u32::try_from(size).ok().and_then(|digits| 10_u64.checked_pow(digits)).unwrap_or(u64::MAX)
}

/// A pseudorandom number: the finalizer of splitmix64.
fn mix(number: u64) -> u64 {
    let mut mixed = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn plan() -> Plan {
        Plan {
            operation: Operation::Put,
            endpoints: vec!["127.0.0.1:2379".into()],
            clients: 41,
            clients_per_connection: 20,
            limit: Limit::Calls(10),
            keys: 100,
            order: Order::Random,
            key_size: 2,
            value_size: 0,
            call_timeout: Duration::from_secs(1),
            pids: vec![],
        }
    }

    #[test]
    fn a_valid_plan_is_accepted() {
        assert_eq!(plan().check(), Ok(()));
        assert_eq!(plan().connections(), 3);
        assert_eq!(Plan { clients: 40, ..plan() }.connections(), 2);
    }

    #[test]
    fn errors_are_named() {
        let message = |plan: Plan| plan.check().expect_err("plan should be invalid").to_string();
        assert!(message(Plan { endpoints: vec![], ..plan() }).contains("no endpoint"));
        for endpoint in ["a", "a:", "a:0", "http://a:1", ":1", "a:99999"] {
            let message = message(Plan { endpoints: vec![endpoint.into()], ..plan() });
            assert!(message.contains(&format!("{endpoint:?}")), "{message}");
        }
        assert_eq!(
            message(Plan { keys: 101, ..plan() }),
            "the number of keys is 101, but must be from 1 to 100"
        );
        assert!(message(Plan { clients: 0, ..plan() }).contains("number of clients is 0"));
        assert!(message(Plan { limit: Limit::Calls(0), ..plan() }).contains("calls is 0"));
        assert!(message(Plan { key_size: 0, ..plan() }).contains("size of a key is 0"));
        assert!(message(Plan { clients_per_connection: 0, ..plan() }).contains("connection is 0"));
        assert!(message(Plan { value_size: 2 << 20, ..plan() }).contains("size of a value"));
    }

    #[test]
    fn keys_have_a_fixed_size_and_stay_in_the_keyspace() {
        assert_eq!(key_of(3, Order::Sequential, 10, 8), "00000003");
        assert_eq!(key_of(13, Order::Sequential, 10, 8), "00000003");
        let keys: BTreeSet<Bytes> =
            (0..1000).map(|call| key_of(call, Order::Random, 100, 8)).collect();
        assert_eq!(keys.len(), 100, "1000 calls reach all of 100 keys");
        assert!(keys.iter().all(|key| key.len() == 8 && key.as_ref() < b"00000100".as_slice()));
    }

    #[test]
    fn sizes_are_exact() {
        assert_eq!(Values::new(0).get(5).len(), 0);
        assert_eq!(Values::new(13).get(5).len(), 13);
        assert_eq!(Values::new(256).get(5), Values::new(256).get(5));
        assert_ne!(Values::new(256).get(5), Values::new(256).get(6));
        assert_eq!(max_keys(2), 100);
        assert_eq!(max_keys(40), u64::MAX);
    }
}
