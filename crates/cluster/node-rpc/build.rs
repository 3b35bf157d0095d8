//! Compiles the protobuf definitions of the node-to-node services.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    let files = ["bbb/peer/v1/node.proto", "bbb/peer/v1/work.proto", "bbb/peer/v1/images.proto"];
    let descriptors = protox::compile(files, ["proto"])?;
    tonic_prost_build::configure()
        .build_client(false)
        .build_transport(false)
        .bytes(".bbb.peer.v1")
        // It has a password.
        .skip_debug([".bbb.peer.v1.RegistryLogin"])
        .compile_fds(descriptors)?;
    Ok(())
}
