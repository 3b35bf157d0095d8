//! Compiles the protobuf definitions.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    let descriptors = protox::compile(["bbb/peer/v1/external.proto"], ["proto"])?;
    tonic_prost_build::configure()
        .build_client(false)
        .build_transport(false)
        .bytes(".bbb.peer.v1")
        .skip_debug([".bbb.peer.v1.Secret", ".bbb.peer.v1.Call"])
        .compile_fds(descriptors)?;
    Ok(())
}
