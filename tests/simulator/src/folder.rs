//! A real directory for a simulated learner whose keys lie on disk: the disk engine writes its
//! files itself, and to no other place.
//!
//! Directories lie beside the running program, and so under `target/`. They are gone when the run
//! ends. Their names differ from run to run, so nothing that a run tells may hold them.

use std::fmt::Display;
use std::fs;
use std::io;
use std::path::Path;

use synod_journal::directory::LOCK;
use tempfile::TempDir;

/// A directory, removed with all its files when this is dropped.
#[derive(Debug)]
pub(crate) struct Folder {
    /// Whose it is, for people who look at `target/` during a run.
    name: String,
    directory: TempDir,
}

impl Folder {
    /// An empty one.
    pub(crate) fn new(name: String) -> Folder {
        let made = || {
            let program = std::env::current_exe()?;
            let parent = program.with_file_name("simulated");
            fs::create_dir_all(&parent)?;
            TempDir::with_prefix_in(format!("{name}-"), parent)
        };
        let directory = made().unwrap_or_else(|error| {
            panic!("can't make a directory for {name} beside the simulator's program: {error}")
        });
        Folder { name, directory }
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// What the engine says, without the directory's name.
    pub(crate) fn unnamed(&self, said: &dyn Display) -> String {
        said.to_string().replace(&*self.path().to_string_lossy(), &self.name)
    }

    /// What a process leaves here if it is killed now. Nobody changes a file of the engine once it
    /// has its name, so both directories can share them.
    pub(crate) fn copy(&self) -> Folder {
        let copy = Folder::new(self.name.clone());
        link_all(self.path(), copy.path())
            .unwrap_or_else(|error| panic!("can't copy the directory of {}: {error}", self.name));
        copy
    }
}

/// Gives all files in `from` a second name in `to`, except the lock.
fn link_all(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            fs::create_dir(&copy)?;
            link_all(&entry.path(), &copy)?;
        } else if entry.file_name() != LOCK {
            fs::hard_link(entry.path(), copy)?;
        }
    }
    Ok(())
}
