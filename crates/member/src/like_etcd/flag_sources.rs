//! Collects the text of each flag from etcd's arguments, its environment variables or its file.
//!
//! The [table](super::flag_table) says what becomes of each flag. An unknown one is ignored, unless
//! it seems to concern security, or is a misspelling that would make this a cluster of its own.

use std::collections::BTreeMap;
use std::io::Read;

use anyhow::{Context, Result, anyhow, ensure};
use encoding_rs_io::DecodeReaderBytesBuilder;
use serde_json::Value;
use serde_saphyr::DuplicateKeyPolicy;
use synod_operator::text::excerpt;

use super::flag_table::{Row, Treatment};
use super::flag_types::{bare, is_off, is_plain_false};

/// The one flag that is Synod's own.
pub(super) const INSECURE: &str = "insecure";
/// A flag with one of these words in its name concerns security.
const SECURITY_WORDS: [&str; 9] =
    ["auth", "ca", "cert", "cipher", "crl", "key", "password", "tls", "security"];
/// The supported flags that decide on membership. Another spelling of one isn't ignored.
const MEMBER_LISTS: [&str; 3] = ["initial-cluster", "initial-cluster-state", "force-new-cluster"];
/// The tables of a config file.
const TABLES: [&str; 4] =
    ["client-transport-security", "peer-transport-security", "discovery-config", "socket-options"];

/// Settings by the names of their flags, without the dashes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct FlagTexts(BTreeMap<String, String>);

impl FlagTexts {
    /// Flags override variables. As in etcd, a config file replaces both. Also returns the warnings
    /// about settings that aren't obeyed.
    pub(super) fn read(
        arguments: &[String],
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<(FlagTexts, Vec<String>)> {
        let mut flags = FlagTexts::default();
        let mut unknown = Vec::new();
        let mut warnings = Vec::new();

        for (variable, value) in variables.filter(|(_, value)| !value.is_empty()) {
            match variable.strip_prefix("ETCD_").map(usual_spelling) {
                Some(name) if name == INSECURE || Row::of(stable_name(&name)).is_some() => {
                    flags.set(&name, value)
                }
                // As in etcd, a variable that is no flag is ignored, whatever its name.
                Some(_) => unknown.push(variable),
                None if variable == "SYNOD_INSECURE" && value == "true" => flags.set(INSECURE, value),
                // It lifts a protection, so it has one spelling, as in all of Synod's programs.
                None if variable == "SYNOD_INSECURE" && !is_off(&value) => {
                    warnings.push(format!(
                        "ignores SYNOD_INSECURE={:?}: only `true` switches it on",
                        excerpt(&value)
                    ));
                }
                None => {}
            }
        }

        let mut arguments = arguments.iter().peekable();
        while let Some(argument) = arguments.next() {
            ensure!(argument.starts_with('-'), "{:?} is no flag; --help lists them", excerpt(argument));
            let flag = argument.trim_start_matches('-');
            let is_value = |next: &&String| !next.starts_with('-') || next.parse::<i64>().is_ok();
            let without_equals = || (flag, arguments.next_if(is_value).map_or("true", String::as_str));
            let (name, value) = flag.split_once('=').unwrap_or_else(without_equals);
            flags.set(name, value.into());
        }

        if let Some(path) = flags.0.remove("config-file") {
            let file = read_text(&path).and_then(|text| FlagTexts::parse_file(&text));
            let mut file = file.with_context(|| format!("--config-file {path}"))?;
            file.0.extend(flags.0.remove_entry(INSECURE));
            let mut lost = std::mem::replace(&mut flags, file).0;
            lost.retain(|name, value| flags.0.get(name) != Some(value));
            for (name, value) in &lost {
                ensure!(
                    !is_security_flag(name, value),
                    "--{name} doesn't count beside --config-file: put it into {path}"
                );
            }
            if !lost.is_empty() {
                warnings.push(format!(
                    "as etcd does, ignores these flags beside --config-file: {:?}",
                    lost.keys()
                ));
            }
        }

        for (name, value) in flags.0.iter().filter(|(name, _)| *name != INSECURE) {
            let Some(Row { treatment, text, .. }) = Row::of(stable_name(name)) else {
                check_unknown(name, value)?;
                unknown.push(name.clone());
                continue;
            };
            let is_disobeyed = match treatment {
                Treatment::Refused | Treatment::Warned => !is_off(value),
                Treatment::AlwaysOn => is_plain_false(bare(value)),
                Treatment::Obeyed | Treatment::Meaningless => false,
            };
            if is_disobeyed {
                ensure!(*treatment != Treatment::Refused, "--{name} can't be obeyed here. {text}");
                warnings.push(format!("doesn't obey --{name}. {text}"));
            }
        }
        if !unknown.is_empty() {
            warnings.push(format!("ignores what is no flag of etcd's: {unknown:?}"));
        }
        Ok((flags, warnings))
    }

    /// An empty value is the same as none.
    fn set(&mut self, name: &str, value: String) {
        if value.is_empty() {
            self.0.remove(name);
        } else {
            self.0.insert(name.into(), value);
        }
    }

    /// Reads YAML, or JSON. As in etcd, keys may have any letter case, and of two spellings the one
    /// that sorts last counts.
    fn parse_file(text: &str) -> Result<FlagTexts> {
        // As in etcd, a line that a script has appended overrides an earlier one.
        let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::LastWins };
        let all: Option<BTreeMap<String, Value>> =
            serde_saphyr::from_str_with_options(text, options).map_err(|error| anyhow!("{error}"))?;
        let mut flags = FlagTexts::default();
        let mut nested = FlagTexts::default();
        for (name, value) in all.into_iter().flatten().filter(|(_, value)| !value.is_null()) {
            let name = name.to_lowercase();
            let Some(table) = value.as_object().filter(|_| TABLES.contains(&&*name)) else {
                flags.set(&name, as_flag(&value));
                continue;
            };
            for (key, value) in BTreeMap::from_iter(table).into_iter().filter(|(_, value)| !value.is_null()) {
                if let Some(flag) = flag_in_table(&name, &key.to_lowercase()) {
                    nested.set(&flag, as_flag(value));
                }
            }
        }
        // etcd reads these only in their tables.
        flags.0.extend(nested.0);
        Ok(flags)
    }

    /// The flags that have no meaning here, each with the reason.
    pub(super) fn meaningless(&self) -> impl Iterator<Item = (&str, &'static str)> {
        let rows = self.0.keys().filter_map(|name| Some((name.as_str(), Row::of(stable_name(name))?)));
        rows.filter(|(_, row)| row.treatment == Treatment::Meaningless).map(|(name, row)| (name, row.text))
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        debug_assert!(name == INSECURE || Row::of(name).is_some(), "--{name} has no row");
        self.0.get(name).or_else(|| self.0.get(&format!("experimental-{name}"))).map(String::as_str)
    }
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

/// The flag for a key in one of [`TABLES`].
fn flag_in_table(table: &str, key: &str) -> Option<String> {
    Some(match table.split('-').next()? {
        side @ ("client" | "peer") if key.starts_with("allowed-") => format!("{side}-cert-{key}"),
        "client" if key == "skip-client-san-verification" => return None,
        "client" => key.into(),
        // Files that programs write have this table even if it asks for nothing.
        "discovery" => Some(format!("discovery-{}", key.trim_start_matches("discovery-")))
            .filter(|flag| is_refused(flag))?,
        prefix => format!("{prefix}-{key}"),
    })
}

fn is_refused(name: &str) -> bool {
    Row::of(name).is_some_and(|row| row.treatment == Treatment::Refused)
}

fn stable_name(name: &str) -> &str {
    name.strip_prefix("experimental-").unwrap_or(name)
}

fn usual_spelling(name: &str) -> String {
    name.to_lowercase().replace('_', "-")
}

/// Fails if a flag that etcd doesn't have mustn't be ignored.
fn check_unknown(name: &str, value: &str) -> Result<()> {
    let usual = usual_spelling(name);
    ensure!(
        !is_security_flag(&usual, value),
        "--{name} can't be obeyed here, and whom it keeps out would be let in: see --help"
    );
    ensure!(!MEMBER_LISTS.contains(&&*usual) || is_off(value), "--{name} is spelled --{usual}");
    ensure!(
        !is_refused(&usual) || is_off(value),
        "--{name} can't be obeyed here: name all members with --initial-cluster"
    );
    Ok(())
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
mod tests {
    use super::*;

    /// Words in capitals are variables.
    fn read(line: &str) -> Result<(FlagTexts, Vec<String>)> {
        let (variables, arguments): (Vec<_>, Vec<_>) =
            line.split(' ').map(String::from).partition(|word| word.starts_with("ETCD"));
        let variables = variables.iter().filter_map(|one| one.split_once('='));
        FlagTexts::read(&arguments, variables.map(|(name, value)| (name.into(), value.into())))
    }

    #[test]
    fn flags_variables_and_config_file_are_equivalent() {
        let line = "ETCD_NAME=a ETCD_CLIENT_CRL_FILE= ETCD_MAX_WALS=5 -name 7 --auto-tls --peer-key-file=k --cors a,b";
        let (flags, warnings) = read(line).unwrap();
        assert!(warnings.is_empty() && flags.meaningless().map(|(name, _)| name).eq(["max-wals"]));
        let file = "\u{feff}# etcd\r\nname: 7\r\nmax-wals: 5\nwal-dir:\ncors: [a, b]\n\
                    client-transport-security:\n  auto-tls: true\npeer-transport-security: {key-file: k, allowed-cn: []}";
        assert_eq!(FlagTexts::parse_file(file).unwrap(), flags);
        assert_eq!(FlagTexts::parse_file("# nothing\n").unwrap(), FlagTexts::default());
        assert!(FlagTexts::parse_file("name = 7").is_err());
        assert_eq!(FlagTexts::parse_file("name: a\nname: b").unwrap().get("name"), Some("b"));
        let discovery = "discovery-config: {discovery-token: t, endpoints: [e], dial-timeout: 1, secure: {}}";
        let found = FlagTexts::parse_file(discovery).unwrap();
        assert!(found.0.keys().eq(["discovery-endpoints", "discovery-token"]), "{found:?}");
        let idle = "discovery-config: {discovery-token: '', endpoints: null, dial-timeout: 1}";
        assert_eq!(FlagTexts::parse_file(idle).unwrap(), FlagTexts::default());
    }

    #[test]
    fn a_file_is_read_in_any_letter_case() {
        let file = "Name: b\nname: a\nNAME: c\nEnable-GRPC-Gateway: no\npeer-client-cert-auth: true\n\
                    Client-Transport-Security: {trusted-CA-file: x, trusted-ca-file: }\n\
                    PEER-transport-security: {Allowed-CN: [p], client-cert-auth: off}";
        let flags = FlagTexts::parse_file(file).unwrap();
        assert_eq!(
            ["name", "trusted-ca-file", "peer-cert-allowed-cn"].map(|it| flags.get(it)),
            ["a", "x", "p"].map(Some)
        );
        assert!(
            ["enable-grpc-gateway", "peer-client-cert-auth"]
                .iter()
                .all(|it| flags.get(it).is_some_and(is_off))
        );
    }

    #[test]
    fn what_is_not_obeyed_gets_its_reason() {
        for row in super::super::flag_table::TABLE.iter().filter(|row| row.treatment != Treatment::Obeyed) {
            for (name, value) in row.names().flat_map(|name| [(name, true), (name, false)]) {
                let said = read(&format!("--{name}={value}"))
                    .map(|(_, warnings)| warnings.concat().contains(row.text));
                let expected = match row.treatment {
                    Treatment::Refused if value => Err(true),
                    other => Ok(other == if value { Treatment::Warned } else { Treatment::AlwaysOn }),
                };
                assert_eq!(said.map_err(|error| error.to_string().contains(row.text)), expected, "{name}");
            }
        }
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
