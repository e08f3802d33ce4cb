//! `report`: writes one archive with what a bug report needs, from every member that responds.
//!
//! ```text
//!   the endpoints ─▶ collect ─▶ the other members that they list ─▶ collect ─▶ archive
//! ```
//!
//! All endpoints are asked at once, and each request has its own timeout, so a hung member costs
//! only its own files. Only a login with a password needs a quorum.
//!
//! Secrets stay out in three ways. [`collect`](mod@collect) asks only for things that contain no
//! values. A member redacts its own settings. And [`archive`] removes the credentials from every
//! URL.

mod archive;
mod collect;

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use futures_util::future::join_all;

use super::{bad_arguments, status};
use crate::args::{GlobalFlags, ReportArgs};
use crate::connection::{Servers, only_address};
use crate::failure::{ExitKind, Failure};
use crate::settings::Settings;
use crate::terminal;
use collect::{Findings, collect};

/// Writes the report.
///
/// # Errors
/// No endpoint responds, or the archive cannot be written.
pub(crate) async fn run(globals: &GlobalFlags, args: &ReportArgs) -> Result<(), Failure> {
    let now = SystemTime::now();
    let time = humantime::format_rfc3339_seconds(now.max(SystemTime::UNIX_EPOCH)).to_string();
    let name = format!("balsa-report-{}", time.replace(['-', ':'], ""));
    let path = args.file.clone().unwrap_or_else(|| PathBuf::from(format!("{name}.tar.gz")));
    let pipe = (path == Path::new("-")).then(|| terminal::take_stdout("a report")).transpose()?;
    let place = if pipe.is_some() { "standard output".into() } else { path.to_string_lossy() };
    if pipe.is_none() && path.exists() {
        return Err(bad_arguments(&format!("{place} already exists")).with_hint("name a new file"));
    }

    let mut settings = Settings::resolve(globals)?;
    // Rejects malformed endpoints.
    Servers::new(&settings, &settings.endpoints)?;
    settings.endpoints = settings.endpoints.iter().map(|url| only_address(url)).collect();

    let (members, overview) = tokio::join!(collect_all(&settings), status::describe(&settings));
    let overview = overview.map_err(|failure| failure.message().to_owned());
    let mut missing: Vec<String> = members.iter().flat_map(Findings::missing).collect();
    missing.extend(overview.as_ref().err().map(|why| format!("status.txt: {why}")));
    if members.iter().all(|member| member.members.is_empty()) {
        missing.push("the list of members: only the given endpoints were asked".to_owned());
    }
    for line in &missing {
        terminal::print_note(format_args!("missing: {}", archive::without_credentials(line)));
    }

    let responding = members.iter().filter(|member| member.has_responded()).count();
    if responding == 0 {
        return Err(Failure::new(ExitKind::Error, "no endpoint responds, so there is no report")
            .with_hint("attach the members' logs to the bug report instead"));
    }

    let mut files = vec![("README.txt".to_owned(), summary(&time, &members, &missing))];
    files.extend(overview.map(|text| ("status.txt".to_owned(), text)));
    files.extend(member_files(members));

    let written = archive::pack(&name, now, &files).and_then(|bytes| match pipe {
        Some(mut pipe) => pipe.write_all(&bytes),
        None => save(&path, &bytes),
    });
    written
        .map_err(|error| Failure::new(ExitKind::Error, format!("cannot write {place}: {error}")))?;

    let plural = if responding == 1 { "" } else { "s" };
    terminal::print(format!("Report on {responding} member{plural} saved at {place}\n").as_bytes())
}

/// Asks the endpoints, and then the members that they list. Returns one item for each member, and
/// one for each endpoint whose member is unknown.
async fn collect_all(settings: &Settings) -> Vec<Findings> {
    let mut endpoints = settings.endpoints.clone();
    endpoints.sort();
    endpoints.dedup();
    let mut found = join_all(endpoints.iter().map(|endpoint| collect(settings, endpoint))).await;

    // A member that is cut off from the others may have an outdated list, so use all lists.
    let mut listed: Vec<_> = found.iter().flat_map(|one| one.members.iter().cloned()).collect();
    listed.sort_by_key(|member| (member.id, member.client_ur_ls.is_empty()));
    listed.dedup_by_key(|member| member.id);

    let mut remaining = Vec::new();
    for member in &listed {
        if found.iter().any(|one| one.id == Some(member.id)) {
            continue;
        }

        // An endpoint that has not responded is recognized by its address, and not asked again.
        let urls: Vec<String> = member.client_ur_ls.iter().map(|url| only_address(url)).collect();
        let is_its = |one: &&mut Findings| {
            one.id.is_none() && urls.iter().any(|url| is_same_address(url, &one.endpoint))
        };
        match found.iter_mut().find(is_its) {
            Some(silent) => silent.id = Some(member.id),
            None if urls.is_empty() => {
                found.push(Findings::failed(member.id, "", "it has no client URL"));
            }
            None => remaining.extend(urls.into_iter().map(|url| (member.id, url))),
        }
    }

    let ask = async |(id, url): &(u64, String)| match collect(settings, url).await {
        findings if findings.id.is_none_or(|other| other == *id) => {
            Findings { id: Some(*id), ..findings }
        }
        _ => Findings::failed(*id, url, &format!("{url} leads to another member")),
    };
    found.extend(join_all(remaining.iter().map(ask)).await);

    let mut members: Vec<Findings> = Vec::new();
    for mut one in found {
        let entry = listed.iter().find(|member| Some(member.id) == one.id);
        one.name = entry.map(|member| member.name.clone()).unwrap_or_default();
        match members.iter_mut().find(|known| known.id.is_some() && known.id == one.id) {
            Some(known) => known.merge(one),
            None => members.push(one),
        }
    }
    members.sort_by_key(Findings::label);
    members
}

/// Whether a member's URL is this endpoint, which may lack the scheme.
fn is_same_address(url: &str, endpoint: &str) -> bool {
    url == endpoint || url.split_once("://").is_some_and(|(_, address)| address == endpoint)
}

/// The archive's first file, which says what the report covers and what it lacks.
fn summary(time: &str, members: &[Findings], missing: &[String]) -> String {
    let mut text = format!("Written at {time} by kvctl {}\n\n", env!("CARGO_PKG_VERSION"));
    text += "Members:\n";
    for member in members.iter().filter(|member| member.has_responded()) {
        let id = member.id.map_or_else(|| "unknown".to_owned(), |id| format!("{id:x}"));
        text += &format!("- {}: id {id}, at {}\n", member.label(), member.endpoint);
    }

    text += if missing.is_empty() { "\nNothing is missing.\n" } else { "\nMissing:\n" };
    text.extend(missing.iter().map(|line| format!("- {line}\n")));
    text
}

/// The path and the text of each file of each member.
fn member_files(members: Vec<Findings>) -> Vec<(String, String)> {
    let mut directories = Vec::new();
    let mut files = Vec::new();
    for member in members {
        let mut directory = archive::file_name(&member.label());
        while directories.contains(&directory) {
            directory.push('_');
        }

        for (name, text) in member.files {
            files.extend(text.map(|text| (format!("members/{directory}/{name}"), text)));
        }
        directories.push(directory);
    }
    files
}

/// Writes a new file that only its owner can read. A failure leaves no partial file.
fn save(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(bytes).inspect_err(|_| drop(fs::remove_file(path)))
}
