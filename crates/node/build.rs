//! With a prebuilt, shared RocksDB in `ROCKSDB_LIB_DIR`, adds that directory to the rpath of this
//! package's executables, so that they run without `LD_LIBRARY_PATH`.

use std::env;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    if env::var_os("CARGO_FEATURE_ROCKSDB").is_none() {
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
