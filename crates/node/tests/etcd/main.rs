//! Process tests that compare Balsa with etcd, or need etcd's tools, curl, openssl or a network
//! namespace. `make test-full` runs them.

mod adoption;
mod backups;
mod configurations;
mod etcdctl;
mod gateway;
mod metrics;
mod pages;
mod requests;
mod tls;
