//! `synod-acceptor`: the acceptor's role and its journal in a daemon. `synod-acceptor journal`
//! inspects a journal offline. Nothing but wiring.

mod commands {
    pub(crate) mod journal;
}

use std::path::PathBuf;
use std::process::ExitCode;

use synod_daemon::{Arguments, Failure, RoleKind, Setup};

use commands::journal;

#[derive(Debug, clap::Parser)]
#[command(
    name = "synod-acceptor",
    version,
    about = "Synod's acceptor, which votes on values and syncs each vote to disk before it answers. To inspect \
        the votes, see `synod-acceptor journal --help`"
)]
struct Flags {
    #[command(flatten)]
    daemon: Arguments,
    /// Directory of this acceptor's journal; created if missing. Each acceptor has its own. Never
    /// start from a copy.
    #[arg(long, env = "SYNOD_DATA_DIR", value_name = "DIR")]
    data_dir: PathBuf,
}

fn main() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|word| word == journal::SUBCOMMAND) {
        return journal::main(std::env::args_os());
    }
    let arguments =
        |flags: &Flags| Arguments { directory: Some(flags.data_dir.clone()), ..flags.daemon.clone() };
    synod_daemon::main(RoleKind::Acceptor, arguments, run)
}

fn run(flags: &Flags, setup: Setup) -> Result<(), Failure> {
    setup.clone().run_service(synod_acceptor::daemon::open(setup, &flags.data_dir)?)
}
