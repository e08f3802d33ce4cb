//! Integration tests of the codec, its compatibility with the previous format, and the gRPC
//! transport.

mod codec;
mod formats;
mod frames;
#[cfg(feature = "grpc")]
mod grpc;
