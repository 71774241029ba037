//! The messages, client and server of `lockstep.v1`, generated from `proto/`.
//!
//! The generated files are checked in, so that a build needs no code generator. After changing the proto
//! file, run `UPDATE_EXPECT=1 cargo test -p lockstep-proxy --lib generated`.

#![allow(missing_docs, rust_2018_idioms, rustdoc::all, clippy::all, clippy::pedantic, reason = "generated")]

include!("../generated/lockstep.v1.rs");

/// The encoded `FileDescriptorSet`, with comments.
pub const DESCRIPTORS: &[u8] = include_bytes!("../generated/descriptors.bin");

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    #[test]
    fn generated_files_match_the_proto_file() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let output = tempfile::tempdir().unwrap();
        let mut compiler = protox::Compiler::new([root.join("proto")]).unwrap();
        compiler.include_source_info(true).open_file("lockstep/v1/lockstep.proto").unwrap();
        fs::write(output.path().join("descriptors.bin"), compiler.encode_file_descriptor_set()).unwrap();
        tonic_prost_build::configure()
            .build_transport(false)
            .codec_path("crate::codec::Codec")
            .out_dir(output.path())
            .compile_fds(compiler.file_descriptor_set())
            .unwrap();
        let json = crate::json::generator::generate(&compiler.descriptor_pool());
        fs::write(output.path().join("json.rs"), json).unwrap();

        for name in ["descriptors.bin", "json.rs", "lockstep.v1.rs"] {
            let fresh = fs::read(output.path().join(name)).unwrap();
            let path = root.join("generated").join(name);
            if std::env::var_os("UPDATE_EXPECT").is_some() {
                fs::write(&path, &fresh).unwrap();
            }
            assert!(fs::read(&path).unwrap() == fresh, "{name} is stale; run this test with UPDATE_EXPECT=1");
        }
    }
}
