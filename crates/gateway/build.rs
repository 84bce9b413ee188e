//! Generates Rust types for etcd's messages, and their descriptors for the JSON API.

use std::error::Error;
use std::path::PathBuf;

use prost::Message;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    let files = protox::compile(
        ["rpc.proto", "lock.proto", "election.proto", "lease.proto", "auth.proto", "health.proto"],
        ["proto"],
    )?;
    let folder = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(folder.join("api.bin"), files.encode_to_vec())?;
    prost_build::Config::new().bytes(["."]).include_file("api.rs").compile_fds(files)?;
    Ok(())
}
