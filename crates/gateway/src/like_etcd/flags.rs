//! Etcd's settings, from its flags, its variables or its file; and what becomes of each here.

use std::collections::BTreeMap;

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::Value;
use synod_gateway::settings::url;

/// The flags that are obeyed. `insecure` is Synod's own.
pub(super) const OBEYED: &str = "name data-dir config-file listen-client-urls listen-client-http-urls \
    listen-metrics-urls advertise-client-urls listen-peer-urls initial-advertise-peer-urls initial-cluster \
    initial-cluster-state cert-file key-file trusted-ca-file client-cert-auth auto-tls peer-cert-file peer-key-file \
    peer-trusted-ca-file peer-client-cert-auth peer-auto-tls host-whitelist max-txn-ops max-request-bytes \
    auth-token-ttl watch-progress-notify-interval experimental-watch-progress-notify-interval insecure";
/// A flag with one of these words in its name protects something.
const PROTECTING: [&str; 9] = ["auth", "ca", "cert", "cipher", "crl", "key", "password", "tls", "security"];

/// Settings by the names of their flags, without the dashes.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Flags(BTreeMap<String, String>);

impl Flags {
    /// Flags win over variables. As with etcd, a file takes the place of both. Returns the names of
    /// those that are passed over, too.
    pub(super) fn read(
        arguments: &[String],
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<(Flags, Vec<String>)> {
        let named = |name: &str| Some(name.strip_prefix("ETCD_")?.to_lowercase().replace('_', "-"));
        let mut flags = Flags(variables.filter_map(|(name, value)| Some((named(&name)?, value))).collect());
        let mut arguments = arguments.iter().peekable();
        while let Some(argument) = arguments.next() {
            ensure!(argument.starts_with('-'), "{argument:?} is no flag; --help lists them");
            let flag = argument.trim_start_matches('-');
            let is_value = |next: &&String| !next.starts_with('-') || next.parse::<i64>().is_ok();
            let alone = || (flag, arguments.next_if(is_value).map_or("true", String::as_str));
            let (name, value) = flag.split_once('=').unwrap_or_else(alone);
            flags.0.insert(name.into(), value.into());
        }
        flags.0.retain(|_, value| !value.is_empty());
        let mut unused = Vec::new();
        if let Some(path) = flags.0.remove("config-file") {
            let file =
                std::fs::read_to_string(&path).map_err(Into::into).and_then(|text| Flags::in_file(&text));
            let mut file = file.with_context(|| format!("--config-file {path}"))?;
            file.0.extend(flags.0.remove_entry("insecure"));
            for (name, value) in std::mem::replace(&mut flags, file).0 {
                let is_lost = protects(&name, &value) && flags.get(&name) != Some(&value);
                ensure!(!is_lost, "--{name} doesn't count beside --config-file: put it into {path}");
                unused.push(name);
            }
        }
        for (name, value) in flags.0.iter().filter(|(name, _)| !OBEYED.split(' ').any(|known| known == *name))
        {
            ensure!(
                !protects(name, value),
                "--{name} can't be obeyed here, and whom it keeps out would be let in: leave it out"
            );
            unused.push(name.clone());
        }
        unused.sort();
        unused.dedup();
        Ok((flags, unused))
    }

    /// Reads YAML, or JSON.
    fn in_file(text: &str) -> Result<Flags> {
        let mut flags = Flags::default();
        let all: Option<BTreeMap<String, Value>> =
            serde_saphyr::from_str(text).map_err(|error| anyhow!("{error}"))?;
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
                (_, value) => _ = flags.0.insert(name, as_flag(&value)),
            }
        }
        flags.0.retain(|_, value| !value.is_empty());
        Ok(flags)
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(super) fn is_on(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| !is_off(value))
    }

    pub(super) fn number(&self, name: &str) -> Result<Option<usize>> {
        self.get(name)
            .map(|text| text.parse().with_context(|| format!("--{name}: {text:?} is no number")))
            .transpose()
    }

    pub(super) fn urls(&self, name: &str, default: &str) -> Result<Vec<String>> {
        match self.get(name).unwrap_or(default).split_terminator(',').map(url).collect() {
            Ok(urls) => Ok(urls),
            Err(why) => bail!("--{name}: {why}"),
        }
    }
}

fn as_flag(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(all) => all.iter().map(as_flag).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

fn is_off(value: &str) -> bool {
    ["false", "f", "0"].iter().any(|off| value.eq_ignore_ascii_case(off))
}

/// Whether a flag asks for more protection than there is without it.
fn protects(name: &str, value: &str) -> bool {
    match (name, value) {
        ("tls-min-version", "TLS1.2") | ("tls-max-version", "TLS1.3") | ("auth-token", "simple") => false,
        ("self-signed-cert-validity", _) => false,
        _ => !is_off(value) && name.split(['-', '_']).any(|word| PROTECTING.contains(&word)),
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
    fn flags_variables_and_a_file_say_the_same() {
        let line = "ETCD_NAME=a ETCD_CLIENT_CRL_FILE= ETCD_MAX_WALS=5 -name 7 --auto-tls --peer-key-file=k --cors a,b";
        let (flags, unused) = read(line).unwrap();
        assert_eq!(unused, ["cors", "max-wals"]);
        let file = "\u{feff}# etcd\r\nname: 7\r\nmax-wals: 5\nwal-dir:\ncors: [a, b]\n\
                    client-transport-security:\n  auto-tls: true\npeer-transport-security: {key-file: k, allowed-cn: []}";
        assert_eq!(Flags::in_file(file).unwrap(), flags);
        assert_eq!(Flags::in_file("# nothing\n").unwrap(), Flags::default());
        assert!(Flags::in_file("name = 7").is_err());
    }

    #[test]
    fn what_protects_is_never_passed_over() {
        for line in [
            "--client-crl-file x",
            "--peer-cert-allowed-cn x",
            "--cipher-suites x",
            "--tls-min-version TLS1.3",
            "--auth-token jwt",
            "ETCD_ROOT_PASSWORD=x",
        ] {
            assert!(read(line).unwrap_err().to_string().contains("let in"), "{line}");
        }
        assert!(
            read("--config-file /dev/null --client-cert-auth").unwrap_err().to_string().contains("beside")
        );
        read("--auth-token simple --tls-min-version TLS1.2 --initial-cluster-token t --log-level info")
            .unwrap();
    }
}
