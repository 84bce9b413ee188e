//! Backward compatibility: aliases that keep the public names of earlier releases compiling. No
//! other code of this workspace uses them.

use crate::io_errors::ErrorClass;
use crate::{BatchLocation, Disk, Error, Journal};
pub use crate::{BatchLocation as Place, ReplayResult as Verdict, TornTail as Cut};

/// The earlier name of [`fault_injection`](crate::fault_injection).
#[cfg(all(unix, debug_assertions))]
pub mod harsh {
    pub use crate::fault_injection::{DiskFaults as Manners, FaultyDisk as Harsh, FaultyFile as HarshFile};
}

/// The earlier name of [`io_errors`](crate::io_errors).
pub mod trouble {
    pub use crate::io_errors::{
        ClassifiedError as Trouble, ErrorClass as Meaning, is_full, is_missing,
        is_resource_exhausted as is_refusal, is_transient as may_pass, retry_transient as patiently,
    };
}

impl Error {
    /// The earlier name of [`Error::class`].
    #[must_use]
    pub fn meaning(&self) -> ErrorClass {
        self.class()
    }
}

impl<D: Disk> Journal<D> {
    /// The earlier name of [`Journal::last_location`].
    #[must_use]
    pub fn last_place(&self) -> Option<BatchLocation> {
        self.last_location()
    }

    /// The earlier name of [`Journal::preallocated_bytes`].
    #[must_use]
    pub fn room_bytes(&self) -> u64 {
        self.preallocated_bytes()
    }
}
