//! A replicated SQLite database, which may be larger than memory. Start it like `job_queue`.
//!
//! A request is one SQL statement. `key KEY SQL` makes a write safe to repeat on any node.
//! Statements are replicated as text, so they must be deterministic: no `random()` or current time.

#[path = "../line_server.rs"]
mod line_server;

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use balsa_raft_replica::{Batch, BoxError, ReplicatedNode, Row, SnapshotWriter, StateMachine};
use rusqlite::ErrorCode::{ConstraintViolation, TooBig, TypeMismatch, Unknown};
use rusqlite::{Connection, MAIN_DB, OpenFlags};

/// Words with which a write could differ between nodes, stop them, end the batch's transaction or
/// change the library's rows. This catches accidents; it does not make untrusted SQL safe.
const BANNED: &str = "random randomblob date time datetime julianday unixepoch strftime timediff
    current_date current_time current_timestamp changes total_changes last_insert_rowid temp
    temporary autoincrement returning rollback raft_rows";

struct Database {
    directory: PathBuf,
    connection: Mutex<Connection>,
}

impl Database {
    fn open(directory: &Path) -> Result<Database, BoxError> {
        let connection = Connection::open(directory.join("main.db"))?;
        connection.execute_batch(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA foreign_keys = OFF;
             CREATE TABLE IF NOT EXISTS raft_rows (key INTEGER PRIMARY KEY, value BLOB)",
        )?;
        Ok(Database { directory: directory.to_owned(), connection: Mutex::new(connection) })
    }

    /// A connection that sees the current state for as long as it is open.
    fn begin_read(&self) -> rusqlite::Result<Connection> {
        let reader = Connection::open_with_flags(
            self.directory.join("main.db"),
            OpenFlags::SQLITE_OPEN_READ_ONLY,
        )?;
        reader.execute_batch("BEGIN")?;
        reader.query_row("SELECT max(key) FROM raft_rows", [], |_| Ok(()))?;
        Ok(reader)
    }
}

impl StateMachine for Database {
    type Command = String;
    /// The number of changed rows, or what is wrong with the statement.
    type Reply = Result<usize, String>;

    fn rows(&self) -> Result<Vec<Row>, BoxError> {
        let reader = self.begin_read()?;
        let mut select = reader.prepare("SELECT key, value FROM raft_rows")?;
        let rows = select.query_map([], |row| Ok((row.get::<_, i64>(0)? as u64, row.get(1)?)))?;
        Ok(rows.collect::<Result<_, _>>()?)
    }

    fn apply_batch(&mut self, batch: Batch<'_, Self>) -> Result<(), BoxError> {
        let transaction = self.connection.get_mut().expect("unpoisoned mutex").transaction()?;
        let changes = batch.apply(|sql| match transaction.execute(&sql, []) {
            Ok(changed) => Ok(Ok(changed)),
            // Every node rejects an invalid statement alike. A local failure stops this node.
            Err(error) => match error.sqlite_error_code() {
                None | Some(Unknown | ConstraintViolation | TypeMismatch | TooBig) => {
                    Ok(Err(error.to_string()))
                }
                Some(_) => Err(error.into()),
            },
        })?;
        for (key, value) in changes {
            let run = |sql| transaction.prepare_cached(sql);
            match value {
                Some(value) => {
                    run("REPLACE INTO raft_rows VALUES (?, ?)")?.execute((key as i64, value))?
                }
                None => run("DELETE FROM raft_rows WHERE key = ?")?.execute([key as i64])?,
            };
        }
        Ok(transaction.commit()?)
    }

    fn prepare_snapshot(&self) -> Result<SnapshotWriter, BoxError> {
        let reader = self.begin_read()?;
        let copy = self.directory.join("outgoing.db");
        Ok(Box::new(move |out| {
            File::create(&copy)?;
            reader.backup(MAIN_DB, &copy, None::<fn(_)>)?;
            io::copy(&mut File::open(&copy)?, out)?;
            Ok(std::fs::remove_file(copy)?)
        }))
    }

    fn restore_snapshot(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        let copy = self.directory.join("incoming.db");
        io::copy(snapshot, &mut File::create(&copy)?)?;
        // SQLite restores a backup in one transaction.
        self.connection.get_mut().expect("unpoisoned mutex").restore(
            MAIN_DB,
            &copy,
            Some(|_| ()),
        )?;
        Ok(std::fs::remove_file(copy)?)
    }
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<(), BoxError> {
    let args: Vec<String> = std::env::args().collect();
    let [_, name, client_address, peer_address, join @ ..] = &args[..] else {
        return Err("usage: sqlite NAME CLIENT_ADDRESS PEER_ADDRESS [MEMBER_TO_JOIN]...".into());
    };
    let node = ReplicatedNode::builder().name(name).data_dir(format!("{name}.sqlite"));
    let node = node.address(peer_address).join(join).request_timeout(Duration::from_secs(60));
    let node = node.start_with(Database::open).await?;
    let handle = node.clone();
    tokio::select! {
        failed = line_server::serve(client_address, move |line| respond(handle.clone(), line)) => failed,
        result = node.wait() => Ok(result?),
    }
}

async fn respond(node: ReplicatedNode<Database>, line: String) -> Result<String, BoxError> {
    let keyed = line.strip_prefix("key ").and_then(|rest| rest.split_once(' '));
    let sql = keyed.map_or(line.clone(), |(_, sql)| sql.to_owned());
    let lower = sql.to_lowercase();
    let mut words = lower.split(|it: char| !it.is_alphanumeric() && it != '_');
    let first = words.next().unwrap_or_default();
    match (first, words.find(|word| BANNED.split_whitespace().any(|banned| banned == *word))) {
        ("select", _) => {
            let reader = node.read(Database::begin_read).await??;
            let first_value = move || reader.query_row(&sql, [], |row| row.get(0));
            let value: rusqlite::types::Value = tokio::task::spawn_blocking(first_value).await??;
            Ok(format!("{value:?}"))
        }
        ("create" | "drop" | "insert" | "update" | "delete", None) => Ok(match keyed {
            Some((key, _)) => node.write_with_key(key, sql).await??.to_string(),
            None => node.write(sql).await??.to_string(),
        }),
        (_, Some(word)) => Err(format!("a write must not contain {word}").into()),
        ("snapshot", _) => Ok(node.take_snapshot().await?.to_string()),
        _ => line_server::administer(&node, &line).await,
    }
}
