//! Finds the commit that is being built. For the production server, also configures the
//! allocator, speeds up RocksDB's checksums, and lets the executables find a prebuilt RocksDB.

use std::fs;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let commit = published_commit().or_else(checked_out_commit);
    println!("cargo:rustc-env=BALSA_COMMIT={}", commit.as_deref().unwrap_or("unknown"));

    #[cfg(feature = "jemalloc")]
    allocator::configure_jemalloc();
    #[cfg(feature = "rocksdb")]
    {
        rocksdb::replace_crc32c();
        rocksdb::add_rpath();
    }
}

/// The commit that cargo records in a published package.
fn published_commit() -> Option<String> {
    let record = fs::read_to_string(".cargo_vcs_info.json").ok()?;
    Some(record.split('"').skip_while(|word| *word != "sha1").nth(2)?.to_owned())
}

fn checked_out_commit() -> Option<String> {
    let git = |line: &str| {
        let output = Command::new("git").args(line.split(' ')).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    // The sources may have been unpacked inside some other repository.
    git("ls-files --error-unmatch build.rs")?;

    // The log changes with each commit. Cargo would run this script every time for a missing file.
    let watched = git("rev-parse --git-path HEAD --git-path logs/HEAD")?;
    for path in watched.lines().filter(|path| Path::new(path).exists()) {
        println!("cargo:rerun-if-changed={path}");
    }
    git("rev-parse HEAD")
}

#[cfg(any(feature = "jemalloc", feature = "rocksdb"))]
fn link_into_server(source: &Path) {
    for object in cc::Build::new().file(source).compile_intermediates() {
        println!("cargo:rustc-link-arg-bins={}", object.display());
    }
}

#[cfg(feature = "jemalloc")]
mod allocator {
    use std::path::PathBuf;
    use std::{env, fs};

    /// The settings of jemalloc, without which a member can exceed its memory limit
    /// (docs/adr/0018-memory.md).
    const JEMALLOC_SETTINGS: [&str; 3] = [
        // jemalloc keeps freed memory for ten seconds by default. When the load changes quickly,
        // that comes on top of what the memory budget allows. A much shorter time than this one
        // costs CPU time for page faults.
        "dirty_decay_ms:250",
        // By default there are four arenas for each core, so on a large host each thread keeps
        // freed memory that no other can reuse. Threads rarely contend for eight arenas, since each
        // thread caches its small allocations.
        "narenas:8",
        // Buffers of 256 KiB or more share one further arena, so that any thread can reuse them.
        // The threshold cannot be lower, because jemalloc ignores one below four pages, and a page
        // has 64 KiB on arm64. This setting needs jemalloc's feature `background_threads`, or each
        // of these buffers would be returned to the kernel as soon as it is freed.
        "oversize_threshold:262144",
    ];

    /// Links the settings into the server, as the variable `malloc_conf` that jemalloc reads.
    ///
    /// The variable is defined in C, because exporting a symbol from Rust counts as `unsafe`. A
    /// setting in `.cargo/config.toml` would not reach anyone who installs the published crate.
    pub(super) fn configure_jemalloc() {
        let settings = JEMALLOC_SETTINGS.join(",");
        // jemalloc's symbols have a prefix on the platforms where it cannot take the name `malloc`.
        let code = ["malloc_conf", "_rjem_malloc_conf"]
            .map(|name| format!("const char *{name} = \"{settings}\";\n"))
            .concat();

        let directory = env::var_os("OUT_DIR").expect("cargo sets OUT_DIR");
        let source = PathBuf::from(directory).join("malloc_conf.c");
        fs::write(&source, code).expect("write the settings of jemalloc");

        // The linker would skip a library, since jemalloc has a weak definition of the variable.
        super::link_into_server(&source);
    }
}

#[cfg(feature = "rocksdb")]
mod rocksdb {
    use std::env;
    use std::path::Path;

    /// On Linux on x86-64, makes RocksDB call the function in `crc32c.c`, which says why. This works
    /// for a static and for a shared RocksDB.
    pub(super) fn replace_crc32c() {
        /// The symbol of `rocksdb::crc32c::Extend(uint32_t, const char*, size_t)`.
        const EXTEND: &str = "_ZN7rocksdb6crc32c6ExtendEjPKcm";

        let target = |part| env::var(format!("CARGO_CFG_TARGET_{part}")).unwrap_or_default();
        if target("OS") == "linux" && target("ARCH") == "x86_64" {
            println!("cargo:rerun-if-changed=crc32c.c");
            super::link_into_server(Path::new("crc32c.c"));
            println!("cargo:rustc-link-arg-bins=-Wl,--defsym={EXTEND}=balsa_crc32c_extend");
            println!("cargo:rustc-link-arg-bins=-Wl,--export-dynamic-symbol={EXTEND}");
        }
    }

    /// With a prebuilt, shared RocksDB in `ROCKSDB_LIB_DIR`, adds that directory to the rpath of
    /// this package's executables, so that they run without `LD_LIBRARY_PATH`.
    pub(super) fn add_rpath() {
        println!("cargo:rerun-if-env-changed=ROCKSDB_LIB_DIR");
        println!("cargo:rerun-if-env-changed=ROCKSDB_STATIC");
        if let (Ok(directory), None) = (env::var("ROCKSDB_LIB_DIR"), env::var_os("ROCKSDB_STATIC"))
        {
            // `scripts/install` copies the library there, so that an installation does not need the
            // directory that it was built with.
            println!("cargo:rustc-link-arg=-Wl,-rpath,$ORIGIN/../lib/balsa-rocksdb");
            println!("cargo:rustc-link-arg=-Wl,-rpath,{directory}");
        }
    }
}
