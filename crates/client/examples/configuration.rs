//! Configuration: follows a typed setting from a local cache, and says when it may be stale. A
//! wrong value is reported, and the last good one stays in force.
//!
//! `SYNOD_ENDPOINTS=127.0.0.1:7301 cargo run -p synod-client --example configuration`, and then
//! `synod put config/limits '{"uploads": 4, "motd": "hello"}'`

use std::time::Duration;

use serde::Deserialize;
use synod_client::{Client, tokio};

#[derive(Debug, Default, Deserialize)]
struct Limits {
    uploads: u32,
    motd: String,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env().await?.with_deadline(Duration::MAX);
    let mut config = client.namespace("config/").json::<Limits>().cache().await?;
    loop {
        match config.get("limits").map(Option::unwrap_or_default) {
            Ok(Limits { uploads, motd }) => println!("{uploads} uploads, {motd:?}"),
            Err(error) => println!("keeps the last limits: {error}"),
        }
        while tokio::time::timeout(Duration::from_secs(1), config.changed()).await.ok().transpose()?.is_none()
        {
            if config.is_stale() {
                println!("may be stale, by {} s", config.staleness().as_secs());
            }
        }
    }
}
