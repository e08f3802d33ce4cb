//! With a prebuilt, shared RocksDB in `ROCKSDB_LIB_DIR`, adds that directory to the rpath of this
//! package's executables, so that they run without `LD_LIBRARY_PATH`. Warns about an optimized
//! server without RocksDB, which is what `cargo install` builds by default.

use std::env;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    if env::var_os("CARGO_FEATURE_ROCKSDB").is_none() {
        let is_optimized = env::var("PROFILE").is_ok_and(|profile| profile == "release");
        if is_optimized && env::var_os("CARGO_FEATURE_SERVER").is_some() {
            println!(
                "cargo:warning=without the feature `rocksdb`, the state must fit in memory; \
                 `make install` gives the production server (docs/install.md)"
            );
        }
        return;
    }

    println!("cargo:rerun-if-env-changed=ROCKSDB_LIB_DIR");
    println!("cargo:rerun-if-env-changed=ROCKSDB_STATIC");
    if let (Ok(directory), None) = (env::var("ROCKSDB_LIB_DIR"), env::var_os("ROCKSDB_STATIC")) {
        // `scripts/install` copies the library there, so that an installation does not need the
        // directory that it was built with.
        println!("cargo:rustc-link-arg=-Wl,-rpath,$ORIGIN/../lib/balsa-rocksdb");
        println!("cargo:rustc-link-arg=-Wl,-rpath,{directory}");
    }
}
