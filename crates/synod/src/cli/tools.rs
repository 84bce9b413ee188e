//! The commands that need no cluster file: `verify-backup`, `ready`, `completions` and `man`.

use std::io::Write;
use std::path::PathBuf;

use anyhow::Context;
use clap::Subcommand;
use clap_complete::Shell;
use synod_console::Output;

use super::Arguments;
use crate::backup::VerifyBackup;
use crate::cluster::ready::Ready;
use crate::exit::Exit;

#[derive(Debug, Subcommand)]
pub(super) enum Tool {
    VerifyBackup(VerifyBackup),
    Ready(Ready),
    /// Print a shell completion script
    Completions {
        /// The shell
        shell: Shell,
    },
    /// Write manual pages, one for each command
    Man {
        /// The output directory, such as ~/.local/share/man/man1; created if it is missing
        directory: PathBuf,
    },
}

impl Tool {
    pub(super) fn run(self) -> anyhow::Result<Exit> {
        match self {
            Tool::VerifyBackup(verify) => return verify.run(),
            Tool::Ready(ready) => return ready.run(),
            Tool::Completions { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut Arguments::with_examples(), "synod", &mut script);
                Output.write_all(&script)?;
            }
            Tool::Man { directory } => {
                std::fs::create_dir_all(&directory)
                    .and_then(|()| clap_mangen::generate_to(Arguments::with_examples(), &directory))
                    .with_context(|| format!("cannot write manual pages to {}", directory.display()))?;
            }
        }
        Ok(Exit::Ok)
    }
}
