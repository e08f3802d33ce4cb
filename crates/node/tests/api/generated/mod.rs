//! Sends generated requests to every method, and bounds what they cost the threads that serve
//! connections (docs/testing.md, "Generated requests").
//!
//! ```text
//!   descriptors ─▶ schema ─▶ messages ─▶ case ─▶ client ══ socket ══▶ server
//!                                         ▲         └─── take turns ───┘
//!                                        seed
//! ```
//!
//! The client and the server's tasks take turns on the test's thread, so the allocations of each
//! poll can be counted. What the server moves to other threads is not counted, and no time is.

mod case;
mod client;
mod messages;
mod schema;
mod server;

use std::collections::BTreeSet;
use std::ops::Range;
use std::task::Poll;
use std::time::{Duration, Instant};
use std::{env, thread};

use balsa_testkit::wait::STEP_TIMEOUT;
use futures_util::FutureExt as _;
use tokio::runtime::{Builder, Runtime};

use case::{Case, FIRST_LARGE_SEED, Transport};
use client::Traffic;
use schema::Schema;
use server::MeasuredServer;

/// The name, the password and the role of the restricted user.
const USER: &str = "ann";
/// That user may read and write the keys with this prefix.
const PERMITTED_PREFIX: &str = "a";

/// What the server may allocate for a case: the sum of these. A call, message, value or frame takes at
/// least a byte to send, so this is linear in the bytes received and the results returned.
const PER_CONNECTION: Cost = Cost { allocations: 500, bytes: 128 << 10 };
const PER_CALL: Cost = Cost { allocations: 200, bytes: 64 << 10 };
const PER_MESSAGE: Cost = Cost { allocations: 60, bytes: 8 << 10 };
const PER_DECOMPRESSION: Cost = Cost { allocations: 20, bytes: 128 << 10 };
const PER_VALUE: Cost = Cost { allocations: 2, bytes: 512 };
const PER_JSON_VALUE: Cost = Cost { allocations: 8, bytes: 1 << 10 };
const PER_FRAME: Cost = Cost { allocations: 1, bytes: 2 << 10 };
const PER_KIB_RECEIVED: Cost = Cost { allocations: 16, bytes: 16 << 10 };
/// In addition. For a mistyped string, the parser builds an error with all of it, escaped to up to
/// six times its length, before the gateway can shorten that.
const PER_KIB_OF_JSON: Cost = Cost { allocations: 0, bytes: 64 << 10 };
const PER_KIB_OF_RESULTS: Cost = Cost { allocations: 16, bytes: 16 << 10 };

/// What one poll of a task may allocate, whatever the request.
const PER_TURN: Cost = Cost { allocations: 16_000, bytes: 24 << 20 };

/// An error may quote two values with 100 bytes each, and escaping turns a byte into up to nine.
const MAX_ERROR_BYTES: u64 = 2000;
/// A field of a log line quotes one value, and a byte takes up to five.
const MAX_LOGGED_BYTES: u64 = 600;

/// The pause after a round in which nothing has happened. It grows during a long wait.
const POLL_INTERVAL: Duration = Duration::from_micros(100);
/// After this many such rounds in a row, the client abandons calls that may stay open. If that is
/// too early, the case checks less, but does not fail.
const QUIET_ROUNDS: u32 = 50;

/// A server is replaced after this many cases.
const CASES_PER_SERVER: u64 = 2000;

#[test]
fn requests_cost_little_per_byte() {
    let succeeded = check_seeds(0..400, Duration::MAX);
    assert_eq!(succeeded.len(), 4, "some request must succeed on each transport: {succeeded:?}");
}

#[test]
#[ignore = "takes 2 minutes; run by `make test-long`"]
fn many_large_requests_cost_little_per_byte() {
    let setting = |name, default| match env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name} must be a number")),
        Err(_) => default,
    };
    let first = setting("GENERATED_FIRST_SEED", FIRST_LARGE_SEED);
    let seeds = first..first.saturating_add(setting("GENERATED_SEEDS", u64::MAX));
    check_seeds(seeds, Duration::from_secs(setting("GENERATED_SECONDS", 120)));
}

/// Checks seeds until they or the time run out. Returns the transports that carried results.
fn check_seeds(seeds: Range<u64>, duration: Duration) -> BTreeSet<Transport> {
    let start = Instant::now();
    let schema = Schema::load();
    let runtime = Builder::new_current_thread().enable_all().build().expect("build the runtime");
    let mut server = MeasuredServer::start(&runtime);

    let mut succeeded = BTreeSet::new();
    let mut closest = (0, String::new());
    let mut end = seeds.start;
    for seed in seeds.clone().take_while(|_| start.elapsed() < duration) {
        if seed > seeds.start && seed.is_multiple_of(CASES_PER_SERVER) {
            drop(server);
            server = MeasuredServer::start(&runtime);
        }

        let case = Case::generate(&schema, seed);
        let fail = |problem: &str| -> ! {
            panic!(
                "seed {seed}: {problem}\n{case}\nTo repeat: GENERATED_FIRST_SEED={seed} \
                 GENERATED_SEEDS=1 cargo test --test api generated:: -- --ignored"
            )
        };
        let run = Run::execute(&case, &server, &runtime).unwrap_or_else(|problem| fail(problem));
        for (what, found, bound) in run.measures(&case) {
            let description = format!("{what}: {found}, of at most {bound}");
            if found > bound {
                fail(&description);
            }
            closest = closest.max((100 * found / bound, format!("seed {seed}, {description}")));
        }

        if run.traffic.result_bytes.get() > 0 {
            succeeded.insert(case.transport);
        }
        runtime.block_on(server.clear()).expect("clear the store");
        end = seed + 1;
    }

    println!("seeds {}..{end} pass; closest to a bound: {}", seeds.start, closest.1);
    succeeded
}

/// Allocations, and their total size. Freeing memory does not lower either.
#[derive(Clone, Copy, Debug, Default)]
struct Cost {
    allocations: u64,
    bytes: u64,
}

impl Cost {
    fn add(&mut self, count: u64, each: Cost) {
        self.allocations += count * each.allocations;
        self.bytes += count * each.bytes;
    }
}

/// What a case has cost.
#[derive(Default)]
struct Run {
    traffic: Traffic,
    total: Cost,
    largest_turn: Cost,
    longest_logged_bytes: u64,
}

impl Run {
    /// Runs a case, until the server has ended all that the client has begun.
    fn execute(
        case: &Case,
        server: &MeasuredServer,
        client_runtime: &Runtime,
    ) -> Result<Run, &'static str> {
        let Run { traffic, mut total, mut largest_turn, .. } = Run::default();
        let mut client =
            Some(client::send(case, server.address, &server.token, &traffic).boxed_local());
        let deadline = Instant::now() + STEP_TIMEOUT;

        let mut quiet_rounds = 0;
        while client.is_some() || !server.is_idle() {
            let bytes_before = traffic.sent_bytes.get() + traffic.result_bytes.get();
            if let Some(sending) = &mut client {
                let is_done = client_runtime.block_on(poll_once(sending)).is_ready();
                if is_done || (case.may_stay_open && quiet_rounds >= QUIET_ROUNDS) {
                    client = None;
                }
            }

            let turn = server.turn();
            total.add(1, turn);
            largest_turn.allocations = largest_turn.allocations.max(turn.allocations);
            largest_turn.bytes = largest_turn.bytes.max(turn.bytes);

            let bytes = traffic.sent_bytes.get() + traffic.result_bytes.get();
            if turn.allocations > 0 || bytes > bytes_before {
                quiet_rounds = 0;
            } else {
                quiet_rounds += 1;
                thread::sleep(POLL_INTERVAL * quiet_rounds.div_ceil(QUIET_ROUNDS));
            }

            if Instant::now() > deadline {
                return Err(if client.is_some() {
                    "no response"
                } else {
                    "a task outlives its client"
                });
            }
        }

        drop(client);
        let longest_logged_bytes = server.take_longest_logged_bytes();
        Ok(Run { traffic, total, largest_turn, longest_logged_bytes })
    }

    /// What was counted, with its value and its bound.
    fn measures(&self, case: &Case) -> [(&'static str, u64, u64); 6] {
        let Run { traffic, total, largest_turn, longest_logged_bytes } = self;
        let messages = case.calls * case.messages.len() as u64;
        let received_bytes = traffic.sent_bytes.get() + case.calls * case.implied_bytes;

        let per_value = if case.transport == Transport::Grpc { PER_VALUE } else { PER_JSON_VALUE };

        let mut bound = PER_CONNECTION;
        bound.add(case.calls, PER_CALL);
        bound.add(messages, PER_MESSAGE);
        bound.add(if case.is_gzip { messages } else { 0 }, PER_DECOMPRESSION);
        bound.add(case.calls * case.values, per_value);
        bound.add(case.calls * (case.body_bytes() / case.frame_bytes) as u64, PER_FRAME);
        bound.add(received_bytes >> 10, PER_KIB_RECEIVED);
        bound.add(traffic.result_bytes.get() >> 10, PER_KIB_OF_RESULTS);
        if case.transport != Transport::Grpc {
            bound.add((case.calls * case.body_bytes() as u64) >> 10, PER_KIB_OF_JSON);
        }

        [
            ("allocated bytes", total.bytes, bound.bytes),
            ("allocations", total.allocations, bound.allocations),
            ("allocated bytes in one turn", largest_turn.bytes, PER_TURN.bytes),
            ("allocations in one turn", largest_turn.allocations, PER_TURN.allocations),
            ("bytes of an error", traffic.longest_error_bytes.get(), MAX_ERROR_BYTES),
            ("bytes of a field in the log", *longest_logged_bytes, MAX_LOGGED_BYTES),
        ]
    }
}

/// Polls a future, and then lets the runtime look for I/O events.
async fn poll_once(future: impl Future<Output = ()> + Unpin) -> Poll<()> {
    let mut future = future;
    let poll = std::future::poll_fn(|context| Poll::Ready(future.poll_unpin(context))).await;
    tokio::task::yield_now().await;
    poll
}
