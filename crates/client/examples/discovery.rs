//! Example of service discovery: keeps this instance registered while it runs, and prints all
//! registered instances.
//!
//! `SYNOD_ENDPOINTS=127.0.0.1:7301 cargo run -p synod-client --example discovery web-1 10.0.0.1:80`

use std::net::SocketAddr;
use std::time::Duration;

use synod_client::{Client, Error, Json, Namespace, tokio};

type Services = Namespace<Json<SocketAddr>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let (name, address) = arguments.next().zip(arguments.next()).ok_or("usage: discovery NAME IP:PORT")?;
    let client = Client::from_env().await?.with_deadline(Duration::MAX);
    let services = client.namespace("services/").json();
    tokio::try_join!(register(&services, &name, address.parse()?), print_instances(&services))?;
    Ok(())
}

async fn register(services: &Services, name: &str, address: SocketAddr) -> Result<(), Error> {
    loop {
        let registered = async {
            let lease = services.client().lease(Duration::from_secs(2)).await?;
            services.put_leased(name, address, lease.id()).await?;
            // Register again if the lease ends. The lease survives an outage of the cluster, but
            // not a long pause of this process.
            lease.ended().await;
            Ok::<_, Error>(())
        };
        // Registering twice is harmless, so retry even after an unknown outcome.
        if let Err(error) = registered.await {
            eprintln!("registers again: {error}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

async fn print_instances(services: &Services) -> Result<(), Error> {
    let mut instances = services.cache().await?;
    loop {
        let all = instances.entries().flatten().map(|entry| format!("{}={}", entry.key_str(), entry.value));
        println!("instances: [{}]", Vec::from_iter(all).join(" "));
        instances.changed().await?;
    }
}
