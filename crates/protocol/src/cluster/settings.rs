//! The `[settings]` table of the cluster file.
//!
//! To add a setting, add a field to [`Settings`] with its default, and its range to
//! `Settings::check`.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize;

use super::ClusterError;
use crate::membership::placement::Placement;
use crate::tuning::Tuning;
use crate::version::ClusterVersion;

/// A smaller `memory_bytes` is refused as a mistake, such as a value given in megabytes.
const MIN_MEMORY_BYTES: u64 = 16 << 20;
/// A smaller `scrub_bytes_per_s` is refused as a mistake.
const MIN_SCRUB_BYTES_PER_S: u64 = 64 << 10;

/// The values of `[settings]`. Missing keys have their default values.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Settings {
    /// The cluster version at which a new cluster starts.
    pub initial_cluster_version: ClusterVersion,
    /// Bytes of memory that a process may use, instead of the limit that the system reports. A flag
    /// or an environment variable can override it.
    pub memory_bytes: Option<u64>,
    /// If this is set, a server automatically replaces its own acceptor's disk: immediately if the
    /// disk is corrupt, and after this delay if it is empty. A flag or an environment variable can
    /// override it.
    #[serde(deserialize_with = "super::delay::deserialize_delay")]
    pub heal_after: Option<Duration>,
    /// Seconds between two scrubs, which reread a data directory to find corruption. With 0, the
    /// directory is scrubbed only on request.
    pub scrub_interval_s: u64,
    /// Bytes per second at which a scrub reads a data directory.
    pub scrub_bytes_per_s: u64,
    /// Milliseconds after which a request is logged as slow. 0 disables the slow request log.
    pub slow_request_ms: u64,
    /// Whether the slow request log includes keys.
    pub slow_request_keys: bool,
    /// Whether learners log every write.
    pub audit_log: bool,
    /// A learner keeps at least this many seconds of history, even if that exceeds the size limit
    /// `history_bytes`. The cluster file has no key for this field. The value is 0 if
    /// `history_bytes` is set explicitly, so that the size limit always applies. Otherwise it is
    /// 600.
    #[serde(skip)]
    pub history_s: u64,
    /// Whether `join_bytes_per_s`, which limits how fast a new learner fetches the state, is set
    /// explicitly. If so, the limit always applies. Otherwise it applies only while the cluster is
    /// busy.
    #[doc(hidden)]
    #[serde(skip)]
    pub has_join_rate: bool,
    /// The storage quota in bytes that a server gives to a cluster that it forms, or 0 for none. It
    /// comes from `--initial-quota-bytes`, and is not a key of the file.
    #[doc(hidden)]
    #[serde(skip)]
    pub initial_quota_bytes: u64,
    /// The `site` and `priority` keys from the members' tables.
    #[serde(skip)]
    pub placement: Placement,
    /// The keys of `[tuning]` whose values were too low or too high, and were clamped. Each is
    /// listed as `key = value`, with the clamped value. This field is not a key of the file.
    #[serde(skip)]
    pub clamped_tuning: Vec<String>,
    /// The keys of `[tuning]` that the file or an override sets explicitly.
    #[serde(skip)]
    given_tuning: BTreeSet<String>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            initial_cluster_version: ClusterVersion::NEWEST,
            memory_bytes: None,
            heal_after: None,
            scrub_interval_s: 24 * 60 * 60,
            scrub_bytes_per_s: 16 << 20,
            slow_request_ms: 300,
            slow_request_keys: false,
            audit_log: false,
            history_s: 600,
            has_join_rate: false,
            initial_quota_bytes: 0,
            placement: Placement::default(),
            clamped_tuning: Vec::new(),
            given_tuning: BTreeSet::new(),
        }
    }
}

impl Settings {
    /// The key of the memory limit. An [`Override`] normally sets a key of `[tuning]`, but may also
    /// set this key of `[settings]`.
    #[doc(hidden)]
    pub const MEMORY_KEY: &'static str = "memory_bytes";
    /// The key of the automatic disk replacement, which an override may also set.
    #[doc(hidden)]
    pub const HEAL_KEY: &'static str = "heal_after";
    /// The keys of the slow request log and the audit log, which an override may also set.
    #[doc(hidden)]
    pub const LOG_KEYS: [&'static str; 3] = ["slow_request_ms", "slow_request_keys", "audit_log"];
    /// The keys of the scrub's schedule and rate, which an override may also set.
    #[doc(hidden)]
    pub const SCRUB_KEYS: [&'static str; 2] = ["scrub_interval_s", "scrub_bytes_per_s"];

    /// Sets one of [`Settings::LOG_KEYS`] or [`Settings::SCRUB_KEYS`]. The error names the kind of
    /// value that the key needs.
    pub(super) fn set_key(&mut self, key: &str, value: &str) -> Result<(), &'static str> {
        let switch = match value {
            "true" | "1" => Ok(true),
            "false" | "0" => Ok(false),
            _ => Err("true or false"),
        };
        match key {
            "audit_log" => self.audit_log = switch?,
            "slow_request_keys" => self.slow_request_keys = switch?,
            "scrub_interval_s" => {
                self.scrub_interval_s = value.parse().or(Err("a whole number of seconds"))?
            }
            "scrub_bytes_per_s" => {
                self.scrub_bytes_per_s = value.parse().or(Err("a whole number of bytes"))?
            }
            _ => self.slow_request_ms = value.parse().or(Err("a whole number of milliseconds"))?,
        }
        Ok(())
    }

    /// Records which keys of `[tuning]` the file or an override sets.
    pub(super) fn note_given_tuning(&mut self, tuning: &toml::Table) {
        self.given_tuning = tuning.keys().cloned().collect();
        self.has_join_rate = tuning.contains_key("join_bytes_per_s");
        if tuning.contains_key("history_bytes") {
            self.history_s = 0;
        }
    }

    /// Shrinks the caches and buffers whose sizes aren't set explicitly, each to a fraction of
    /// `memory_bytes`, but not below a minimum. With 4 GiB or more, they all keep their default
    /// sizes.
    #[doc(hidden)]
    pub fn fit_tuning(&self, tuning: &mut Tuning, memory_bytes: u64) {
        // Each buffer gets `memory_bytes / divisor`, but at least `least_mib` MiB. The minimum
        // leaves space for the largest messages, and for the data that a peer with more memory may
        // have in flight.
        for (key, size, divisor, least_mib) in [
            // `held_bytes` limits the memory for one user's requests and watches, and clients
            // notice when it is lowered. So it shrinks only if it exceeds half of the memory.
            ("held_bytes", &mut tuning.held_bytes, 2, 64),
            ("engine_cache_bytes", &mut tuning.engine_cache_bytes, 16, 8),
            ("retained_bytes", &mut tuning.retained_bytes, 16, 16),
            ("peer_queue_bytes", &mut tuning.peer_queue_bytes, 32, 32),
            ("queue_bytes", &mut tuning.queue_bytes, 64, 16),
            ("inbound_bytes", &mut tuning.inbound_bytes, 64, 8),
            ("learner_buffer_bytes", &mut tuning.learner_buffer_bytes, 64, 8),
        ] {
            if !self.given_tuning.contains(key) {
                *size = u64::max(memory_bytes / divisor, least_mib << 20).min(*size);
            }
        }
    }

    /// Refuses values that are out of their range.
    pub(super) fn check(&self) -> Result<(), ClusterError> {
        if let Some(value @ ..MIN_MEMORY_BYTES) = self.memory_bytes {
            let needed = format!("{MIN_MEMORY_BYTES} or more, in bytes");
            return Err(ClusterError::Number { key: Settings::MEMORY_KEY.into(), value, needed });
        }

        if let value @ ..MIN_SCRUB_BYTES_PER_S = self.scrub_bytes_per_s {
            let needed = format!("{MIN_SCRUB_BYTES_PER_S} or more, in bytes");
            return Err(ClusterError::Number { key: "scrub_bytes_per_s".into(), value, needed });
        }

        let (min, max) = (ClusterVersion::V1, ClusterVersion::NEWEST);
        if (min..=max).contains(&self.initial_cluster_version) {
            return Ok(());
        }
        Err(ClusterError::Number {
            key: "[settings] initial_cluster_version".into(),
            value: self.initial_cluster_version.number().into(),
            needed: format!("between {min} and {max}"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cluster;
    use crate::cluster::Override;

    /// The settings of a file that ends with these tables.
    fn parse(rest: &str, overrides: &[Override]) -> Result<Settings, ClusterError> {
        let members = crate::cluster::tables((1, 1, 1), |node| format!("{node}:1"));
        Ok(Cluster::parse(&format!("name = 'x'\n{members}{rest}"), overrides)?.settings)
    }

    #[test]
    fn an_explicit_history_bytes_is_the_only_limit_even_if_it_equals_the_default() {
        let history_s = |tuning: &str, key: &str| {
            let overrides = [Override { source_name: "--set".into(), key: key.into(), value: "9".into() }];
            parse(&format!("[tuning]\n{tuning}"), &overrides).unwrap().history_s
        };
        assert_eq!(history_s("heal_bytes = 9", "pin_bytes"), 600);
        assert_eq!(history_s("history_bytes = 134217728", "pin_bytes"), 0);
        assert_eq!(history_s("", "history_bytes"), 0);
    }

    #[test]
    fn only_the_sizes_that_are_not_given_shrink_with_the_memory() {
        let settings = parse("[tuning]\nretained_bytes = 268435456", &[]).unwrap();
        let fitted = |memory_bytes| {
            let mut tuning = Tuning::default();
            settings.fit_tuning(&mut tuning, memory_bytes);
            tuning
        };
        assert_eq!(fitted(4 << 30), Tuning::default());
        assert_eq!(fitted(1 << 30).engine_cache_bytes, 64 << 20);
        assert_eq!(fitted(1 << 30).retained_bytes, 256 << 20, "a given size is obeyed");
        assert_eq!(fitted(512 << 20).held_bytes, Tuning::default().held_bytes);
        assert!(fitted(0).queue_bytes >= crate::codec::CAP_CLIENT as u64);
    }

    #[test]
    fn memory_bytes_is_overridden_like_tuning_and_may_exceed_four_gibibytes() {
        let memory = |value: &str| {
            let set =
                [Override { source_name: "--set".into(), key: "memory_bytes".into(), value: value.into() }];
            parse("[settings]\nmemory_bytes = 99000000", &set).map(|it| it.memory_bytes)
        };
        assert_eq!(memory("8589934592").unwrap(), Some(8 << 30));
        for wrong in ["512", "1G", "-1", ""] {
            assert!(memory(wrong).unwrap_err().to_string().contains("memory_bytes"), "{wrong}");
        }
    }

    #[test]
    fn tuning_outside_its_effective_range_is_clamped_and_named() {
        let tables = crate::cluster::tables((1, 1, 1), |node| format!("{node}:1"));
        let tuning = "[tuning]\nelection_timeout_ms = 5\nqueue_bytes = 1\nseal_ms = 1\nheal_ms = 1";
        let file = format!("name = \"x\"\n{tables}{tuning}");
        assert_eq!(Cluster::parse(&file, &[]).unwrap().tuning.times.election_timeout_ms, 50);
        let clamped = Cluster::parse(&file, &[]).unwrap().settings.clamped_tuning;
        assert_eq!(clamped, ["election_timeout_ms = 50", "queue_bytes = 6291456"]);
    }

    #[test]
    fn settings_have_defaults_and_are_checked_with_the_rest_of_the_file() {
        let tables = crate::cluster::tables((1, 1, 1), |node| format!("{node}:1"));
        let file = |line: &str| format!("name = \"x\"\n{tables}[settings]\n{line}");
        assert_eq!(Cluster::parse(&file(""), &[]).unwrap().settings, Settings::default());
        let older = file("initial_cluster_version = 2");
        assert_eq!(Cluster::parse(&older, &[]).unwrap().settings.initial_cluster_version, ClusterVersion::V2);
        for (line, named) in [
            ("initial_cluster_version = 0", "between 1 and"),
            ("initial_cluster_version = 99", "between 1 and"),
            ("scrub_bytes_per_s = 0", "65536 or more"),
            ("initial_version = 2", "initial_cluster_version"),
        ] {
            let error = Cluster::parse(&file(line), &[]).unwrap_err().to_string();
            assert!(error.contains(named), "{error}");
        }
    }
}
