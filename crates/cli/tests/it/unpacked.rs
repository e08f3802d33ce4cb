//! Runs `kvctl report`, and unpacks its archive.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::read_to_string;

use balsa_testkit::binaries::kvctl;
use balsa_testkit::process::cli::Running;
use flate2::read::GzDecoder;
use serde_json::Value;

/// The files of a report, by their paths below its top directory.
pub(crate) struct Report {
    files: BTreeMap<String, String>,
    /// What kvctl has printed to stderr.
    pub errors: String,
}

impl Report {
    /// Returns the report, or kvctl's errors if it has failed.
    pub(crate) fn take(endpoints: &str, flags: &str) -> Result<Report, String> {
        let directory = tempfile::tempdir().expect("create temp dir");
        let path = directory.path().join("report.tar.gz");
        let line = format!("report {} {flags}", path.display());
        let mut client = Running::start(&kvctl(), endpoints, line.trim());
        if !client.wait().success() {
            assert!(!path.exists());
            return Err(client.errors());
        }

        let mut archive = tar::Archive::new(GzDecoder::new(File::open(path).expect("open it")));
        let mut files = BTreeMap::new();
        for entry in archive.entries().expect("read the archive") {
            let entry = entry.expect("read an entry");
            let path = entry.path().expect("read a path").display().to_string();
            let (_, path) = path.split_once('/').expect("all files are in one directory");
            files.insert(path.to_owned(), read_to_string(entry).expect("read a file"));
        }
        Ok(Report { files, errors: client.errors() })
    }

    pub(crate) fn has(&self, path: &str) -> bool {
        self.files.contains_key(path)
    }

    /// The text of a file; empty if it is missing.
    pub(crate) fn text(&self, path: &str) -> &str {
        self.files.get(path).map_or("", String::as_str)
    }

    pub(crate) fn json(&self, path: &str) -> Value {
        serde_json::from_str(self.text(path))
            .unwrap_or_else(|error| panic!("{path}: {error}\n{}", self.text("README.txt")))
    }

    /// Asserts that no file, no file name and no message of kvctl contains `secret`.
    pub(crate) fn assert_lacks(&self, secret: &str) {
        assert!(!self.errors.contains(secret), "{}", self.errors);
        for (path, text) in &self.files {
            let line = text.lines().find(|line| line.contains(secret));
            assert!(line.is_none() && !path.contains(secret), "{path}: {line:?}");
        }
    }
}
