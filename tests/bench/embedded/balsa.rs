//! Embeds a node with the default settings, and times its client. `etcd.go` does the same with etcd.
//!
//! ```text
//! embedded-balsa DIRECTORY KEYS VALUE_BYTES
//! ```
//!
//! For each phase, it prints a line with the seconds, the CPU seconds of the process, and a name.

use std::time::{Duration, Instant};

use balsa_node::kv::{KeyRange, RangeRequest, Revision, WatchRequest};
use balsa_node::{Bytes, Client, Consistency, Node};
use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinSet;

type Outcome = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// The number of concurrent writers.
const WRITERS: usize = 64;
/// The number of puts that are sent one at a time, at most.
const LONE_PUTS: usize = 1000;
/// The number of lists of all keys.
const LISTS: usize = 5;

#[tokio::main]
async fn main() -> Outcome {
    let args: Vec<String> = std::env::args().collect();
    let [_, directory, keys, value_bytes] = args.as_slice() else {
        return Err("usage: embedded-balsa DIRECTORY KEYS VALUE_BYTES".into());
    };
    let keys: usize = keys.parse()?;
    let value_bytes: usize = value_bytes.parse()?;

    let node = Node::builder().data_dir(directory).start().await?;
    let client = node.client();
    client.wait_until_ready().await?;

    let lone_puts = LONE_PUTS.min(keys);
    time("puts, one at a time", put(&client, lone_puts, value_bytes, 1)).await?;
    time("puts, 64 at a time", put(&client, keys, value_bytes, WRITERS)).await?;
    time("gets, one at a time", get(&client, keys)).await?;
    time("5 lists", list(&client, keys)).await?;
    time("watch from the start", replay(&client, lone_puts + keys)).await?;
    Ok(node.stop().await?)
}

async fn time(name: &str, work: impl Future<Output = Outcome>) -> Outcome {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
    let start = Instant::now();
    let cpu_before = cpu_time()?;
    work.await?;
    let cpu = cpu_time()? - cpu_before;
    println!("{} {} {name}", start.elapsed().as_secs_f64(), cpu.as_secs_f64());
    Ok(())
}

async fn put(client: &Client, keys: usize, value_bytes: usize, writers: usize) -> Outcome {
    let mut tasks = JoinSet::<Outcome>::new();
    for writer in 0..writers {
        let client = client.clone();
        tasks.spawn(async move {
            for number in (writer..keys).step_by(writers) {
                client.put(key(number), value(number, value_bytes)).await?;
            }
            Ok(())
        });
    }
    tasks.join_all().await.into_iter().collect()
}

async fn get(client: &Client, keys: usize) -> Outcome {
    for number in 0..keys {
        client.get(key(number)).await?.ok_or("a key is missing")?;
    }
    Ok(())
}

async fn list(client: &Client, keys: usize) -> Outcome {
    for _ in 0..LISTS {
        let request = RangeRequest::new(KeyRange::prefix("key/"));
        if client.range(request, Consistency::Linearizable).await?.kvs.len() != keys {
            return Err("the list is incomplete".into());
        }
    }
    Ok(())
}

async fn replay(client: &Client, events: usize) -> Outcome {
    let request = WatchRequest::new(KeyRange::prefix("key/"));
    let mut watch = client.watch(WatchRequest { start_revision: Revision(1), ..request })?;
    for _ in 0..events {
        watch.next().await.ok_or("the watch has ended")??;
    }
    Ok(())
}

fn key(number: usize) -> String {
    format!("key/{number:08}")
}

/// A value whose first half is pseudorandom, so that it compresses as a pod does.
fn value(number: usize, bytes: usize) -> Bytes {
    let mut value = vec![0; bytes];
    let mut state = number as u64;
    for word in value[..bytes / 2].chunks_exact_mut(8) {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        word.copy_from_slice(&state.to_le_bytes());
    }
    value.into()
}
