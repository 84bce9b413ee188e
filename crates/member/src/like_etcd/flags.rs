//! Reads etcd's configuration from its flags, its environment variables or its file.
//!
//! Unsupported settings are ignored, except those that concern security or membership. Ignoring
//! the first would let in clients that they should keep out. Ignoring the second would make each
//! member a cluster of its own.

use std::collections::BTreeMap;
use std::io::Read;

use anyhow::{Context, Result, anyhow, bail, ensure};
use encoding_rs_io::DecodeReaderBytesBuilder;
use serde_json::Value;
use serde_saphyr::DuplicateKeyPolicy;
use synod_operator::text::excerpt;

use crate::syntax::url;

/// The supported flags. `insecure` is Synod's own.
pub const SUPPORTED: &str = "name data-dir config-file listen-client-urls listen-client-http-urls \
    listen-metrics-urls advertise-client-urls listen-peer-urls initial-advertise-peer-urls initial-cluster \
    initial-cluster-state force-new-cluster cert-file key-file trusted-ca-file client-cert-auth auto-tls peer-cert-file peer-key-file \
    peer-trusted-ca-file peer-client-cert-auth peer-auto-tls host-whitelist max-txn-ops max-request-bytes \
    auth-token-ttl watch-progress-notify-interval experimental-watch-progress-notify-interval insecure \
    initial-cluster-token wal-dir client-crl-file peer-crl-file client-cert-allowed-hostname peer-cert-allowed-cn \
    peer-cert-allowed-hostname peer-client-cert-file peer-client-key-file cipher-suites tls-min-version tls-max-version \
    auth-token quota-backend-bytes auto-compaction-mode auto-compaction-retention max-learners experimental-max-learners \
    log-level";
/// A flag with one of these words in its name concerns security.
const SECURITY_WORDS: [&str; 9] =
    ["auth", "ca", "cert", "cipher", "crl", "key", "password", "tls", "security"];

/// The flags of etcd's that concern security and aren't supported. As in etcd, a variable that is
/// no flag at all is ignored, whatever its name.
const RETIRED_SECURITY: [&str; 2] = ["ca-file", "peer-ca-file"];
/// The flags by which etcd finds its cluster without `--initial-cluster`, or serves another one.
const MEMBERSHIP: [&str; 5] =
    ["discovery", "discovery-srv", "discovery-token", "discovery-endpoints", "proxy"];
/// The supported flags that decide on membership. Another spelling of one isn't ignored.
const MEMBER_LISTS: [&str; 3] = ["initial-cluster", "initial-cluster-state", "force-new-cluster"];

/// Settings by the names of their flags, without the dashes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Flags(BTreeMap<String, String>);

impl Flags {
    /// Flags override variables. As in etcd, a config file replaces both. Also returns the names of
    /// the ignored settings.
    pub fn read(
        arguments: &[String],
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<(Flags, Vec<String>)> {
        let flag_name = |name: &str| match name {
            "SYNOD_INSECURE" => Some("insecure".into()),
            _ => Some(name.strip_prefix("ETCD_")?.to_lowercase().replace('_', "-")),
        };
        let variables = variables.filter(|(name, value)| name != "SYNOD_INSECURE" || value == "true");
        let mut flags =
            Flags(variables.filter_map(|(name, value)| Some((flag_name(&name)?, value))).collect());
        let mut unused = Vec::new();
        flags.0.retain(|name, value| {
            let is_flag = is_supported(name) || RETIRED_SECURITY.contains(&name.as_str());
            let is_foreign = !is_flag && !value.is_empty() && is_security_flag(name, value);
            unused.extend(is_foreign.then(|| name.clone()));
            !is_foreign
        });
        let mut arguments = arguments.iter().peekable();
        while let Some(argument) = arguments.next() {
            ensure!(argument.starts_with('-'), "{:?} is no flag; --help lists them", excerpt(argument));
            let flag = argument.trim_start_matches('-');
            let is_value = |next: &&String| !next.starts_with('-') || next.parse::<i64>().is_ok();
            let without_equals = || (flag, arguments.next_if(is_value).map_or("true", String::as_str));
            let (name, value) = flag.split_once('=').unwrap_or_else(without_equals);
            flags.0.insert(name.into(), value.into());
        }
        flags.0.retain(|_, value| !value.is_empty());
        if let Some(path) = flags.0.remove("config-file") {
            let file = read_text(&path).and_then(|text| Flags::parse_file(&text));
            let mut file = file.with_context(|| format!("--config-file {path}"))?;
            file.0.extend(flags.0.remove_entry("insecure"));
            for (name, value) in std::mem::replace(&mut flags, file).0 {
                let is_lost = is_security_flag(&name, &value) && flags.get(&name) != Some(&value);
                ensure!(!is_lost, "--{name} doesn't count beside --config-file: put it into {path}");
                unused.push(name);
            }
        }
        for (name, value) in flags.0.iter().filter(|(name, _)| !is_supported(name)) {
            // In its file, etcd takes a name in any case.
            let usual = name.to_lowercase().replace('_', "-");
            ensure!(
                !MEMBER_LISTS.contains(&usual.as_str()) || is_off(value),
                "--{name} is spelled --{usual}"
            );
            ensure!(
                !MEMBERSHIP.contains(&usual.as_str()) || value == "off" || is_off(value),
                "--{name} can't be obeyed here, and without it this member would be a cluster of its own: \
                 leave it out, and name all members with --initial-cluster"
            );
            ensure!(
                !is_security_flag(name, value),
                "--{name} can't be obeyed here, and whom it keeps out would be let in: leave it out"
            );
            unused.push(name.clone());
        }
        unused.sort();
        unused.dedup();
        Ok((flags, unused))
    }

    /// Reads YAML, or JSON.
    fn parse_file(text: &str) -> Result<Flags> {
        let mut flags = Flags::default();
        // As in etcd, a line that a script has appended overrides an earlier one.
        let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::LastWins };
        let all: Option<BTreeMap<String, Value>> =
            serde_saphyr::from_str_with_options(text, options).map_err(|error| anyhow!("{error}"))?;
        for (name, value) in all.unwrap_or_default() {
            match (name.strip_suffix("-transport-security"), value) {
                (Some(side @ ("client" | "peer")), Value::Object(inner)) => {
                    for (name, value) in inner {
                        let cert = if name.starts_with("allowed-") { "cert-" } else { "" };
                        let has_side = side == "peer" || !cert.is_empty();
                        flags.0.insert(
                            if has_side { format!("{side}-{cert}{name}") } else { name },
                            as_flag(&value),
                        );
                    }
                }
                // Files that programs write have this table even if it asks for nothing.
                (None, Value::Object(inner)) if name.eq_ignore_ascii_case("discovery-config") => {
                    for (name, value) in inner {
                        let name =
                            format!("discovery-{}", name.to_lowercase().trim_start_matches("discovery-"));
                        flags.0.extend(MEMBERSHIP.contains(&name.as_str()).then(|| (name, as_flag(&value))));
                    }
                }
                (_, value) => _ = flags.0.insert(name, as_flag(&value)),
            }
        }
        flags.0.retain(|_, value| !value.is_empty());
        Ok(flags)
    }

    /// The items of a flag's list.
    pub fn list(&self, name: &str) -> Vec<String> {
        items(self.get(name).unwrap_or_default()).map(Into::into).collect()
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub fn is_on(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| !is_off(value))
    }

    pub fn number(&self, name: &str) -> Result<Option<usize>> {
        self.get(name)
            .map(|text| text.parse().with_context(|| format!("--{name}: {:?} is no number", excerpt(text))))
            .transpose()
    }

    pub fn urls(&self, name: &str, default: &str) -> Result<Vec<String>> {
        match items(self.get(name).unwrap_or(default)).map(url).collect::<Result<Vec<_>, _>>() {
            Ok(urls) if urls.is_empty() && !default.is_empty() => bail!("--{name} names no URL"),
            Ok(urls) => Ok(urls),
            Err(error) => bail!("--{name}: {error}"),
        }
    }
}

/// The items of a list with commas. Empty ones are skipped, as after a last comma.
pub fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Reads UTF-8, or like etcd also UTF-16 with a byte order mark.
fn read_text(path: &str) -> Result<String> {
    let (file, mut bytes) = (std::fs::File::open(path)?, Vec::new());
    DecodeReaderBytesBuilder::new().utf8_passthru(true).build(file).read_to_end(&mut bytes)?;
    String::from_utf8(bytes).map_err(|error| {
        let line = error.as_bytes()[..error.utf8_error().valid_up_to()].split(|byte| *byte == b'\n').count();
        anyhow!("line {line} isn't UTF-8: save the file as UTF-8")
    })
}

fn as_flag(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(all) => all.iter().map(as_flag).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

fn is_supported(name: &str) -> bool {
    SUPPORTED.split(' ').any(|known| known == name)
}

fn is_off(value: &str) -> bool {
    ["false", "f", "0"].iter().any(|off| value.eq_ignore_ascii_case(off))
}

/// Whether a setting asks for more protection than its default gives.
fn is_security_flag(name: &str, value: &str) -> bool {
    match (name, value) {
        ("tls-min-version", "TLS1.2") | ("tls-max-version", "TLS1.3") | ("auth-token", "simple") => false,
        // The last two are what etcd shows when it calls itself.
        ("self-signed-cert-validity" | "client-cert-file" | "client-key-file", _) => false,
        _ => !is_off(value) && name.split(['-', '_']).any(|word| SECURITY_WORDS.contains(&word)),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Words in capitals are variables.
    pub(crate) fn read(line: &str) -> Result<(Flags, Vec<String>)> {
        let (variables, arguments): (Vec<_>, Vec<_>) =
            line.split(' ').map(String::from).partition(|word| word.starts_with("ETCD"));
        let variables = variables.iter().filter_map(|one| one.split_once('='));
        Flags::read(&arguments, variables.map(|(name, value)| (name.into(), value.into())))
    }

    #[test]
    fn flags_variables_and_config_file_are_equivalent() {
        let line = "ETCD_NAME=a ETCD_CLIENT_CRL_FILE= ETCD_MAX_WALS=5 -name 7 --auto-tls --peer-key-file=k --cors a,b";
        let (flags, unused) = read(line).unwrap();
        assert_eq!(unused, ["cors", "max-wals"]);
        let file = "\u{feff}# etcd\r\nname: 7\r\nmax-wals: 5\nwal-dir:\ncors: [a, b]\n\
                    client-transport-security:\n  auto-tls: true\npeer-transport-security: {key-file: k, allowed-cn: []}";
        assert_eq!(Flags::parse_file(file).unwrap(), flags);
        assert_eq!(Flags::parse_file("# nothing\n").unwrap(), Flags::default());
        assert!(Flags::parse_file("name = 7").is_err());
        assert_eq!(Flags::parse_file("name: a\nname: b").unwrap().get("name"), Some("b"));
        let discovery = "discovery-config: {discovery-token: t, endpoints: [e], dial-timeout: 1, secure: {}}";
        let found = Flags::parse_file(discovery).unwrap();
        assert!(found.0.keys().eq(["discovery-endpoints", "discovery-token"]), "{found:?}");
        let idle = "discovery-config: {discovery-token: '', endpoints: null, dial-timeout: 1}";
        assert_eq!(Flags::parse_file(idle).unwrap(), Flags::default());
    }

    #[test]
    fn membership_flags_are_never_ignored() {
        for line in [
            "--discovery-srv example.org",
            "ETCD_DISCOVERY=http://example.org/1",
            "--discovery-token t",
            "--discovery-endpoints localhost:1",
            "--proxy readonly",
            "--Discovery-SRV example.org",
            "--initial_cluster a=http://localhost:1",
        ] {
            assert!(read(line).unwrap_err().to_string().contains("--initial-cluster"), "{line}");
        }
        read(
            "--proxy off --discovery-fallback proxy --discovery= --cipher-suites x --tls-min-version TLS1.3",
        )
        .unwrap();
    }

    #[test]
    fn security_flags_are_never_ignored() {
        for line in ["--peer-ca-file x", "ETCD_CA_FILE=x", "--client-cert-allowed-cn x", "--root-password x"]
        {
            assert!(read(line).unwrap_err().to_string().contains("let in"), "{line}");
        }
        assert!(
            read("--config-file /dev/null --client-cert-auth").unwrap_err().to_string().contains("beside")
        );
        read("ETCD_ROOT_PASSWORD=x --auth-token simple --tls-min-version TLS1.2 --initial-cluster-token t --log-level info")
            .unwrap();
    }
}
