//! Example of a work queue: workers square the numbers under `jobs/`. A worker claims a job with a
//! leased key, so another worker can take over the job if the first worker dies. Each job is
//! completed exactly once.
//!
//! `synod put jobs/1 12; SYNOD_ENDPOINTS=127.0.0.1:7301 cargo run -p synod-client --example queue`

use std::time::Duration;

use synod_client::{Client, Error, tokio};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env().await?;
    loop {
        // After any error, `work` drops its lease, which releases all of its claims. This includes
        // a claim that was written although the write's outcome is unknown.
        if let Err(error) = work(&client).await {
            eprintln!("starts over: {error}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

async fn work(client: &Client) -> Result<(), Error> {
    let (jobs, results) =
        (client.namespace("jobs/").json::<u32>(), client.namespace("results/").json::<u64>());
    let claims = client.namespace("claims/").json::<String>();
    let lease = client.lease(Duration::from_secs(2)).await?;
    let (mut waiting, mut claimed) = tokio::try_join!(jobs.cache(), claims.cache())?;
    let me = lease.id().to_string();

    loop {
        // The caches may be stale, so they only suggest a job. The transactions check the actual
        // state.
        let free = waiting.entries().flatten().find(|job| matches!(claimed.get(&job.key), Ok(None)));
        let Some(job) = free else {
            tokio::select! { changed = waiting.changed() => changed?, changed = claimed.changed() => changed? }
            continue;
        };

        let claim = client.transact(async |tx| match tx.get(&claims, &job.key).await? {
            Some(_) => Ok(None),
            None => {
                let Some(number) = tx.get(&jobs, &job.key).await? else { return Ok(None) };
                tx.put_leased(&claims, &job.key, &me, lease.id()).map(|()| Some(number))
            }
        });
        let Some(number) = claim.await? else { continue };

        let square = u64::from(number).pow(2);
        let complete = client.transact(async |tx| {
            if tx.get(&claims, &job.key).await?.as_ref() != Some(&me) {
                return Err(Error::abort("the claim has expired"));
            }
            tx.delete(&jobs, &job.key);
            tx.delete(&claims, &job.key);
            tx.put(&results, &job.key, square)
        });
        complete.await?;
        println!("{}: {square}", job.key_str());
    }
}
