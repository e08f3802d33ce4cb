//! A replicated SQLite database, which may be larger than memory. Start it like `job_queue`.
//!
//! A request is one SQL statement. `key KEY SQL` makes a write safe to repeat on any node.
//! Statements are replicated as text, so they must be deterministic: no `random()` or current time.
//!
//! With `--import FILE`, a new cluster begins with a copy of an existing database. The request
//! `backup` writes a file, with which `--restore FILE` begins a new cluster. Give either option to the
//! first node, and let the others join it. `compare` checks that all replicas are equal.

#[path = "../line_server.rs"]
mod line_server;

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use balsa_raft::{Batch, BoxError, ReplicatedNode, Row, SnapshotWriter, StateMachine};
use rusqlite::ErrorCode::{ConstraintViolation, TooBig, TypeMismatch, Unknown};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, MAIN_DB, OpenFlags};

const USAGE: &str = "usage: sqlite [--import DATABASE | --restore BACKUP] NAME CLIENT_ADDRESS \
    PEER_ADDRESS [MEMBER_TO_JOIN]...";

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
    /// Copies an existing database into the directory, unless that has one already.
    fn import(source: &Path, directory: &Path) -> Result<(), BoxError> {
        if directory.join("main.db").exists() {
            return Ok(());
        }

        // A crash must not leave half of a copy under the final name.
        let copy = directory.join("incoming.db");
        File::create(&copy)?;
        let source = Connection::open_with_flags(source, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
        source.backup(MAIN_DB, &copy, None::<fn(_)>)?;
        Ok(std::fs::rename(copy, directory.join("main.db"))?)
    }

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

    /// The files of equal databases differ, so this writes their contents.
    fn prepare_digest(&self) -> Result<Option<SnapshotWriter>, BoxError> {
        let reader = self.begin_read()?;
        Ok(Some(Box::new(move |out| {
            dump(&reader, "SELECT sql FROM sqlite_schema ORDER BY name", out)?;

            let mut tables = reader.prepare(
                "SELECT printf('SELECT * FROM \"%w\" NOT INDEXED', name) FROM sqlite_schema
                 WHERE type = 'table' AND name != 'raft_rows' ORDER BY name",
            )?;
            for select in tables.query_map([], |row| row.get::<_, String>(0))? {
                dump(&reader, &select?, out)?;
            }
            Ok(())
        })))
    }
}

/// Writes a query, and all values that it returns.
fn dump(reader: &Connection, select: &str, out: &mut dyn Write) -> Result<(), BoxError> {
    writeln!(out, "{select}")?;
    let mut statement = reader.prepare(select)?;
    let columns = statement.column_count();
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        for column in 0..columns {
            match row.get_ref(column)? {
                value @ (ValueRef::Text(bytes) | ValueRef::Blob(bytes)) => {
                    writeln!(out, "{} {}", value.data_type(), bytes.len())?;
                    out.write_all(bytes)?;
                }
                value => writeln!(out, "{value:?}")?,
            }
        }
    }
    Ok(())
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<(), BoxError> {
    let mut args: Vec<String> = std::env::args().collect();
    let import = take_option(&mut args, "--import");
    let restore = take_option(&mut args, "--restore");
    let [_, name, client_address, peer_address, join @ ..] = &args[..] else {
        return Err(USAGE.into());
    };

    let mut builder = ReplicatedNode::builder()
        .name(name)
        .data_dir(format!("{name}.sqlite"))
        .address(peer_address)
        .join(join)
        .request_timeout(Duration::from_secs(60));
    if let Some(backup) = restore {
        builder = builder.initial_members([(name, peer_address)]).restore_from(backup);
    }
    let open = move |directory: &Path| {
        if let Some(source) = import {
            Database::import(&source, directory)?;
        }
        Database::open(directory)
    };
    let node = builder.start_with(open).await?;

    let handle = node.clone();
    tokio::select! {
        failed = line_server::serve(client_address, move |line| respond(handle.clone(), line)) => failed,
        result = node.wait() => Ok(result?),
    }
}

/// Removes an option from the arguments, and returns its value.
fn take_option(args: &mut Vec<String>, name: &str) -> Option<PathBuf> {
    let at = args.windows(2).position(|pair| pair[0] == name)?;
    args.drain(at..=at + 1).next_back().map(PathBuf::from)
}

async fn respond(node: ReplicatedNode<Database>, line: String) -> Result<String, BoxError> {
    let keyed = line.strip_prefix("key ").and_then(|rest| rest.split_once(' '));
    let sql = keyed.map_or(line.clone(), |(_, sql)| sql.to_owned());
    let lower = sql.to_lowercase();
    let mut words = lower.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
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
        ("backup", _) => {
            let file = format!("{:x}.backup", node.id());
            node.backup_to_file(&file).await?;
            Ok(file)
        }
        ("compare", _) => Ok(format!("equal at index {}", node.compare_replicas().await?)),
        ("snapshot", _) => Ok(node.take_snapshot().await?.to_string()),
        _ => line_server::administer(&node, &line).await,
    }
}
