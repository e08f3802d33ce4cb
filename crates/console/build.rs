//! Lists the compressed files in `bundle`, for embedding. `make console` generates them.

use std::error::Error;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::{env, fs};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=bundle");
    let mut names: Vec<_> =
        fs::read_dir("bundle")?.flatten().map(|entry| entry.file_name()).collect();
    names.sort();
    let mut list = String::from("&[");
    for name in names.iter().filter_map(|name| name.to_str()).filter(|name| name.ends_with(".gz")) {
        // Not an absolute path, since several checkouts may share a target directory.
        let path = format!(r#"concat!(env!("CARGO_MANIFEST_DIR"), "/bundle/", {name:?})"#);
        write!(list, "({name:?}, include_bytes!({path})),")?;
    }
    Ok(fs::write(PathBuf::from(env::var("OUT_DIR")?).join("files.rs"), list + "]")?)
}
