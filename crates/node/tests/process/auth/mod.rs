//! Tests of users and permissions: attacks, the audit log, restarts, and floods of logins.
//!
//! Requests are written as `Method {fields}`, with the fields in YAML.

mod attacks;
mod audit;
mod joining;
mod logins;
mod restarts;
mod streams;
