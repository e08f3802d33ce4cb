//! Process tests that compare Balsa with etcd, or need etcd's tools, curl, openssl or a network
//! namespace. `make test-full` runs them.

mod auth;
mod client;
mod configurations;
mod continuous;
mod discovery;
mod encrypted_backups;
mod etcdctl;
mod gateway;
mod metrics;
mod pages;
mod programs;
mod readiness;
mod requests;
mod spellings;
mod tls;
mod watches;

// These need network namespaces.
#[cfg(target_os = "linux")]
mod addresses;
#[cfg(target_os = "linux")]
mod dns;

// The scripts of these need GNU coreutils and findutils.
#[cfg(target_os = "linux")]
mod adoption;
#[cfg(target_os = "linux")]
mod backups;
