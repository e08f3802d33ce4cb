//! Tests what users get outside this repository: in a program that depends on a library, or from
//! `cargo install`.

use std::fs;
use std::path::Path;
use std::process::Command;

use balsa_testkit::repository::{self, Source};

/// A lock file holds only one version of an allocator. It also lists weak dependencies, which
/// `cargo tree` does not show.
#[test]
fn the_libraries_put_no_allocator_into_a_lock_file() {
    let allocators = |dependency| {
        let lock = lock_file(dependency);
        ["jemalloc", "mimalloc"].map(|name| lock.contains(name))
    };

    assert_eq!(allocators(("node", r#""rocksdb", "s3", "server", "tls-aws-lc""#)), [false; 2]);
    assert_eq!(allocators(("raft", r#""default", "tls-aws-lc""#)), [false; 2]);
    assert_eq!(allocators(("node", r#""production""#)), [true; 2]);
}

#[test]
fn messages_assume_no_checkout() {
    for source in shipped_code() {
        for line in source.text.lines().filter(|line| !line.contains("#[ignore")) {
            for words in ["`make ", "(docs/", "see docs/"] {
                let is_exempt = line.contains("in Balsa's documentation");
                assert!(is_exempt || !line.contains(words), "{}: {line}", source.path);
            }
        }
    }
}

/// A report of the whole chain would print such a cause twice.
#[test]
fn no_error_prints_the_cause_that_it_returns_as_its_source() {
    let mut checked = 0;
    let mut found = Vec::new();
    for source in shipped_code().iter().filter(|source| !source.path.contains("/bin/")) {
        for variant in source.text.split("#[error(").skip(1) {
            let (message, rest) = variant.split_once(")]").expect("the attribute ends");
            let fields = rest.split("\n}").next().unwrap_or(rest);
            let has_source =
                ["#[source]", "#[from]", " source: "].iter().any(|mark| fields.contains(mark));
            let prints_cause =
                ["{0}", ".0", "{error}", "source"].iter().any(|name| message.contains(name));
            if has_source && prints_cause {
                found.push(format!("{}: {message}", source.path));
            }
            checked += 1;
        }
    }
    assert_eq!(found, Vec::<String>::new());
    assert!(checked > 100, "only {checked} errors were found");
}

/// The lock file of a program that depends on this crate, with only these features.
fn lock_file((directory, features): (&str, &str)) -> String {
    let root = repository::root();
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join(std::process::id().to_string());
    let path = root.join("crates").join(directory);
    let manifest = format!(
        "[package]\nname = \"program\"\nedition = \"2024\"\n[workspace]\n\
         [dependencies.balsa-{directory}]\n\
         path = {path:?}\ndefault-features = false\nfeatures = [{features}]\n"
    );
    fs::create_dir_all(program.join("src")).unwrap();
    fs::write(program.join("src/lib.rs"), "").unwrap();
    fs::write(program.join("Cargo.toml"), manifest).unwrap();
    // Cargo removes the packages that the program does not need.
    fs::copy(root.join("Cargo.lock"), program.join("Cargo.lock")).unwrap();

    let mut cargo = Command::new(env!("CARGO"));
    let output = cargo.args(["update", "--workspace", "--offline"]).current_dir(&program).output();
    let output = output.expect("start cargo");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let lock = fs::read_to_string(program.join("Cargo.lock")).unwrap();
    fs::remove_dir_all(program).unwrap();
    lock
}

/// The sources of the published crates, without comments and unit tests.
fn shipped_code() -> Vec<Source> {
    let mut sources = repository::files(&["crates"], "rs");
    sources.retain(|source| source.path.contains("/src/") && !source.path.ends_with("tests.rs"));
    for source in &mut sources {
        let lines = source.text.lines().take_while(|line| !line.ends_with("mod tests {"));
        let code: Vec<_> = lines.filter(|line| !line.trim().starts_with("//")).collect();
        source.text = code.join("\n");
    }
    sources
}
