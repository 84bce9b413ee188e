//! `synod ready`: checks one member's readiness endpoint, for containers that have no HTTP client.

use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::exit::Exit;

const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: u64 = 64 << 10;

/// Check whether one server or daemon is healthy; needs no cluster file or certificate
///
/// It requests /readyz?strict. If that fails or takes more than 10 seconds, it prints the reason
/// and exits with code 1. To check the whole cluster, use `status --check`.
#[derive(Debug, Args)]
pub(crate) struct Ready {
    /// The address of one of its roles
    #[arg(value_name = "HOST:PORT", default_value = "127.0.0.1:7101")]
    address: String,
}

impl Ready {
    pub(crate) fn run(self) -> anyhow::Result<Exit> {
        let address = &self.address;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let response = runtime.block_on(async { tokio::time::timeout(TIMEOUT, request(address)).await? });
        synod_link::host::shut_down(runtime);
        let response = response.with_context(|| format!("{address} doesn't answer"))?;

        let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        match head.split(' ').nth(1) {
            Some("200") => Ok(Exit::Ok),
            Some("503") => bail!("{address} isn't ready: {}", body.trim().replace(char::is_control, " ")),
            _ => bail!(
                "{address} has no readiness endpoint\n\
                 hint: use the address of an acceptor, proposer or learner from the cluster file"
            ),
        }
    }
}

/// Requests the readiness endpoint, and returns the whole HTTP response. It uses HTTP/1.0, so that
/// the response isn't chunked and ends when the connection closes.
async fn request(address: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /readyz?strict HTTP/1.0\r\nHost: localhost\r\n\r\n").await?;

    let mut response = Vec::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response).await?;
    Ok(String::from_utf8_lossy(&response).into())
}
