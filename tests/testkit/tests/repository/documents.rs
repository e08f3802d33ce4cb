//! Tests that the documents name existing files and tests, and that their lists are complete.

use balsa_testkit::repository::{self, Source};

/// Prefixes that identify a path in this repository.
const DIRECTORIES: &[&str] = &["crates/", "docs/", "proto/", "scripts/", "tests/", ".ci/"];
const ALERTS: &str = "deploy/monitoring/alerts.yaml";

#[test]
fn files_named_in_documents_exist() {
    let exists = |path: &str| repository::root().join(path).exists();
    for document in documents() {
        assert_eq!(missing(&document, &exists), Vec::<String>::new());
    }
}

/// A document names a test as `path::function`, with the path from the root directory.
#[test]
fn tests_named_in_documents_exist() {
    for document in documents() {
        let spans = between(&document.text, '`', '`').into_iter();
        let names = spans.filter_map(|span| span.split_once("::"));
        for (path, function) in names.filter(|(path, _)| path.ends_with(".rs")) {
            let exists = repository::read(path).text.contains(&format!("fn {function}("));
            assert!(exists, "{} names {path}::{function}, which does not exist", document.path);
        }
    }
}

/// An operator follows these links at night. `make docs` checks only the links between documents.
#[test]
fn alerts_errors_and_the_console_link_to_existing_sections() {
    let mut sources = repository::files(&["crates"], "rs");
    sources.retain(|source| source.path.contains("/src/"));
    sources.extend(repository::files(&["console/src/views"], "ts"));
    sources.extend(repository::files(&["console/src/views"], "tsx"));
    sources.push(repository::read(ALERTS));
    let pages = repository::files(&["docs"], "md");

    let mut checked = 0;
    for source in &sources {
        let words = source.text.split(|c: char| !c.is_alphanumeric() && !"-./#".contains(c));
        for (path, section) in words.filter_map(|word| word.split_once(".md#")) {
            // The console and the alerts name a page by different prefixes.
            let name = format!("/{}.md", path.rsplit("docs/").next().unwrap_or(path));
            let exists = pages
                .iter()
                .filter(|page| page.path.ends_with(&name))
                .flat_map(anchors)
                .any(|anchor| anchor == section.trim_end_matches('.'));
            assert!(exists, "{} links to {path}.md#{section}, which does not exist", source.path);
            checked += 1;
        }
    }
    assert!(checked > 30, "only {checked} links were found");
}

#[test]
fn the_troubleshooting_page_lists_every_alert() {
    let page = repository::read("docs/operations/troubleshooting.md");
    let alerts = repository::read(ALERTS).text;
    let names: Vec<_> =
        alerts.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(!names.is_empty(), "{ALERTS} has no alerts");
    for name in names {
        assert!(page.text.contains(&format!("`{name}`")), "{} lacks {name}", page.path);
    }
}

/// `tests/sim/tests/planted/lists.rs` checks that a test catches each bug in this table.
#[test]
fn every_planted_bug_is_listed_with_its_known_failure() {
    let table = repository::read("tests/known-failures.md");
    for (id, bugs) in repository::planted_bugs() {
        let row = table.text.lines().find(|line| line.starts_with(&format!("| {id} |")));
        let last_cell = format!("| `{}` |", bugs.join("`, `"));
        let is_listed = row.is_some_and(|row| row.ends_with(&last_cell));
        assert!(is_listed, "{} needs a row {id} that ends with {last_cell}", table.path);
    }
}

#[test]
fn every_file_of_the_core_is_mapped_to_the_paper() {
    let map = repository::read("docs/paper-to-code.md");
    for source in repository::files(&["crates/raft-core/src"], "rs") {
        let name = source.path.trim_start_matches("crates/raft-core/src/");
        let is_dir = name.ends_with("/mod.rs");
        assert!(
            is_dir || map.text.contains(&format!("`{name}`")),
            "{} has no row for `{name}`: say which section it implements",
            map.path
        );
    }
}

#[test]
fn a_missing_file_is_reported() {
    let exists = |path: &str| ["docs/a.md", "docs/adr", "docs/adr/b.md", "c.md"].contains(&path);
    let names = |path: &str, text: &str| {
        missing(&Source { path: path.to_owned(), text: text.to_owned() }, &exists)
    };
    let none: [&str; 0] = [];

    assert_eq!(names("c.md", "see `docs/a.md`, [a](docs/a.md#part), [web](https://x.y/z)"), none);
    assert_eq!(names("docs/a.md", "see [b](adr/b.md), [c](../c.md) and [below](#part)"), none);
    assert_eq!(names("c.md", "`docs/x.md`"), ["c.md names docs/x.md, which does not exist"]);
    assert_eq!(
        names("docs/a.md", "[b](b.md)"),
        ["docs/a.md names docs/b.md, which does not exist"]
    );
}

/// All documents, including those in the root directory.
fn documents() -> Vec<Source> {
    let mut documents = repository::files(&["docs", "crates"], "md");
    let in_tests = ["tests/README.md", "tests/compat/README.md", "tests/known-failures.md"];
    documents.extend(in_tests.map(repository::read));
    let in_root =
        ["README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "SECURITY.md", "CHANGELOG.md"];
    documents.extend(in_root.iter().map(|path| repository::read(path)));
    documents
}

/// Reports nonexistent paths that the document names in code spans or link targets.
fn missing(document: &Source, exists: &dyn Fn(&str) -> bool) -> Vec<String> {
    let directory = document.path.rsplit_once('/').map_or("", |(directory, _)| directory);
    let as_code = between(&document.text, '`', '`')
        .into_iter()
        .filter(|name| DIRECTORIES.iter().any(|directory| name.starts_with(directory)))
        // A name with one of these characters is a pattern, not a path.
        .filter(|name| !name.contains([' ', '*', '<', 'N']))
        .map(|name| name.split("::").next().unwrap_or(name).trim_end_matches('/').to_owned());
    let as_links = document
        .text
        .split("](")
        .skip(1)
        .filter_map(|rest| rest.split_once(')'))
        .map(|(target, _)| target.split('#').next().unwrap_or(target))
        .filter(|target| !target.is_empty() && !target.contains("://"))
        .map(|target| resolve(directory, target));
    as_code
        .chain(as_links)
        .filter(|path| !exists(path))
        .map(|path| format!("{} names {path}, which does not exist", document.path))
        .collect()
}

/// The anchors of a document's headings, as GitHub and mdBook derive them.
fn anchors(document: &Source) -> impl Iterator<Item = String> {
    document.text.lines().filter(|line| line.starts_with('#')).map(|heading| {
        let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        words.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
    })
}

/// The spans of each line between two delimiters.
fn between(text: &str, open: char, close: char) -> Vec<&str> {
    let mut found = Vec::new();
    for line in text.lines() {
        let mut rest = line;
        while let Some((_, after)) = rest.split_once(open) {
            let Some((span, after)) = after.split_once(close) else { break };
            found.push(span);
            rest = after;
        }
    }
    found
}

/// The target of a relative link, as a path from the root directory.
fn resolve(directory: &str, target: &str) -> String {
    let mut parts: Vec<&str> = directory.split('/').filter(|part| !part.is_empty()).collect();
    for part in target.split('/').filter(|part| !part.is_empty() && *part != ".") {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.join("/")
}
