//! Makes the same calls in every run, so that `scripts/bench.sh --count` can count what they cost.
//!
//! Each line of standard input asks for rounds of calls: `put 64 100` means 100 rounds of 64 puts
//! at once. A round begins when the one before it has ended. The answer is the line `done`. This
//! file uses only what every release has, so that it can be copied into another checkout.

use std::error::Error;
use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use futures::stream::FuturesUnordered;
use synod_client::{Client, Options};
use synod_protocol::Cluster;
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

const KEYS: usize = 10_000;
/// The distance from one key to the next. It is coprime with `KEYS`, so every key is used.
const STRIDE: usize = 7_919;
const VALUE: &[u8] = &[7; 256];

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    // This runs in a task, because the runtime polls its sockets before it polls `main`, and
    // replies would race.
    tokio::spawn(run()).await?
}

async fn run() -> Result<(), Box<dyn Error + Send + Sync>> {
    let file = std::env::args().nth(1).ok_or("missing argument: the path of the cluster file")?;
    let cluster = Cluster::parse(&Cluster::read_text(file.as_ref())?, &[])?;
    let client = Client::connect(cluster, Options { deadline: Duration::from_secs(60) });
    let keys: Vec<Bytes> = (0..KEYS).map(|n| format!("key-{:012}", n * STRIDE % KEYS).into()).collect();
    let mut keys = (0..).map(|n: usize| keys[n % KEYS].clone());
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let [call @ ("put" | "get"), at_once, rounds] = line.split(' ').collect::<Vec<_>>()[..] else {
            return Err(format!(
                "invalid line {line:?}: expected a line such as `put 64 100` or `get 1 500`"
            )
            .into());
        };
        let at_once = at_once.parse()?;
        for _ in 0..rounds.parse::<u64>()? {
            let keys = keys.by_ref().take(at_once);
            if call == "put" {
                let mut puts: FuturesUnordered<_> = keys.map(|key| client.put(key, VALUE)).collect();
                while puts.try_next().await?.is_some() {}
            } else {
                let mut gets: FuturesUnordered<_> = keys.map(|key| client.get(key)).collect();
                while let Some(found) = gets.try_next().await? {
                    found.value.ok_or("a key to read doesn't exist\nhint: run a round of puts first")?;
                }
            }
        }
        writeln!(std::io::stdout(), "done")?;
    }
    Ok(client.close().await?)
}
