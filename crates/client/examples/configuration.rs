//! Example: follows a typed configuration setting through a local cache, and reports when the cache
//! may be stale. An invalid value is reported, and the last valid value remains in effect.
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

        // Wait for the next change, and check once per second whether the cache is stale.
        while tokio::time::timeout(Duration::from_secs(1), config.changed()).await.ok().transpose()?.is_none()
        {
            if config.is_stale() {
                println!("may be stale, by {} s", config.staleness().as_secs());
            }
        }
    }
}
