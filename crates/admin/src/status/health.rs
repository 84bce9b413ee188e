//! The health of processes: software versions, certificate expiry, and the state of their disks.

use std::collections::BTreeMap;
use std::fmt::{Display, Formatter, Result};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::Serialize;
use synod_link::EXPIRY_WARNING_DAYS;
use synod_protocol::Size;
use synod_protocol::trace::events::TraceReply;

use super::ClusterStatus;
use super::diagnosis::Diagnosis;

const DAY_S: u64 = 24 * 60 * 60;

/// The health of a process, independent of its role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Health {
    /// Its software version.
    pub version: String,
    /// Free space on its disk in bytes, if it has one.
    pub free_bytes: Option<u64>,
    /// The duration of its slowest sync since it started, in microseconds.
    pub slowest_sync_us: Option<u64>,
    /// The first expiry among the certificates that it relies on, in seconds since 1970. Absent
    /// without TLS.
    pub certified_until: Option<u64>,
    /// Whether its disk takes no writes.
    pub is_read_only: bool,
    /// Whether its data directory is in memory, and so is lost when the host stops.
    pub is_in_memory: bool,
}

impl Health {
    /// What is wrong with its disk.
    pub(super) fn disk_problem(&self) -> Option<String> {
        let problems = [
            (self.is_read_only, "its disk is read-only"),
            (self.is_in_memory, "its data is in memory (tmpfs), and is lost when its host stops"),
        ];
        problems.into_iter().find(|(has, _)| *has).map(|(_, text)| text.into())
    }
}

impl From<TraceReply> for Health {
    fn from(TraceReply { counts, health, .. }: TraceReply) -> Health {
        Health {
            version: health.version,
            free_bytes: health.free_bytes,
            slowest_sync_us: counts.synced.quantile_us(1.0),
            certified_until: health.certified_until,
            is_read_only: health.is_read_only,
            is_in_memory: health.is_in_memory,
        }
    }
}

fn in_days(days: u64) -> String {
    format!("{days} day{}", if days == 1 { "" } else { "s" })
}

/// The lines of `synod status` that summarize the health of all processes that answered.
pub(super) struct Summary<'a>(pub(super) &'a ClusterStatus, pub(super) &'a Diagnosis);

impl Display for Summary<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let all =
            || self.0.processes.iter().filter_map(|process| Some((&process.id, process.health.as_ref()?)));
        let mut versions: Vec<_> = all().map(|(_, health)| health.version.as_str()).collect();
        versions.sort_unstable();
        versions.dedup();
        if versions.is_empty() {
            return Ok(());
        }
        write!(f, "software   version {}, ", versions.join(" and "))?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).as_ref().map_or(0, Duration::as_secs);
        let in_use = all().filter_map(|(id, health)| Some((health.certified_until?, id)));
        let mut ends: Vec<_> =
            in_use.chain(self.0.certificates.iter().map(|(file, end)| (*end, file))).collect();
        ends.sort_unstable();
        match ends.first() {
            Some((end, id)) => {
                let when = match end.checked_sub(now) {
                    Some(left_s) => format!("expires in {}", in_days(left_s / DAY_S)),
                    None => "has expired".into(),
                };
                let links =
                    if self.1.has_plain_links { "not encrypted between members" } else { "encrypted" };
                writeln!(f, "connections {links}; the first certificate {when} ({id})")?;
            }
            None => writeln!(f, "connections not encrypted")?,
        }
        let mut ending = BTreeMap::<_, Vec<&str>>::new();
        for (end, owner) in ends.iter().filter(|(end, _)| *end < now + EXPIRY_WARNING_DAYS * DAY_S) {
            ending.entry(end.checked_sub(now).map(|left| left / DAY_S)).or_default().push(owner);
        }
        for (days, owner) in ending {
            let when = days.map_or("have expired".into(), |days| format!("expire in {}", in_days(days)));
            let advice = "renew them with `synod admin certificates` or with their issuer, and copy them to the hosts. \
                          Each process's log names the certificate or CA";
            writeln!(f, "warning    these certificates {when}: {}; {advice}", owner.join(", "))?;
        }
        for (warning, nodes) in &self.1.warnings {
            writeln!(f, "warning    {}: {warning}", nodes.join(", "))?;
        }
        let fullest = all().filter_map(|(id, health)| Some((health.free_bytes?, id))).min();
        if let Some((free_bytes, full)) = fullest {
            let syncs = self.1.describe_syncs();
            writeln!(f, "disks      {syncs}least free space {} ({full})", Size(free_bytes))?;
        }
        super::scrubs::write(f, &self.1.scrubs, now)?;
        self.1.write_memory(f)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn one_day_is_singular() {
        assert_eq!([0, 1, 2].map(super::in_days), ["0 days", "1 day", "2 days"]);
    }
}
