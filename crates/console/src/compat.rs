//! Aliases for items that earlier releases exported under other names. They keep external programs
//! compiling. Synod itself doesn't use them.

use crate::Shutdown;
use crate::cluster::{ClusterFileError, ClusterFlags};
pub use crate::{Shutdown as Stop, eprint as tell, randomize_caps as draw_caps};

/// The earlier name of [`file_limit`](crate::file_limit).
#[cfg(unix)]
pub mod files {
    pub use crate::file_limit::{TOO_MANY, admits, connection_limit as for_callers, raise_limit};
}

/// The earlier name of [`local_cluster`](crate::local_cluster).
pub mod own {
    pub use crate::local_cluster::{FILE, claim, directory, find};
}

/// The earlier name of [`host_check`](crate::host_check).
pub mod site {
    pub use crate::host_check::{host, is_allowed as is_own};
}

impl ClusterFlags {
    /// The earlier name of [`ClusterFlags::or_local`].
    pub fn or_own(self) -> Result<ClusterFlags, ClusterFileError> {
        self.or_local()
    }
}

impl Shutdown {
    /// The earlier name of [`Shutdown::watch_stdin`].
    pub fn hold_lifeline(&self) {
        self.watch_stdin();
    }

    /// The earlier name of [`Shutdown::is_listening`].
    pub fn is_awaited() -> bool {
        Shutdown::is_listening()
    }

    /// The earlier name of [`Shutdown::requested`].
    pub async fn asked(&mut self) {
        self.requested().await;
    }

    /// The earlier name of [`Shutdown::run_until_requested`].
    pub async fn before<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        self.run_until_requested(work).await
    }
}
