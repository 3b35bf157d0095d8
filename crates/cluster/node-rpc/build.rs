//! Compiles the protobuf definitions of the node-to-node services.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    let folders = ["proto", "../work-wire/proto"];
    folders.iter().for_each(|folder| println!("cargo::rerun-if-changed={folder}"));
    let files =
        ["bbb/peer/v1/node.proto", "bbb/peer/v1/images.proto", "bbb/peer/v1/shared_objects.proto"];
    let descriptors = protox::compile(files, folders)?;
    tonic_prost_build::configure()
        .build_client(false)
        .build_transport(false)
        .bytes(".bbb.peer.v1")
        .extern_path(".bbb.peer.v1.Digest", "::bbb_work_wire::proto::Digest")
        .extern_path(".bbb.peer.v1.ResolvedImage", "::bbb_work_wire::proto::ResolvedImage")
        // It has a password.
        .skip_debug([".bbb.peer.v1.RegistryLogin"])
        .compile_fds(descriptors)?;
    Ok(())
}
