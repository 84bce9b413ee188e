//! `synod-view`: prints an address, and serves the page there.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand};
use rustix::fs::Mode;
use rustix::process::umask;
use synod_console::cluster::ClusterFlags;
use synod_console::{Stop, fail, println};
use synod_view::live::Live;
use synod_view::{demo, server};

/// See Paxos agree, in the browser: lessons, a cluster to play with, and a live one
#[derive(Debug, Parser)]
#[command(name = "synod-view", version)]
struct Flags {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Learn and play: the roles that ship, moved by hand
    Play(Port),
    /// The same, and watch a running cluster
    Live {
        #[command(flatten)]
        cluster: ClusterFlags,
        #[command(flatten)]
        port: Port,
    },
    /// The same with a new cluster on this host, whose processes can be killed in the browser
    Demo {
        /// The cluster file; if its ports are in use, other free ones are taken
        #[arg(long, env = "SYNOD_CLUSTER", value_name = "FILE", default_value = "deploy/local.toml")]
        cluster: PathBuf,
        #[command(flatten)]
        port: Port,
    },
}

#[derive(Debug, Args)]
struct Port {
    /// Port on 127.0.0.1; 0 takes any that is free
    #[arg(long, default_value_t = 7400)]
    port: u16,
}

fn main() -> ExitCode {
    // The demo's data and logs are readable for this user alone.
    umask(Mode::RWXG | Mode::RWXO);
    let flags = Flags::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ended = runtime.map_err(anyhow::Error::from).and_then(|runtime| runtime.block_on(run(flags.command)));
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            fail("synod-view", error.as_ref());
            ExitCode::FAILURE
        }
    }
}

async fn run(command: Command) -> Result<()> {
    let mut asked = Stop::listen()?;
    match command {
        Command::Play(Port { port }) => {
            asked.before(serve(port, None)).await.transpose()?;
        }
        Command::Live { cluster, port: Port { port } } => {
            let cluster = cluster.or_own()?.load(&[])?;
            asked.before(serve(port, Some(Live::new(cluster, None)))).await.transpose()?;
        }
        Command::Demo { cluster, port: Port { port } } => {
            let started = asked.before(demo::start(cluster)).await.transpose()?;
            let Some((layout, session)) = started else { return Ok(()) };
            let live = Live::new(layout.cluster.clone(), Some(session.clone()));
            let shown = asked.before(async {
                tokio::select! {
                    ended = serve(port, Some(live)) => ended,
                    () = demo::work(&layout) => Ok(()),
                }
            });
            let ended = shown.await.transpose();
            session.stop().await;
            std::fs::remove_dir_all(&layout.data_dir).context("cannot remove what the processes wrote")?;
            ended?;
        }
    }
    Ok(())
}

async fn serve(port: u16, live: Option<Live>) -> Result<()> {
    let listener =
        server::listen(port).await.with_context(|| format!("port {port}: choose another with --port"))?;
    let site = server::Site::new(&listener, live)?;
    println!("Open {} in a browser. Ctrl-C ends it.", site.address());
    server::serve(listener, site).await.context("the server ended")
}
