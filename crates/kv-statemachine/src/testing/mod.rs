//! Test support, enabled by the `testing` feature: a reference [`model`] of the store, and a
//! generator of [`random`] requests.

pub mod model;
pub mod random;
