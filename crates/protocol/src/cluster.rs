//! The cluster file: the processes and their addresses, the limits that are fixed at formation, and
//! the tuning numbers.
//!
//! The file lists the members at formation. After a reconfiguration its addresses are only seeds
//! from which a process discovers the current roster ([`Cluster::with_rosters`]). Unknown keys are
//! refused, and each error says what to do. Upholds a part of S12: the cluster id and every hello
//! contain a hash of the [`Limits`].

mod delay;
mod file;
mod identity;
mod nodes;
mod open_port;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

pub use open_port::OpenPort;
use serde::Deserialize;

use crate::codec;
use crate::ids::{AcceptorId, LearnerId, NodeId, ProposerId};
pub use crate::limits::Limits;
use crate::limits::MAX_VALUE_BYTES;
use crate::membership::placement::{Location, Placement, Site};
use crate::quorum::{QuorumError, QuorumSystem};
use crate::transport::timeouts::{RoundTrips, Timeouts};
use crate::tuning::{RETIRED, Tuning};
use crate::version::ClusterVersion;
#[doc(hidden)]
pub use delay::{TimeUnits, parse_delay, parse_duration, parse_ns};
pub use file::{ReadError, tables};
#[doc(hidden)]
pub use identity::Identity;
use nodes::{check_address, nodes};
pub use nodes::{is_loopback, is_vacant, port_of};
pub use settings::Settings;

/// The cluster file's content, which every process knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// The cluster's human-readable name.
    pub name: String,
    /// The number of the roster that these members come from: 1 at formation.
    pub members: u64,
    /// `host:port` of each acceptor.
    pub acceptors: BTreeMap<AcceptorId, String>,
    /// `host:port` of each proposer.
    pub proposers: BTreeMap<ProposerId, String>,
    /// `host:port` of each configured learner.
    pub learners: BTreeMap<LearnerId, String>,
    /// `host:port` of observers: extra learners for reads. Observers outside the file may join too.
    pub observers: BTreeMap<LearnerId, String>,
    /// `host:port` of the gateways, where etcd's clients connect.
    pub gateways: Vec<String>,
    /// The directory with the certificates for etcd's clients, if it differs from the cluster's.
    pub gateway_tls: Option<PathBuf>,
    /// Quorum sizes over the acceptors.
    pub quorums: QuorumSystem,
    /// Limits that determine whether a command is refused.
    pub limits: Limits,
    /// Settings that may differ between processes.
    pub tuning: Tuning,
    /// Retired keys found in `[tuning]`. They are ignored: those timeouts derive from round trips.
    pub retired: Vec<String>,
    /// How connections are protected.
    pub protection: Protection,
    /// The table `[settings]`, with the members' sites and priorities.
    pub settings: Settings,
    /// Which running cluster this process belongs to, and its key. It isn't part of the file.
    #[doc(hidden)]
    pub identity: Identity,
}

/// How connections between processes are protected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Protection {
    /// Plaintext, and therefore only on loopback addresses.
    #[default]
    OwnHost,
    /// Plaintext between hosts too, where the network can read and change the data. Only
    /// `--insecure` sets it, never the file.
    Insecure,
    /// By TLS, with the certificates in this directory: `tls` in the file.
    Tls(PathBuf),
}

/// Why a cluster file was refused.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// Not TOML, an unknown key, or a value of the wrong type.
    #[error("{0}")]
    Syntax(#[from] toml::de::Error),
    /// An id of 0, or an id that is used twice.
    #[error("[[{table}]] has id {id} {what}; ids are whole numbers from 1, each used once")]
    Id {
        /// The table.
        table: &'static str,
        /// The id.
        id: u16,
        /// What is wrong with it.
        what: &'static str,
    },
    /// An address that isn't `host:port`, or that is used twice.
    #[error("address {address:?} of {whose} {what}")]
    Address {
        /// The process that has this address.
        whose: String,
        /// The address.
        address: String,
        /// What is wrong with it.
        what: &'static str,
    },
    /// A table without entries.
    #[error("a cluster needs at least one [[{0}]] entry with an id and an address")]
    Missing(&'static str),
    /// An observer with the id of a learner.
    #[error("[[observers]] has id {}, which a learner already uses; give the observer another id", .0.0)]
    Observer(LearnerId),
    /// Impossible quorum sizes.
    #[error("[quorum]: {0}")]
    Quorum(#[from] QuorumError),
    /// A number out of its range.
    #[error("{key} = {value} is invalid: it must be {needed}")]
    Number {
        /// The key with its table.
        key: String,
        /// The number.
        value: u64,
        /// What it must be.
        needed: String,
    },
    /// An override of a tuning key that doesn't exist, or isn't a number.
    #[error("{source_name}: {what}; `--help` lists the keys of [tuning] with their units")]
    Override {
        /// Where the override came from.
        source_name: String,
        /// What is wrong with it.
        what: String,
    },
}

/// A tuning value from a flag or the environment. It takes precedence over the file's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Override {
    /// Where it came from, for the error: `--set`, `SYNOD_THRIFTY_MS`, ...
    pub source_name: String,
    /// A key of `[tuning]`.
    pub key: String,
    /// The number, as text.
    pub value: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    name: String,
    #[serde(default = "first_roster")]
    members: u64,
    tls: Option<PathBuf>,
    gateway_tls: Option<PathBuf>,
    #[serde(default)]
    gateways: Vec<String>,
    quorum: Option<Quorum>,
    #[serde(default)]
    limits: Limits,
    #[serde(default)]
    tuning: toml::Table,
    #[serde(default)]
    settings: Settings,
    #[serde(default)]
    acceptors: Vec<Node>,
    #[serde(default)]
    proposers: Vec<Node>,
    #[serde(default)]
    learners: Vec<Node>,
    #[serde(default)]
    observers: Vec<Node>,
}

fn first_roster() -> u64 {
    1
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Quorum {
    phase1: usize,
    phase2: usize,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Node {
    id: u16,
    address: String,
    site: Option<Site>,
    priority: Option<u32>,
}

impl File {
    /// The members' sites and priorities.
    fn placement(&self) -> Result<Placement, ClusterError> {
        type Table<'a> = (&'a [Node], fn(u16) -> NodeId);
        let tables: [Table<'_>; 4] = [
            (&self.acceptors, |id| AcceptorId(id).into()),
            (&self.proposers, |id| ProposerId(id).into()),
            (&self.learners, |id| LearnerId(id).into()),
            (&self.observers, |id| LearnerId(id).into()),
        ];
        let nodes = tables.into_iter().flat_map(|(nodes, id)| nodes.iter().map(move |it| (id(it.id), it)));
        let locations = nodes.map(|(node, Node { site, priority, .. })| match (node, priority) {
            (NodeId::Proposer(_), _) | (_, None) => Ok((node, Location::new(site.clone(), *priority))),
            (_, Some(priority)) => Err(ClusterError::Number {
                key: format!("priority of {node}"),
                value: (*priority).into(),
                needed: "omitted, because only proposers have a priority".into(),
            }),
        });
        locations.collect()
    }
}

impl Cluster {
    /// Parses a cluster file. `overrides` take precedence over its `[tuning]`, and later overrides
    /// over earlier ones. Paths of certificate directories are not resolved.
    pub fn parse(text: &str, overrides: &[Override]) -> Result<Cluster, ClusterError> {
        let mut file: File = toml::from_str(text)?;
        file.settings.placement = file.placement()?;
        for setting in overrides {
            apply_override(&mut file.tuning, &mut file.settings, setting)?;
        }
        file.settings.note_given_tuning(&file.tuning);
        let retired = RETIRED.iter().filter(|key| file.tuning.remove(**key).is_some());
        let retired: Vec<String> = retired.map(|key| key.to_string()).collect();
        let mut tuning: Tuning = file.tuning.try_into()?;
        let acceptors = nodes("acceptors", file.acceptors, AcceptorId, &mut BTreeSet::new())?;
        let proposers = nodes("proposers", file.proposers, ProposerId, &mut BTreeSet::new())?;
        let mut addresses = BTreeSet::new();
        let learners = nodes("learners", file.learners, LearnerId, &mut addresses)?;
        let observers = if file.observers.is_empty() {
            BTreeMap::new()
        } else {
            nodes("observers", file.observers, LearnerId, &mut addresses)?
        };
        addresses.extend(acceptors.values().chain(proposers.values()).cloned());
        for address in &file.gateways {
            check_address("a gateway", address, &mut addresses)?;
        }
        if let Some(id) = observers.keys().copied().find(|id| learners.contains_key(id)) {
            return Err(ClusterError::Observer(id));
        }
        let quorums = match file.quorum {
            Some(Quorum { phase1, phase2 }) => {
                QuorumSystem::flexible(acceptors.keys().copied(), phase1, phase2)?
            }
            None => QuorumSystem::majority(acceptors.keys().copied())?,
        };
        check_numbers(&file.limits, &tuning)?;
        file.settings.clamped_tuning = tuning.clamp_to_effective();
        tuning.times = Timeouts::new(tuning.election_timeout_ms, RoundTrips::default());
        file.settings.check()?;
        let cluster = Cluster {
            name: file.name,
            members: file.members,
            acceptors,
            proposers,
            learners,
            observers,
            gateways: file.gateways,
            gateway_tls: file.gateway_tls,
            quorums,
            limits: file.limits,
            tuning,
            retired,
            protection: file.tls.map_or(Protection::OwnHost, Protection::Tls),
            settings: file.settings,
            identity: Identity::default(),
        };
        if cluster.settings.initial_cluster_version < ClusterVersion::V4
            && let Some((node, address)) = cluster.shared_address()
        {
            let what = "is used twice, which needs an initial_cluster_version of 4 or more";
            return Err(ClusterError::Address { whose: node.to_string(), address: address.into(), what });
        }
        Ok(cluster)
    }

    /// Hash of the limits, which are fixed at formation.
    pub fn limits_hash(&self) -> u64 {
        self.limits.digest()
    }
}

fn apply_override(
    tuning: &mut toml::Table,
    settings: &mut Settings,
    setting: &Override,
) -> Result<(), ClusterError> {
    let refuse = |what| ClusterError::Override { source_name: setting.source_name.clone(), what };
    if setting.key == Settings::MEMORY_KEY {
        let no_number =
            |_| refuse(format!("{} = {:?} isn't a whole number of bytes", setting.key, setting.value));
        settings.memory_bytes = Some(setting.value.trim().parse::<u64>().map_err(no_number)?);
        return Ok(());
    }

    if Settings::LOG_KEYS.iter().chain(&Settings::SCRUB_KEYS).any(|key| *key == setting.key) {
        let set = settings.set_key(&setting.key, setting.value.trim());
        return set.map_err(|needed| refuse(format!("{} = {:?} isn't {needed}", setting.key, setting.value)));
    }

    if setting.key == Settings::HEAL_KEY {
        settings.heal_after =
            parse_delay(&setting.value).map_err(|why| refuse(format!("{}: {why}", setting.key)))?;
        return Ok(());
    }

    if !Tuning::KEYS.iter().map(|(key, _, _)| key).chain(RETIRED).any(|key| *key == setting.key) {
        return Err(refuse(format!("there is no tuning key {:?}", setting.key)));
    }
    let number: u32 = setting.value.trim().parse().map_err(|_| {
        refuse(format!("{} = {:?} isn't a whole number from 0 to {}", setting.key, setting.value, u32::MAX))
    })?;
    tuning.insert(setting.key.clone(), toml::Value::Integer(number.into()));
    Ok(())
}

fn check_numbers(limits: &Limits, tuning: &Tuning) -> Result<(), ClusterError> {
    let number =
        |key: &str, value, needed: String| Err(ClusterError::Number { key: key.into(), value, needed });
    if let Some((key, value, min)) = tuning.too_small().first() {
        return number(&format!("[tuning] {key}"), *value, format!("{min} or more"));
    }
    let max_chunk = (codec::CAP_PEER / 4) as u64;
    for (key, value) in [
        ("chunk_bytes", tuning.chunk_bytes),
        ("batch_bytes", tuning.batch_bytes),
        ("window_bytes", tuning.window_bytes),
        ("heal_bytes", tuning.heal_bytes),
    ] {
        if value > max_chunk {
            return number(
                &format!("[tuning] {key}"),
                value,
                format!("{max_chunk} or less, to fit into one network message"),
            );
        }
    }
    let ranges = [
        ("key_bytes", limits.key_bytes, 1, 64 << 10),
        ("value_bytes", limits.value_bytes, 1, MAX_VALUE_BYTES),
        ("session_window", limits.session_window, 1, 1 << 20),
        ("sessions", limits.sessions, 1, 10_000_000),
    ];
    for (key, value, min, max) in ranges {
        if value < min || value > max {
            return number(&format!("[limits] {key}"), value, format!("between {min} and {max}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: &str = r#"
        name = "small"
        [[acceptors]]
        id = 1
        address = "127.0.0.1:7101"
        [[proposers]]
        id = 1
        address = "127.0.0.1:7201"
        [[learners]]
        id = 1
        address = "127.0.0.1:7301"
    "#;

    fn refused(text: &str) -> String {
        Cluster::parse(text, &[]).unwrap_err().to_string()
    }

    #[test]
    fn a_small_file_has_all_defaults() {
        let cluster = Cluster::parse(SMALL, &[]).unwrap();
        assert_eq!((cluster.quorums.phase1(), &cluster.tuning), (1, &Tuning::default()));
        assert_eq!(cluster.address(AcceptorId(1).into()), Some("127.0.0.1:7101"));
        assert_eq!(cluster.nodes().count(), 3);
    }

    #[test]
    fn overrides_win_and_unknown_keys_are_refused() {
        let setting = |key: &str, value: &str| Override {
            source_name: "--set".into(),
            key: key.into(),
            value: value.into(),
        };
        let cluster =
            Cluster::parse(SMALL, &[setting("heal_bytes", "5"), setting("heal_bytes", "7")]).unwrap();
        assert_eq!(cluster.tuning.heal_bytes, 7);
        for (key, value) in [("heal", "5"), ("heal_bytes", "all"), ("heal_bytes", "-1"), ("heal_bytes", "0")]
        {
            assert!(Cluster::parse(SMALL, &[setting(key, value)]).is_err(), "{key}={value}");
        }
    }

    #[test]
    fn an_old_file_still_works_and_its_ignored_keys_are_listed() {
        let file = format!("{SMALL}\n[tuning]\nprobe_ms = 9\nheal_bytes = 9\nsettle_ms = 1");
        let cluster = Cluster::parse(&file, &[]).unwrap();
        assert_eq!(
            (cluster.retired, cluster.tuning.heal_bytes),
            (vec!["probe_ms".into(), "settle_ms".into()], 9)
        );
    }

    #[test]
    fn mistakes_are_named() {
        assert!(refused(&SMALL.replace("name", "nam")).contains("nam"));
        let shared = SMALL.replace("7201", "7101");
        assert!(Cluster::parse(&shared, &[]).unwrap().shared_address().is_some());
        assert!(
            refused(&format!("{shared}\n[settings]\ninitial_cluster_version = 3")).contains("used twice")
        );
        let second = format!("{SMALL}\n[[acceptors]]\nid = 9\naddress = \"127.0.0.1:7101\"");
        assert!(refused(&second).contains("used twice"));
        assert!(refused(&SMALL.replace("127.0.0.1:7301", "nowhere")).contains("host:port"));
        assert!(refused(&SMALL.replacen("id = 1", "id = 0", 1)).contains("from 1"));
        assert!(refused("name = \"x\"").contains("acceptors"));
        let gateway = format!("gateways = [\"127.0.0.1:7101\"]\n{SMALL}");
        assert!(refused(&gateway).contains("of a gateway is used twice"));
        let observer = format!("{SMALL}\n[[observers]]\nid = 1\naddress = \"127.0.0.1:1\"");
        assert!(refused(&observer).contains("which a learner already uses"));
        assert!(refused(&format!("{SMALL}\n[quorum]\nphase1 = 1\nphase2 = 2")).contains("[quorum]"));
        assert!(refused(&format!("{SMALL}\n[tuning]\nspeed = 11")).contains("speed"));
        assert!(refused(&format!("{SMALL}\n[limits]\nvalue_bytes = 0")).contains("value_bytes = 0"));
    }

    #[test]
    fn s12_the_hash_covers_only_the_limits() {
        let hash = |text: &str| Cluster::parse(text, &[]).unwrap().limits_hash();
        let base = hash(SMALL);
        assert_eq!(base, hash(&SMALL.replace("7101", "9999")));
        assert_eq!(base, hash(&format!("{SMALL}\n[[acceptors]]\nid = 2\naddress = \"127.0.0.1:1\"")));
        assert_eq!(base, hash(&format!("{SMALL}\n[tuning]\nheal_bytes = 9")));
        assert_ne!(base, hash(&format!("{SMALL}\n[limits]\nvalue_bytes = 100")));
    }
}
