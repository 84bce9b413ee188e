//! The `synod` command: data goes to stdout, messages to stderr, and the exit code reports the
//! outcome. `cli` parses the arguments and dispatches to the groups of commands: `kv`,
//! `coordination`, `auth`, `backup` and `cluster`.

mod auth;
mod backup;
mod cli;
mod cluster;
mod coordination;
mod exit;
mod input;
mod invocation;
mod kv;
mod output;

use std::process::ExitCode;

use rustix::fs::Mode;
use rustix::process::umask;

fn main() -> ExitCode {
    synod_console::randomize_caps();
    // A backup has every value, so only this user may read it.
    umask(Mode::RWXG | Mode::RWXO);
    cli::run()
}
