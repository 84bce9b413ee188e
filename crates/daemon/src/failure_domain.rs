//! Identifies the process and the host in which a role runs. Addresses can't show which members
//! fail together, because one host may have several names, and one server several ports.

use std::fs;
use std::sync::LazyLock;

use synod_link::host::{self, Host};
use synod_protocol::{FailureDomain, wire};

/// The failure domain of the calling role.
pub(crate) fn current() -> FailureDomain {
    static REAL: LazyLock<FailureDomain> =
        LazyLock::new(|| FailureDomain { process: Some(host::random()), host: host_id() });

    if host::is_virtual() {
        return FailureDomain { process: None, host: Some(wire::hash_of(&Host::current().address())) };
    }
    *REAL
}

/// A hash of the running kernel and the network namespace, so that a container or pod counts as a
/// host. `/etc/machine-id` wouldn't do, since cloned images share it. Only Linux has these files.
fn host_id() -> Option<u128> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let network = fs::read_link("/proc/self/ns/net").ok()?;
    Some(wire::hash_of(&(boot, network.to_str()?)))
}
