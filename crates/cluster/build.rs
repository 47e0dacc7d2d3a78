//! Compiles the peer protocol with protox, so that building does not require protoc.

use std::error::Error;
use std::path::PathBuf;

fn main() -> Result<(), Box<dyn Error>> {
    // Cargo runs build scripts in the package directory. Several checkouts may share one target directory, so an
    // absolute path in the cached build could point to another checkout.
    let root = PathBuf::from("../../proto");
    println!("cargo::rerun-if-changed={}", root.display());
    let descriptors = protox::compile([root.join("hafleet/v1/peer.proto")], [root])?;
    tonic_prost_build::configure()
        .bytes(".hafleet.v1.Frame")
        .skip_debug(["hafleet.v1.Document"])
        .compile_fds(descriptors)?;
    Ok(())
}
