//! Lets the program find a prebuilt RocksDB without `LD_LIBRARY_PATH`, which `kvbench` clears.

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if let Ok(directory) = std::env::var("ROCKSDB_LIB_DIR") {
        println!("cargo::rustc-link-arg-bins=-Wl,-rpath,{directory}");
    }
}
