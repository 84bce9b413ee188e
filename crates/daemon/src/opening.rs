//! Opens a role's data directory, and waits for as long as a trouble that may pass is in the way.
//!
//! Each attempt begins with the path, like a new process: meanwhile a volume may be mounted there.

use std::cell::LazyCell;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use synod_journal::Directory;
use synod_journal::directory::LOCK;
use synod_journal::trouble::{Meaning, Trouble, patiently};
use synod_protocol::NodeId;

use crate::data::{Data, name_in, roles_in};
use crate::{Failure, Kind, Setup};

impl Setup {
    /// Locks the data directory at `path`, creating it when absent, and lets `read` recover from
    /// it. See also [`Setup::keeps_data`].
    pub fn open_data<T, E: Into<Trouble>>(
        self,
        path: &Path,
        mut read: impl FnMut(Directory) -> Result<T, E>,
    ) -> Result<(Setup, T), Failure> {
        let mut attempt = || {
            refuse_other_role(self.node, path)?;
            let directory = Directory::open(path)?;
            let data = Data::held_by(self.node, path.join(LOCK))?;
            let named =
                |Trouble { meaning, text }| Trouble::new(meaning, format!("{}: {text}", path.display()));
            Ok((data, read(directory).map_err(|error| named(error.into()))?))
        };
        let waiting = LazyCell::new(|| self.lifeline.then(end_with_input));
        let meaning = |trouble: &Trouble| {
            if trouble.meaning == Meaning::Passing {
                LazyCell::force(&waiting);
            }
            trouble.meaning
        };
        let (data, recovered) = patiently(Duration::MAX, meaning, &mut attempt)?;
        drop(waiting);
        Ok((Setup { data: Some(data), ..self }, recovered))
    }
}

/// While the result lives, the end of standard input ends the process at once. Recovery may be
/// interrupted anywhere (I16).
fn end_with_input() -> Arc<()> {
    let waiting = Arc::new(());
    let seen = Arc::downgrade(&waiting);
    synod_console::on_end_of_input(move || {
        if seen.strong_count() > 0 {
            synod_console::log::flush();
            std::process::exit(0);
        }
    });
    waiting
}

/// Fails if the directory has data, and all of it is another role's.
fn refuse_other_role(node: NodeId, path: &Path) -> Result<(), Trouble> {
    let (own, other) = if matches!(node, NodeId::Acceptor(_)) {
        (Kind::Acceptor, "a learner")
    } else {
        (Kind::Learner, "an acceptor")
    };
    let shown = path.display();
    match roles_in(path) {
        Ok(roles) if !roles.is_empty() && !roles.contains(&own) => {
            let name = name_in(&path.join(LOCK)).map(|name| format!(" ({name})")).unwrap_or_default();
            let text = format!(
                "{shown} is the directory of {other}{name}, not of {node}: nothing was changed; give {node} its own --data-dir"
            );
            Err(Trouble::new(Meaning::Wrong, text))
        }
        Err(error) if Meaning::of_read(&error) == Meaning::Passing => {
            Err(Trouble::new(Meaning::Passing, format!("can't list {shown}: {error}")))
        }
        // Opening it creates it, or tells what is wrong.
        Ok(_) | Err(_) => Ok(()),
    }
}
