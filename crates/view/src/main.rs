//! `synod-view`: serves the page or writes it into a folder, and judges students' programs.

#[cfg(all(unix, feature = "live"))]
mod cluster_choice;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand};
use synod_console::{Shutdown, fail, log, println};
use synod_view::judge::template::{Language, template};
use synod_view::judge::{JudgeOptions, MANUAL, Role, judge};
use synod_view::page::Contents;
use synod_view::server::{self, Site};
#[cfg(all(unix, feature = "live"))]
use {
    cluster_choice::ClusterChoice,
    synod_view::{demo, live::Live},
};

/// Visualize Paxos in the browser, with lessons, a sandbox and a live view of a cluster
#[derive(Debug, Parser)]
#[command(name = "synod-view", version)]
struct Flags {
    #[command(subcommand)]
    command: Command,
    /// Add the lessons in this directory, one per .toml file
    #[arg(long, global = true, value_name = "DIR")]
    lessons: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Serve the lessons and a sandbox, in which you step through Synod's real Paxos code
    Play(Port),
    /// Serve the lessons, the sandbox and a live view of a running cluster
    #[cfg(all(unix, feature = "live"))]
    Live {
        #[command(flatten)]
        cluster: ClusterChoice,
        #[command(flatten)]
        port: Port,
    },
    /// Start a temporary cluster on this host, and watch and kill its processes in the browser
    #[cfg(all(unix, feature = "live"))]
    Demo {
        /// The cluster file. The demo runs a copy of it on other ports
        #[arg(long, env = "SYNOD_CLUSTER", value_name = "FILE", default_value = "deploy/local.toml")]
        cluster: PathBuf,
        #[command(flatten)]
        port: Port,
    },
    /// Draw a workload's throughput and latency as an SVG, with the supervisor's faults
    #[cfg(all(unix, feature = "live"))]
    Plot(synod_view::plot::Plot),
    /// Export the lessons and the sandbox as a static website
    Site {
        /// The output directory
        dir: PathBuf,
        /// Path of synod_view.wasm [default: where a release or scripts/page.sh puts it]
        #[arg(long, value_name = "FILE")]
        wasm: Option<PathBuf>,
    },
    /// Test your own acceptor or proposer, written in any language, against the rules of Paxos
    #[command(after_long_help = MANUAL.lines().filter(|line| !line.starts_with('<') && !line.starts_with("```")).collect::<Vec<_>>().join("\n"), term_width = 0)]
    Judge {
        #[command(flatten)]
        options: JudgeOptions,
        /// If the program breaks a rule, show the failing run in the browser
        #[arg(long)]
        show: bool,
        #[command(flatten)]
        port: Port,
    },
    /// Print a skeleton program to complete and test with `synod-view judge`
    Template {
        /// The role that the program implements
        role: Role,
        /// The programming language
        language: Language,
    },
}

#[derive(Debug, Args)]
struct Port {
    /// Port to listen on at 127.0.0.1. 0 picks a free port
    #[arg(long, default_value_t = 7400)]
    port: u16,
}

fn main() -> ExitCode {
    let flags: Flags = synod_console::flags::parse();
    // For the judge, 1 means a broken rule.
    let failure = if matches!(flags.command, Command::Judge { .. }) { 2 } else { 1 };
    let serves = match flags.command {
        #[cfg(all(unix, feature = "live"))]
        Command::Plot(_) => false,
        Command::Judge { .. } | Command::Site { .. } | Command::Template { .. } => false,
        _ => true,
    };
    if serves {
        // The page is served whether or not somebody reads the messages.
        log::detach();
        log::detach_stdout();
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ended = runtime.map_err(anyhow::Error::from).and_then(|runtime| runtime.block_on(run(flags)));
    let code = ended.inspect_err(|error| fail("synod-view", error.as_ref())).unwrap_or(failure);
    log::flush();
    code.into()
}

/// Returns the exit code.
async fn run(Flags { command, lessons }: Flags) -> Result<u8> {
    let mut contents = Contents::new(lessons.as_deref())?;
    match command {
        Command::Play(port) => port.serve(&mut Shutdown::listen()?, contents, |site| site).await?,
        #[cfg(all(unix, feature = "live"))]
        Command::Live { cluster, port } => {
            let live = Live::new(cluster.find().await?, None);
            port.serve(&mut Shutdown::listen()?, contents, |site| site.watching(live)).await?;
        }
        #[cfg(all(unix, feature = "live"))]
        Command::Demo { cluster, port } => {
            // The demo's data and logs are readable for this user alone.
            rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
            let mut asked = Shutdown::listen()?;
            let started = asked.run_until_requested(demo::start(cluster)).await.transpose()?;
            let Some((layout, session)) = started else { return Ok(0) };
            let live = Live::new(layout.cluster.clone(), Some(session.clone()));
            let ended = tokio::select! {
                ended = port.serve(&mut asked, contents, |site| site.watching(live)) => ended,
                () = demo::work(&layout) => Ok(()),
            };
            session.stop().await;
            std::fs::remove_dir_all(&layout.data_dir)
                .with_context(|| format!("can't remove the demo's data in {}", layout.data_dir.display()))?;
            ended?;
        }
        #[cfg(all(unix, feature = "live"))]
        Command::Plot(plot) => plot.run().await?,
        Command::Site { dir, wasm } => {
            contents.write(&dir, wasm)?;
            println!(
                "Put {0} on any web server. To try it: python3 -m http.server -b 127.0.0.1 -d {0}",
                dir.display()
            );
        }
        Command::Judge { options, show, port } => {
            let report = judge(options).map_err(anyhow::Error::msg)?;
            println!("{report}");
            contents.run = report.trace().cloned();
            if show && contents.run.is_some() {
                port.serve(&mut Shutdown::listen()?, contents, |site| site).await?;
            } else if report.exit_code() == 1 {
                println!("To see these steps in the browser, add --show before the `--`.");
            }
            return Ok(report.exit_code());
        }
        Command::Template { role, language } => println!("{}", template(role, language)),
    }
    Ok(0)
}

impl Port {
    /// Serves until the program is asked to stop.
    async fn serve(
        self,
        asked: &mut Shutdown,
        contents: Contents,
        add: impl FnOnce(Site) -> Site,
    ) -> Result<()> {
        let Port { port } = self;
        let listener = server::listen(port)
            .await
            .with_context(|| format!("can't listen on port {port}\nhint: choose another port with --port"))?;
        let site = add(Site::new(&listener, contents)?);
        println!("Open {} in a browser. Press Ctrl-C to stop.", site.address());
        asked
            .run_until_requested(server::serve(listener, site))
            .await
            .unwrap_or(Ok(()))
            .context("the web server failed")
    }
}
