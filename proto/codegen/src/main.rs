//! Compiles the `.proto` files of `balsa-proto`, without `protoc`.
//!
//! The output is committed, so that neither a first build nor a user of the crate has to compile a
//! protobuf compiler. `make proto` updates it, and the long check `lints` fails if it is stale.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use prost::Message;
use prost_types::FileDescriptorSet;

/// The package of the services between nodes. Their messages have checksums.
const CHECKSUMMED: &str = "balsa.raft.v1";

const ONLY_WITH_GRPC: &str = r#"#[cfg(feature = "grpc")]"#;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<PathBuf> = env::args_os().skip(1).map(PathBuf::from).collect();
    let [sources, output] = &arguments[..] else {
        return Err("usage: balsa-proto-codegen PROTO_DIRECTORY OUTPUT_DIRECTORY".into());
    };

    let mut files = Vec::new();
    collect(sources, &mut files)?;
    files.sort();
    let descriptors = protox::compile(&files, [sources])?;

    // A node decodes these at each start, and comments and line numbers would be most of the work.
    let mut embedded = descriptors.clone();
    for file in &mut embedded.file {
        file.source_code_info = None;
    }
    fs::create_dir_all(output)?;
    fs::write(output.join("descriptors.bin"), embedded.encode_to_vec())?;

    let services = tonic_prost_build::configure()
        .out_dir(output)
        .client_mod_attribute(".", ONLY_WITH_GRPC)
        .server_mod_attribute(".", ONLY_WITH_GRPC);
    let (checksummed, plain) =
        descriptors.file.into_iter().partition(|file| file.package() == CHECKSUMMED);
    services
        .clone()
        .codec_path("crate::ProtobufCodec")
        .compile_fds_with_config(FileDescriptorSet { file: plain }, messages())?;
    services
        .codec_path("crate::ChecksumCodec")
        .compile_fds_with_config(FileDescriptorSet { file: checksummed }, messages())?;
    Ok(())
}

/// The settings for all messages. Raft's message `Append` is written by hand.
fn messages() -> prost_build::Config {
    let mut config = prost_build::Config::new();
    config.bytes(["."]);
    config.extern_path(".balsa.raft.v1.Append", "crate::append::Append");
    config
}

/// Finds the `.proto` files below a directory.
fn collect(directory: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    Ok(())
}
