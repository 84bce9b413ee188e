//! `synod-learner`: the learner's role in a daemon, with its storage engine. `synod-learner store`
//! checks a stopped learner's store. This file only wires the parts together.

mod commands {
    pub(crate) mod store;
}

use std::path::PathBuf;
use std::process::ExitCode;

use synod_daemon::{Arguments, Failure, RoleKind, Setup};
use synod_learner::daemon::{Engine, open};

use commands::store;

#[derive(Debug, clap::Parser)]
#[command(
    name = "synod-learner",
    version,
    about = "Synod's learner: applies the log, stores the keys and serves clients. To check its store, see \
         `synod-learner store --help`"
)]
struct Flags {
    #[command(flatten)]
    daemon: Arguments,
    /// Run as an observer: an extra learner for reads, which no quorum counts. N is an id that no
    /// learner and no other observer has. Also give --listen, unless the cluster file lists the
    /// observer under [[observers]]
    #[arg(long, env = "SYNOD_OBSERVER", value_name = "N", conflicts_with = "id", value_parser = synod_console::flags::id("l"))]
    observer: Option<u16>,
    /// Directory for this learner's state; created if missing. Each learner needs its own
    #[arg(long, env = "SYNOD_DATA_DIR", value_name = "DIR")]
    data_dir: PathBuf,
    /// Storage engine. `auto` keeps the engine that the directory already uses, starts a new one in
    /// memory, and switches to disk before memory runs out. `disk` permanently converts a directory
    /// of the memory engine
    #[arg(long, env = "SYNOD_ENGINE", value_enum, default_value_t = Engine::Auto)]
    engine: Engine,
}

fn main() -> ExitCode {
    synod_console::randomize_caps();
    synod_console::memory::fit_allocator();
    synod_console::reuse_large_buffers();
    if std::env::args_os().nth(1).is_some_and(|word| word == store::SUBCOMMAND) {
        return store::main(std::env::args_os());
    }
    synod_daemon::main(RoleKind::Learner, Flags::arguments, run)
}

impl Flags {
    fn arguments(&self) -> Arguments {
        Arguments { observer: self.observer, directory: Some(self.data_dir.clone()), ..self.daemon.clone() }
    }
}

fn run(flags: &Flags, setup: Setup) -> Result<(), Failure> {
    setup.clone().run_service(open(setup, &flags.data_dir, flags.engine)?)
}
