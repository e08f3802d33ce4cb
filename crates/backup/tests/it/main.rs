//! The real recorder, follower and cutover, against a model of their source, in simulated time.

mod directed;
mod encryption;
mod random;
mod rebuilds;
mod server;
mod storage;
mod world;
