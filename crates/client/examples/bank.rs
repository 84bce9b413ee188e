//! Example: transfers money between bank accounts. Each transfer also writes a receipt (a key named
//! after the transfer), and does nothing if that key exists. So a transfer takes effect exactly
//! once, even if it is retried after an unknown outcome or after a restart of this program.
//!
//! `SYNOD_ENDPOINTS=127.0.0.1:7301 cargo run -p synod-client --example bank teller-1 100`

use std::time::Duration;

use synod_client::{Client, Error, tokio};

const ACCOUNTS: [&str; 3] = ["alice", "bob", "carol"];
const OPENING_BALANCE: u64 = 1_000;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let (teller, count) = arguments.next().zip(arguments.next()).ok_or("usage: bank TELLER TRANSFERS")?;
    let client = Client::from_env().await?;
    for number in 0..count.parse()? {
        let (id, from, to) = (format!("{teller}/{number}"), ACCOUNTS[number % 3], ACCOUNTS[(number + 1) % 3]);
        let amount = 1 + number as u64 % 7;
        loop {
            match transfer(&client, &id, from, to, amount).await {
                Ok(()) => break println!("{id}: {amount} from {from} to {to}"),
                Err(Error::Aborted(why)) => break println!("{id}: {why}"),
                Err(error) if error.is_retryable() || error.is_unknown() => {
                    eprintln!("{id}: {error}");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    // Ignore an error, because a session that isn't closed expires by itself.
    let _closed = client.close().await;
    Ok(())
}

async fn transfer(client: &Client, id: &str, from: &str, to: &str, amount: u64) -> Result<(), Error> {
    let accounts = client.namespace("accounts/").json::<u64>();
    let receipts = client.namespace("receipts/").json::<(String, String, u64)>();
    let transaction = client.transact(async |tx| {
        if tx.get(&receipts, id).await?.is_some() {
            return Ok(());
        }
        let (payer, payee) = tokio::try_join!(tx.get(&accounts, from), tx.get(&accounts, to))?;
        let left = payer.unwrap_or(OPENING_BALANCE).checked_sub(amount);
        tx.put(&accounts, from, left.ok_or_else(|| Error::abort("insufficient funds"))?)?;
        tx.put(&accounts, to, payee.unwrap_or(OPENING_BALANCE) + amount)?;
        tx.put(&receipts, id, (from.to_string(), to.to_string(), amount))
    });
    transaction.await
}
