//! `balsa`: a node of the replicated key-value store, with etcd's API and flags.
//!
//! ```text
//! balsa [flags]            runs a node
//! balsa restore FILE       creates a data directory from a snapshot
//! balsa approve-restore    lets a waiting member restore its --restore-from
//! balsa inspect            describes a stopped member's data directory
//! balsa export FILE        writes a backup from it
//! balsa dev --nodes 3      runs a local cluster for experiments
//! ```
//!
//! Under the name `etcdutl`, the binary has [other commands](etcdutl).

mod approve_restore;
mod dev;
mod discovery;
mod etcdutl;
mod exit;
mod flags;
mod help;
mod ignored;
mod log;
mod log_queue;
mod log_rotation;
mod offline;
#[cfg(debug_assertions)]
mod panic_injection;
mod pid_file;
mod restore;
mod serve;
mod signals;
mod systemd;
mod upload;
mod wal_dir;

use std::ffi::OsString;
use std::panic::PanicHookInfo;
use std::path::Path;
use std::process::ExitCode;

use balsa_panics::Scope;
use exit::{EXIT_FAILURE, EXIT_USAGE};
use flags::{DevConfig, FlagError, Invocation};
use restore::RestoreOptions;

#[cfg(all(feature = "rocksdb", not(feature = "jemalloc")))]
compile_error!(
    "without jemalloc, a server with RocksDB can exceed its memory limit: enable the feature \
     `production` of balsa-node, or `jemalloc` beside `rocksdb`"
);

/// The allocator is jemalloc, which also replaces `malloc` for RocksDB. `build.rs` has its
/// settings.
///
/// glibc and mimalloc keep freed memory with the thread that allocated it. With either of them, a
/// node uses nearly twice as much memory under mixed loads.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The build without RocksDB uses mimalloc. It compiles much faster than jemalloc, and takes half
/// the CPU time of the system allocator.
#[cfg(not(feature = "jemalloc"))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let words = std::env::args_os().skip(1).map(OsString::into_string);
    let Ok(mut words) = words.collect::<Result<Vec<_>, _>>() else {
        return reject("the command line is not in UTF-8", EXIT_USAGE);
    };
    if std::env::args_os().next().is_some_and(|program| Path::new(&program).ends_with("etcdutl")) {
        return run_etcdutl(words.into_iter());
    }

    // `balsa help dev` means `balsa dev --help`.
    if words.first().is_some_and(|word| word == "help" || word == "version") {
        let flag = format!("--{}", words.remove(0));
        words.push(flag);
    }

    let mut line = words.into_iter().peekable();
    if line.next_if(|word| word == "dev").is_some() {
        return run_dev(line);
    }
    if line.next_if(|word| word == "restore").is_some() {
        return restore(line);
    }
    if line.next_if(|word| word == "approve-restore").is_some() {
        return print_output(approve_restore::run(line));
    }
    if line.next_if(|word| word == "inspect").is_some() {
        return print_output(offline::inspect(line));
    }
    if line.next_if(|word| word == "export").is_some() {
        return print_output(offline::export(line));
    }

    if line.next_if(|word| word == "snapshot").is_some() {
        let message = "snapshot is not a command: restore a snapshot with `balsa restore`, and save \
                       one with `kvctl snapshot save`";
        return reject(message, EXIT_USAGE);
    }
    if let Some(command) = line.next_if(|word| word == "grpc-proxy" || word == "gateway") {
        let message = format!(
            "{command} is not part of Balsa: run `etcd {command}` from an etcd release, which \
             works in front of Balsa \
             (https://github.com/balsa-kv/balsa/blob/main/docs/operations/clients.md)"
        );
        return reject(&message, EXIT_USAGE);
    }
    if let Some(word) = line.next_if(|word| !word.starts_with('-')) {
        let message = format!(
            "{word:?} is not a valid flag or command. The commands are dev, restore, \
             approve-restore, inspect, export and help; the client is kvctl"
        );
        return reject(&message, EXIT_USAGE);
    }

    let is_setting = |name: &str| name.starts_with("ETCD_") || name.starts_with("OTEL_");
    let environment = match balsa_input::variables(is_setting) {
        Ok(environment) => environment,
        Err(error) => return reject(&error.to_string(), EXIT_USAGE),
    };
    match flags::read(line, environment) {
        Ok(Invocation::Help) => {
            print!("{}", help::usage());
            ExitCode::SUCCESS
        }
        Ok(Invocation::Version) => {
            print!("{}", help::version());
            ExitCode::SUCCESS
        }
        Ok(Invocation::Serve(mut config, mut warnings)) => {
            match ignored::check_bootstrap(&mut config) {
                Ok(warning) => warnings.extend(warning),
                Err(error) => return reject_flags(&error),
            }
            if let Err(error) = log::start(&config.log) {
                return reject(&error.to_string(), EXIT_FAILURE);
            }
            balsa_panics::abort_unless_contained(log_panic);
            for warning in warnings {
                tracing::warn!("{warning}");
            }
            let code = serve::run(*config);
            log::flush();
            code
        }
        Err(error) => reject_flags(&error),
    }
}

fn run_dev(line: impl Iterator<Item = String>) -> ExitCode {
    match DevConfig::read(line) {
        Ok(Some(settings)) => dev::run(settings),
        Ok(None) => {
            print!("{}", help::dev_usage());
            ExitCode::SUCCESS
        }
        Err(FlagError::Usage(why)) => reject(&format!("{why}; see balsa dev --help"), EXIT_USAGE),
        Err(error) => reject_flags(&error),
    }
}

fn restore(line: impl Iterator<Item = String>) -> ExitCode {
    match RestoreOptions::read(line) {
        Ok(Some(settings)) => run_restore(settings, |summary| println!("{summary}")),
        Ok(None) => {
            print!("{}", help::restore_usage());
            ExitCode::SUCCESS
        }
        Err(error) => reject_flags(&error),
    }
}

fn run_restore(settings: RestoreOptions, print: fn(String)) -> ExitCode {
    match settings.run().map(print) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => reject(&error.explain(&flags::FLAGS), EXIT_FAILURE),
    }
}

fn run_etcdutl(line: impl Iterator<Item = String>) -> ExitCode {
    match etcdutl::read(line) {
        // etcdutl prints nothing to standard output here.
        Ok(etcdutl::Command::Restore(settings)) => {
            run_restore(*settings, |summary| eprintln!("{summary}"))
        }
        Ok(etcdutl::Command::Print(text)) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Err(FlagError::Usage(why)) => reject(&format!("{why}\n{}", etcdutl::USAGE), EXIT_USAGE),
        // As in etcdutl, an invalid value is an ordinary failure.
        Err(error) => reject(&error.to_string(), EXIT_FAILURE),
    }
}

fn print_output(output: Result<String, FlagError>) -> ExitCode {
    match output {
        Ok(text) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Err(error) => reject_flags(&error),
    }
}

fn reject_flags(error: &FlagError) -> ExitCode {
    match error {
        FlagError::Usage(_) | FlagError::Invalid(_) => reject(&error.to_string(), EXIT_USAGE),
        FlagError::Unavailable(_) => reject(&error.to_string(), EXIT_FAILURE),
    }
}

fn reject(message: &str, code: u8) -> ExitCode {
    eprintln!("balsa: {message}");
    ExitCode::from(code)
}

/// Logs a panic. `scope` is set if the panic will be caught and the node keeps running. Otherwise
/// the process aborts after this call.
fn log_panic(panic: &PanicHookInfo<'_>, scope: Option<Scope>) {
    let location = panic.location().map(ToString::to_string).unwrap_or_default();
    let thread = std::thread::current().name().unwrap_or_default().to_owned();
    let payload = panic.payload();
    let text = payload.downcast_ref::<&str>().copied();
    let error = text.or_else(|| payload.downcast_ref::<String>().map(String::as_str));

    if let Some(scope) = scope.map(Scope::name) {
        tracing::error!(error, location, thread, scope, "panic contained; please report this bug");
    } else {
        tracing::error!(error, location, thread, "panic");
        log::flush();
    }
}
