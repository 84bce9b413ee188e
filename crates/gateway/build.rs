//! Generates Rust types for etcd's messages, and their descriptors for the JSON API.

use std::error::Error;
use std::path::PathBuf;

use prost::Message;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    let mut files = protox::compile(
        ["rpc.proto", "lock.proto", "election.proto", "lease.proto", "auth.proto", "health.proto"],
        ["proto"],
    )?;
    let folder = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(folder.join("api.bin"), files.encode_to_vec())?;
    // The generated structs are public, and programs list all their fields, so a struct can't gain
    // one. The gateway decodes these requests into the structs of `src/authentication/password.rs`.
    // It appends the quota to the encoded status.
    for message in files.file.iter_mut().flat_map(|file| &mut file.message_type) {
        message.field.retain(|field| !matches!(field.name(), "hashedPassword" | "dbSizeQuota"));
    }
    // Downgrade is refused unread, so its messages need no public types.
    for file in &mut files.file {
        file.message_type
            .retain(|message| !matches!(message.name(), "DowngradeRequest" | "DowngradeResponse"));
    }
    prost_build::Config::new().bytes(["."]).include_file("api.rs").compile_fds(files)?;
    Ok(())
}
