//! A replicated key-value store on RocksDB, whose snapshots are checkpoints of hard links.
//!
//! ```console
//! $ alias store='cargo run -p balsa-raft --features rocksdb-example --example rocksdb_store --'
//! $ store a 127.0.0.1:7001 127.0.0.1:7101 &
//! $ store b 127.0.0.1:7002 127.0.0.1:7102 127.0.0.1:7101 &
//! $ printf 'put greeting 5\nhello' | nc -N 127.0.0.1 7001
//! $ printf 'get greeting\n' | nc -N 127.0.0.1 7002
//! ```
//!
//! A request is a line: `put KEY LENGTH` with that many bytes after it, `get KEY`, `delete KEY`,
//! `snapshot`, `compare`, or `wait` until the node is a voter. A response is the line `ok LENGTH` or
//! `error LENGTH`, with that many bytes after it.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use balsa_raft::{
    Batch, BoxError, Checkpointed, Damaged, FileStateMachine, ReplicatedNode, Row, SnapshotWriter,
};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{ColumnFamily, DB, ErrorKind, FlushOptions, IteratorMode, Options, WriteBatch};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

const USAGE: &str = "usage: rocksdb_store NAME CLIENT_ADDRESS PEER_ADDRESS [MEMBER_TO_JOIN]...";
const MAX_VALUE_BYTES: usize = 1 << 20;
const MAX_LINE_BYTES: u64 = 1024;

/// The column families of the clients' data, and of the library's rows.
const DATA: &str = "default";
const RAFT_ROWS: &str = "raft_rows";

type Node = ReplicatedNode<Checkpointed<Store>>;

struct Store {
    db: Arc<DB>,
}

#[derive(PartialEq, Serialize, Deserialize)]
enum Command {
    Put { key: String, value: Value },
    Delete { key: String },
}

impl Store {
    fn open(directory: &Path) -> Result<Store, BoxError> {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        // The Raft log takes the place of RocksDB's write-ahead log. After a crash, both column
        // families must therefore be at the same batch.
        options.set_atomic_flush(true);

        let db = DB::open_cf(&options, directory, [DATA, RAFT_ROWS]).map_err(classify)?;
        Ok(Store { db: Arc::new(db) })
    }

    fn family(&self, name: &str) -> &ColumnFamily {
        self.db.cf_handle(name).expect("`open` creates the column families")
    }
}

impl FileStateMachine for Store {
    type Command = Command;
    type Reply = ();

    fn rows(&self) -> Result<Vec<Row>, BoxError> {
        let mut rows = Vec::new();
        for row in self.db.iterator_cf(self.family(RAFT_ROWS), IteratorMode::Start) {
            let (key, value) = row.map_err(classify)?;
            rows.push((u64::from_be_bytes(key[..].try_into()?), value.into_vec()));
        }
        Ok(rows)
    }

    fn apply_batch(&mut self, batch: Batch<'_, Checkpointed<Self>>) -> Result<(), BoxError> {
        let mut writes = WriteBatch::default();
        let changes = batch.apply(|command| {
            match command {
                Command::Put { key, value } => writes.put(key, value.0),
                Command::Delete { key } => writes.delete(key),
            }
            Ok(())
        })?;
        for (key, value) in changes {
            match value {
                Some(value) => writes.put_cf(self.family(RAFT_ROWS), key.to_be_bytes(), value),
                None => writes.delete_cf(self.family(RAFT_ROWS), key.to_be_bytes()),
            }
        }
        self.db.write_without_wal(writes).map_err(classify)
    }

    /// RocksDB flushes its memtables, links its tables, and copies its manifest.
    fn checkpoint(&self, target: &Path) -> Result<(), BoxError> {
        Checkpoint::new(&*self.db)?.create_checkpoint(target).map_err(classify)
    }

    fn is_immutable(name: &str) -> bool {
        name.ends_with(".sst")
    }

    /// An iterator borrows its database, so it cannot be moved into the returned function. A thread
    /// holds it instead, from this batch on.
    fn prepare_digest(&self) -> Result<SnapshotWriter, BoxError> {
        let db = Arc::clone(&self.db);
        let (begun, has_begun) = sync_channel(1);
        let (sender, rows) = sync_channel(16);
        std::thread::Builder::new().spawn(move || {
            let mut iterator = db.iterator(IteratorMode::Start);
            let _ = begun.send(());
            // Sending fails if the comparison was given up.
            let _ = iterator.try_for_each(|row| sender.send(row));
        })?;
        has_begun.recv()?;

        Ok(Box::new(move |out| {
            for row in rows {
                let (key, value) = row.map_err(classify)?;
                for bytes in [key, value] {
                    out.write_all(&(bytes.len() as u64).to_le_bytes())?;
                    out.write_all(&bytes)?;
                }
            }
            Ok(())
        }))
    }

    fn flush(&mut self) -> Result<(), BoxError> {
        let families = [DATA, RAFT_ROWS].map(|name| self.family(name));
        self.db.flush_cfs_opt(&families, &FlushOptions::default()).map_err(classify)
    }

    fn frees_space(command: &Command) -> bool {
        matches!(command, Command::Delete { .. })
    }
}

/// Marks corruption as [`Damaged`], so that the node repairs itself instead of stopping.
fn classify(error: rocksdb::Error) -> BoxError {
    if error.kind() == ErrorKind::Corruption { Damaged(error.into()).into() } else { error.into() }
}

/// Bytes that serde handles in one piece. It would encode a `Vec<u8>` as a list of numbers, which
/// is many times slower.
#[derive(PartialEq)]
struct Value(Vec<u8>);

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_bytes(ValueVisitor)
    }
}

struct ValueVisitor;

impl de::Visitor<'_> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Value, E> {
        Ok(Value(bytes.to_vec()))
    }
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<(), BoxError> {
    let args: Vec<String> = std::env::args().collect();
    let [_, name, client_address, peer_address, join @ ..] = &args[..] else {
        return Err(USAGE.into());
    };

    let node: Node = ReplicatedNode::builder()
        .name(name)
        .data_dir(format!("{name}.rocksdb"))
        .address(peer_address)
        .join(join)
        .request_timeout(Duration::from_secs(60))
        .start_with(|directory| Checkpointed::open(directory, Store::open))
        .await?;

    let listener = TcpListener::bind(client_address).await?;
    loop {
        tokio::select! {
            accepted = listener.accept() => drop(tokio::spawn(serve(node.clone(), accepted?.0))),
            ended = node.wait() => return Ok(ended?),
        }
    }
}

/// Serves one client, until it disconnects or sends something that is not a request.
async fn serve(node: Node, client: TcpStream) -> Result<(), BoxError> {
    let mut client = BufReader::new(client);
    loop {
        let mut line = String::new();
        (&mut client).take(MAX_LINE_BYTES).read_line(&mut line).await?;
        if !line.ends_with('\n') {
            return Ok(());
        }

        let words: Vec<&str> = line.split_whitespace().collect();
        let mut value = Vec::new();
        if let ["put", _, length] = words[..] {
            let length = length.parse().ok().filter(|length| *length <= MAX_VALUE_BYTES);
            value.resize(length.ok_or("invalid length")?, 0);
            client.read_exact(&mut value).await?;
        }

        let (status, body) = match respond(&node, &words, Value(value)).await {
            Ok(body) => ("ok", body),
            Err(error) => ("error", error.to_string().into_bytes()),
        };
        client
            .write_all(&[format!("{status} {}\n", body.len()).as_bytes(), &body].concat())
            .await?;
    }
}

async fn respond(node: &Node, words: &[&str], value: Value) -> Result<Vec<u8>, BoxError> {
    match *words {
        ["get", key] => {
            return Ok(node.read(|store| store.db.get(key)).await??.ok_or("no such key")?);
        }
        ["put", key, _] => node.write(Command::Put { key: key.to_owned(), value }).await?,
        ["delete", key] => node.write(Command::Delete { key: key.to_owned() }).await?,
        ["snapshot"] => node.take_snapshot().await.map(drop)?,
        ["compare"] => node.compare_replicas().await.map(drop)?,
        ["wait"] => node.wait_until_voter().await?,
        _ => return Err("unknown request".into()),
    }
    Ok(Vec::new())
}
