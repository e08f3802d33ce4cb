//! Compiles the `.proto` files of this directory, without `protoc`.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

use prost::Message;

/// The directories with `.proto` files. Imports are relative to this crate's directory.
const DIRECTORIES: [&str; 2] = ["balsa", "etcd"];

/// The package of the services between nodes. Their messages have checksums.
#[cfg(feature = "grpc")]
const SEALED: &str = "balsa.raft.v1";

fn main() -> Result<(), Box<dyn Error>> {
    let mut files = Vec::new();
    for directory in DIRECTORIES {
        collect(Path::new(directory), &mut files)?;
    }
    files.sort();

    let descriptors = protox::compile(&files, ["."])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;

    generate(descriptors)?;
    Ok(())
}

/// The settings for all messages. Raft's message `Append` is written by hand.
fn config() -> prost_build::Config {
    let mut config = prost_build::Config::new();
    config.bytes(["."]);
    config.extern_path(".balsa.raft.v1.Append", "crate::append::Append");
    config
}

/// Finds the `.proto` files in a directory. Cargo watches the directories too, so that it notices
/// new files.
fn collect(directory: &Path, files: &mut Vec<PathBuf>) -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={}", directory.display());
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            println!("cargo:rerun-if-changed={}", path.display());
            files.push(path);
        }
    }
    Ok(())
}

#[cfg(feature = "grpc")]
fn generate(descriptors: prost_types::FileDescriptorSet) -> Result<(), Box<dyn Error>> {
    let (sealed, plain) = descriptors.file.into_iter().partition(|file| file.package() == SEALED);
    let set = |file| prost_types::FileDescriptorSet { file };
    tonic_prost_build::configure().compile_fds_with_config(set(plain), config())?;
    tonic_prost_build::configure()
        .codec_path("crate::ChecksumCodec")
        .compile_fds_with_config(set(sealed), config())?;
    Ok(())
}

#[cfg(not(feature = "grpc"))]
fn generate(descriptors: prost_types::FileDescriptorSet) -> Result<(), Box<dyn Error>> {
    config().compile_fds(descriptors)?;
    Ok(())
}
