//! Example of leader election: among all processes that run this program, only the leader
//! increments a counter. Each write is fenced, which means that it commits only if the process is
//! still the leader. So a deposed leader can't write, even if it hasn't yet noticed that it was
//! deposed.
//!
//! `SYNOD_ENDPOINTS=127.0.0.1:7301 cargo run -p synod-client --example election node-1`

use std::time::Duration;

use synod_client::{Client, Error, Leadership, tokio};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let name = std::env::args().nth(1).ok_or("usage: election NAME")?;
    let client = Client::from_env().await?;
    loop {
        let leadership = match client.elect("ticker", name.clone(), Duration::from_secs(2)).await {
            Err(error) if error.is_retryable() => {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
            elected => elected?,
        };
        println!("{name} leads with the token {}", leadership.token());
        tokio::select! {
            () = leadership.lost() => {}
            ended = tick(&client, &leadership) => ended?,
        }
        println!("{name} doesn't lead any more");
    }
}

/// Counts ticks until the leadership is lost.
async fn tick(client: &Client, leadership: &Leadership) -> Result<(), Error> {
    let state = client.namespace("ticks/").json::<(u64, u64)>();
    loop {
        let ticked = client.transact(async |tx| {
            tx.fence(leadership).await?;
            let (ticks, _last_token) = tx.get(&state, "count").await?.unwrap_or_default();
            tx.put(&state, "count", (ticks + 1, leadership.token().0))
        });
        match ticked.await {
            Err(Error::Fenced) => return Ok(()),
            Err(error) if !error.is_retryable() && !error.is_unknown() => return Err(error),
            _ => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}
