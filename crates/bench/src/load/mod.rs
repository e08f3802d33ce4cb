//! A closed-loop load generator: many clients that repeat one operation.
//!
//! [`run`] executes a [`Plan`] and returns a [`Measurement`]. Clients share connections, because
//! the cost of serving many sockets is not what is being measured. All clients are tasks on the
//! caller's runtime. A single-threaded runtime uses the least CPU time, which matters if the nodes
//! run on the same machine.

mod measure;
mod plan;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use balsa_proto::etcdserverpb::{PutRequest, RangeRequest};
use balsa_testkit::client::Connection;
use balsa_testkit::process::{ProcessError, cpu_time};
use thiserror::Error;
use tokio::task::JoinSet;
use tonic::Status;

pub use measure::Measurement;
pub use plan::{Limit, Operation, Order, Plan, PlanError};
use plan::{Values, key_of};

/// A client stops after this many consecutive failures.
const MAX_FAILURES: u32 = 100;

/// Why a load could not be run.
#[derive(Debug, Error)]
pub enum LoadError {
    /// The plan is invalid.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// A process's CPU time could not be read.
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// A node is unreachable.
    #[error("{endpoint} is unreachable ({reason}); is the node running?")]
    Unreachable {
        /// The node.
        endpoint: String,
        /// The error of the first call.
        reason: String,
    },
}

/// Runs a load to completion. Failed calls are counted in the result.
///
/// # Errors
///
/// [`LoadError`]. Except for a failure to read the CPU time at the end, an error means that the
/// load did not start.
pub async fn run(plan: &Plan) -> Result<Measurement, LoadError> {
    plan.check()?;
    let connections = connect(plan).await?;
    let shared = Arc::new(Shared {
        plan: plan.clone(),
        values: Values::new(plan.value_size),
        next: AtomicU64::new(0),
    });

    let cpu_before = total_cpu(&plan.pids)?;
    let started = Instant::now();
    let mut clients = JoinSet::new();
    for client in 0..plan.clients {
        let connection = connections[client % connections.len()].clone();
        clients.spawn(client_loop(shared.clone(), connection, started));
    }

    let mut all = Measurement::new();
    while let Some(one) = clients.join_next().await {
        all.add_concurrent(&one.expect("client task panicked or was cancelled"));
    }

    all.elapsed = started.elapsed();
    all.cpu = total_cpu(&plan.pids)?.saturating_sub(cpu_before);
    Ok(all)
}

/// The state shared by all clients of a load.
struct Shared {
    plan: Plan,
    values: Values,
    /// The number of the next call.
    next: AtomicU64,
}

impl Shared {
    /// Claims the next call number, or returns `None` if the load is over.
    fn next_call(&self, started: Instant) -> Option<u64> {
        let call = self.next.fetch_add(1, Ordering::Relaxed);
        let continues = match self.plan.limit {
            Limit::Calls(calls) => call < calls,
            Limit::Time(time) => started.elapsed() < time,
        };
        continues.then_some(call)
    }

    async fn call(&self, number: u64, connection: &mut Connection) -> Result<(), Status> {
        let Plan { order, keys, key_size, call_timeout, .. } = self.plan;
        let key = key_of(number, order, keys, key_size);
        match self.plan.operation {
            Operation::Put => {
                let value = self.values.get(number);
                let request = PutRequest { key, value, ..PutRequest::default() };
                connection.put(request, call_timeout).await.map(drop)
            }
            Operation::Get { serializable } => {
                let request = RangeRequest { key, serializable, ..RangeRequest::default() };
                connection.range(request, call_timeout).await.map(drop)
            }
        }
    }
}

/// Opens a plan's connections, and verifies with one call each that their nodes respond.
async fn connect(plan: &Plan) -> Result<Vec<Connection>, LoadError> {
    let mut connections = Vec::new();
    for (_, endpoint) in (0..plan.connections()).zip(plan.endpoints.iter().cycle()) {
        let mut connection = Connection::new(endpoint);
        let unreachable = |status: Status| LoadError::Unreachable {
            endpoint: endpoint.clone(),
            reason: format!("{}: {}", status.code(), status.message()),
        };
        match connection.status(plan.call_timeout).await {
            // The bare server has no such call.
            Err(status) if status.code() != tonic::Code::Unimplemented => {
                return Err(unreachable(status));
            }
            _ => {}
        }
        connections.push(connection);
    }
    Ok(connections)
}

async fn client_loop(
    shared: Arc<Shared>,
    mut connection: Connection,
    started: Instant,
) -> Measurement {
    let mut measure = Measurement::new();
    let mut consecutive_failures = 0;
    while let Some(number) = shared.next_call(started) {
        let call_started = Instant::now();
        match shared.call(number, &mut connection).await {
            Ok(()) => {
                measure.add_success(call_started.elapsed());
                consecutive_failures = 0;
            }
            Err(status) => {
                measure.add_failure(|| format!("{}: {}", status.code(), status.message()));
                consecutive_failures += 1;
                if consecutive_failures == MAX_FAILURES {
                    break;
                }
            }
        }
    }
    measure
}

/// The sum of the processes' CPU times.
pub(crate) fn total_cpu(pids: &[u32]) -> Result<Duration, ProcessError> {
    pids.iter().map(|pid| cpu_time(*pid)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_unreachable_node_is_named_in_the_error() {
        let endpoint = balsa_testkit::ports::address().to_string();
        let plan = Plan {
            operation: Operation::Get { serializable: true },
            endpoints: vec![endpoint.clone()],
            clients: 1,
            clients_per_connection: 1,
            limit: Limit::Calls(1),
            keys: 1,
            order: Order::Sequential,
            key_size: 8,
            value_size: 8,
            call_timeout: Duration::from_secs(5),
            pids: vec![],
        };
        let error = run(&plan).await.expect_err("no server listens there");
        assert!(error.to_string().contains(&format!("{endpoint} is unreachable")), "{error}");
    }

    #[test]
    fn a_load_ends_after_its_calls_or_its_time() {
        let shared = |limit| Shared {
            plan: Plan {
                operation: Operation::Put,
                endpoints: vec![],
                clients: 1,
                clients_per_connection: 1,
                limit,
                keys: 1,
                order: Order::Random,
                key_size: 1,
                value_size: 0,
                call_timeout: Duration::ZERO,
                pids: vec![],
            },
            values: Values::new(0),
            next: AtomicU64::new(0),
        };
        let started = Instant::now();
        let limited = shared(Limit::Calls(2));
        let calls: Vec<u64> = std::iter::from_fn(|| limited.next_call(started)).collect();
        assert_eq!(calls, [0, 1]);
        assert_eq!(shared(Limit::Time(Duration::ZERO)).next_call(started), None);
        assert_eq!(shared(Limit::Time(Duration::from_secs(3600))).next_call(started), Some(0));
    }
}
