//! Generates the messages, client and server, without needing `protoc`.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_source_info(true).open_file("lockstep/v1/lockstep.proto")?;
    let directory = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(directory.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    let builder = tonic_prost_build::configure().build_transport(false).codec_path("crate::codec::Codec");
    Ok(builder.compile_fds(compiler.file_descriptor_set())?)
}
