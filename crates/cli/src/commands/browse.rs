//! `ls`, `find` and `history`: browse the keys, with the same calls as the web console.
//!
//! Each page is a separate request with its own timeout, and is printed when it arrives. With `-w
//! json`, each result is an object on its own line, with keys and values in base64.

use std::cell::Cell;
use std::ffi::OsString;

use balsa_backup::ProgressBar;
use balsa_proto::balsa::monitor::v1::{HistoryRequest, ListRequest, SearchRequest, Version};
use balsa_proto::etcdserverpb::RangeRequest;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tonic::{Response, Status};

use super::{bytes, is_serializable, monitor_failure};
use crate::args::{FindArgs, GlobalFlags, HistoryArgs, LsArgs, ReadArgs};
use crate::connection::{Connection, RequestKind, Servers};
use crate::failure::{Failure, RetryPolicy};
use crate::print::{Format, Output, format_size};
use crate::settings::Settings;
use crate::terminal;

/// The number of results that one request asks for.
const PAGE_SIZE: usize = 1000;
/// How many values `history --values` requests at once. Concurrent reads share a round of heartbeats.
const CONCURRENT_GETS: usize = 16;

/// Prints one level of the key tree.
pub(crate) async fn run_ls(globals: &GlobalFlags, args: &LsArgs) -> Result<(), Failure> {
    let mut pages = Paginator::new(globals, &args.read)?;
    let mut request = ListRequest {
        prefix: optional(&args.prefix),
        revision: args.read.rev,
        serializable: pages.is_serializable,
        ..ListRequest::default()
    };

    loop {
        request.limit = pages.size();
        let page = pages.fetch(async |server| server.monitor().list(request.clone()).await).await?;
        // `ls app` lists `app/`, unless other names begin with `app` too.
        if let [only] = &page.children[..]
            && request.start.is_empty()
            && only.keys == page.keys
            && only.key.strip_suffix(b"/") == Some(&request.prefix)
            && request.prefix.last().is_some_and(|last| *last != b'/')
        {
            request.prefix = only.key.clone();
            continue;
        }

        pages.print(&page.children, |child| {
            if pages.is_json {
                let mut fields =
                    child.version.map_or_else(|| json!({ "keys": child.keys }), version_fields);
                fields["key"] = base64(&child.key);
                return fields.to_string();
            }

            let key = pages.output.display(&child.key);
            if !args.long {
                return key;
            }
            let size = match child.version {
                Some(version) => format_size(version.value_bytes),
                None if child.keys == 1 => "1 key".to_owned(),
                None => format!("{} keys", child.keys),
            };
            format!("{size:>13}  {key}")
        })?;

        if pages.is_done(!page.next.is_empty()) {
            return Ok(());
        }

        request.start = page.next;
    }
}

/// Prints the keys that match.
pub(crate) async fn run_find(globals: &GlobalFlags, args: &FindArgs) -> Result<(), Failure> {
    let mut pages = Paginator::new(globals, &args.read)?;
    let mut request = SearchRequest {
        prefix: optional(&args.prefix),
        text: bytes(&args.text),
        in_values: args.values,
        ignore_case: args.ignore_case,
        revision: args.read.rev,
        serializable: pages.is_serializable,
        ..SearchRequest::default()
    };

    let mut progress = ProgressBar::new();
    let mut examined = 0;
    loop {
        request.limit = pages.size();
        let step = pages.fetch(async |server| server.monitor().search(request.clone()).await);
        let step = step.await?;

        if !step.matches.is_empty() {
            // Dropping the old bar erases it before the matches are printed.
            progress = ProgressBar::new();
        }
        pages.print(&step.matches, |found| {
            let excerpt = Some(&found.excerpt).filter(|excerpt| !excerpt.is_empty());
            if pages.is_json {
                let mut fields = version_fields(found.version.unwrap_or_default());
                fields["key"] = base64(&found.key);
                if let Some(excerpt) = excerpt {
                    fields["excerpt"] = base64(excerpt);
                }
                return fields.to_string();
            }
            pages.with_column(pages.output.display(&found.key), excerpt)
        })?;

        if pages.is_done(!step.next.is_empty()) {
            return Ok(());
        }

        examined += step.examined;
        progress.show(examined as f64 / (examined + step.remaining).max(1) as f64);
        request.start = step.next;
    }
}

/// Prints the versions of a key, newest first.
pub(crate) async fn run_history(globals: &GlobalFlags, args: &HistoryArgs) -> Result<(), Failure> {
    let mut pages = Paginator::new(globals, &args.read)?;
    let key = bytes(&args.key);
    let serializable = pages.is_serializable;
    let mut request = HistoryRequest { key, limit: 0, revision: args.read.rev, serializable };

    loop {
        request.limit = pages.size();
        let page = pages.fetch(async |server| server.monitor().history(request.clone()).await);
        let page = page.await?;
        for versions in page.versions.chunks(if args.values { CONCURRENT_GETS } else { PAGE_SIZE })
        {
            let read_value = async |server: &Connection, version: &Version| {
                if !args.values || version.version == 0 {
                    return Ok((*version, None));
                }
                let key = request.key.clone();
                let revision = version.mod_revision.max(page.oldest_revision);
                let get = RangeRequest { key, revision, serializable, ..RangeRequest::default() };
                let mut found = server.kv().range(get).await?.into_inner();
                Ok::<_, Status>((*version, Some(found.kvs.pop().unwrap_or_default().value)))
            };
            let versions = pages.fetch(async |server| {
                let reads = versions.iter().map(|version| read_value(&server, version));
                try_join_all(reads).await.map(Response::new)
            });
            let versions = versions.await?;
            pages.print(&versions, |(version, value)| pages.version(*version, value.as_ref()))?;
        }

        match page.versions.last() {
            None if page.oldest_revision <= 1 => terminal::print_note("the key has never existed"),
            None => terminal::print_note(format_args!(
                "the key has not existed since revision {}; older history has been compacted",
                page.oldest_revision
            )),
            Some(oldest) if page.next == 0 && oldest.version != 1 => {
                terminal::print_note("older versions have been compacted");
            }
            Some(_) => {}
        }

        if pages.is_done(page.next != 0) {
            return Ok(());
        }

        request.revision = page.next;
    }
}

/// Fetches and prints pages of results, up to `--limit`.
struct Paginator {
    servers: Servers,
    is_serializable: bool,
    is_json: bool,
    output: Output,
    /// How many more results may be printed.
    left: Cell<usize>,
}

impl Paginator {
    fn new(globals: &GlobalFlags, args: &ReadArgs) -> Result<Paginator, Failure> {
        let is_serializable = is_serializable(&args.consistency)?;
        let settings = Settings::resolve(globals)?;
        let output = settings.output;
        output.require_simple_or_json()?;
        let is_json = output.format == Format::Json;

        let servers = Servers::new(&settings, &settings.endpoints)?;
        let left = Cell::new(if args.limit == 0 { usize::MAX } else { args.limit });
        Ok(Paginator { servers, is_serializable, is_json, output, left })
    }

    fn is_done(&self, has_next_page: bool) -> bool {
        if has_next_page && self.left.get() == 0 {
            terminal::print_note("stopped at --limit; there may be more");
        }
        !has_next_page || self.left.get() == 0
    }

    fn size(&self) -> u32 {
        self.left.get().min(PAGE_SIZE) as u32
    }

    async fn fetch<T>(
        &mut self,
        call: impl AsyncFn(Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        let send = async |server| call(server).await.map_err(monitor_failure);
        match self.servers.request(RequestKind::Read, send).await {
            Ok(response) => Ok(response.into_inner()),
            Err(failure) if failure.retry != RetryPolicy::Never && !self.is_serializable => {
                let hint = failure.hint.iter().map(|hint| format!("{hint}. ")).collect::<String>();
                Err(failure.with_hint(hint + "Without a quorum, --consistency s still works"))
            }
            Err(failure) => Err(failure),
        }
    }

    /// Appends a tab and `column` to a line, if there is such a column.
    fn with_column(&self, line: String, column: Option<&Bytes>) -> String {
        match column {
            Some(column) => format!("{line}\t{}", self.output.display(column)),
            None => line,
        }
    }

    /// Formats a line of `history`.
    fn version(&self, version: Version, value: Option<&Bytes>) -> String {
        if self.is_json {
            let mut fields = version_fields(version);
            if let Some(value) = value {
                fields["value"] = base64(value);
            }
            return fields.to_string();
        }

        let Version { mod_revision, version: number, value_bytes, .. } = version;
        let line = match number {
            0 => format!("revision {mod_revision}\tdeleted"),
            _ => format!("revision {mod_revision}\tversion {number}\t{}", format_size(value_bytes)),
        };
        self.with_column(line, value)
    }

    /// Prints a line for each result, with one write.
    fn print<T>(&self, results: &[T], line: impl Fn(&T) -> String) -> Result<(), Failure> {
        self.left.set(self.left.get().saturating_sub(results.len()));
        let mut text = String::new();
        for result in results {
            text += &line(result);
            text.push('\n');
        }
        terminal::print(text.as_bytes())
    }
}

fn version_fields(version: Version) -> Value {
    let Version { mod_revision, version, lease, value_bytes } = version;
    json!({ "mod_revision": mod_revision, "version": version, "lease": lease, "value_bytes": value_bytes })
}

fn base64(bytes: &[u8]) -> Value {
    BASE64_STANDARD.encode(bytes).into()
}

fn optional(word: &Option<OsString>) -> Bytes {
    word.as_deref().map(bytes).unwrap_or_default()
}
