//! Identifies the process and the host in which a role runs, to show which members would fail
//! together. Their addresses can't show that, because one host may have several names, and one
//! server may have several ports.

use std::fs;
use std::sync::LazyLock;

use synod_console::host_check::own_name;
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

/// A hash of the machine's identity and the network namespace, so that each container or pod counts
/// as a separate host. Returns `None` on systems other than Linux, which lack these files.
fn host_id() -> Option<u128> {
    // Prefer the boot id. The sandbox of Synod's systemd units hides it, so fall back to the
    // machine id. Add the host name to that id, because cloned images may share a machine id.
    let machine = fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .or_else(|_| fs::read_to_string("/etc/machine-id").map(|id| id + &own_name()));
    let network = fs::read_link("/proc/self/ns/net").ok()?;
    Some(wire::hash_of(&(machine.ok()?, network.to_str()?)))
}
