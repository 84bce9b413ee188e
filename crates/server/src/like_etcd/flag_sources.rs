//! Collects the unparsed value of each etcd flag from the command-line arguments, the environment
//! variables or the config file.
//!
//! The [table](super::flag_table) specifies how each known flag is treated. An unknown flag is
//! ignored with a warning, unless that would be dangerous. The member refuses to start if an
//! unknown flag isn't false or empty, and:
//!
//! - seems to concern security. The exception is an obsolete setting whose protection the other
//!   settings already give.
//! - misspells a flag such as `--initial-cluster`, without which this member would form a separate
//!   cluster.
//! - misspells `--check-config`, or a flag that the table refuses.
//!
//! An unknown `ETCD_*` variable never prevents the start.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use synod_admin::text::excerpt;

use super::flag_table::{Row, Treatment};
use super::flag_types::{Given, Written, bare, is_off, is_plain_false, is_true};
use super::yaml::{self, Node, Table, Value};

pub(super) const INSECURE: &str = "insecure";
pub(super) const CHECK_CONFIG: &str = "check-config";
pub(super) const HEAL_AFTER: &str = "heal-after";
/// Synod's own flags, which remain effective when a config file is used.
const OWN_FLAGS: [&str; 3] = [INSECURE, CHECK_CONFIG, HEAL_AFTER];
/// A flag is assumed to concern security if its name contains one of these words.
const SECURITY_WORDS: [&str; 9] =
    ["auth", "ca", "cert", "cipher", "crl", "key", "password", "tls", "security"];
/// The flags that determine which cluster the member joins or forms. A misspelling of one, such as
/// `--initial_cluster`, prevents the start.
const MEMBER_LISTS: [&str; 3] = ["initial-cluster", "initial-cluster-state", "force-new-cluster"];
/// The keys of a config file that contain a table of nested settings.
const TABLES: [&str; 4] =
    ["client-transport-security", "peer-transport-security", "discovery-config", "socket-options"];
/// The flags whose list items may contain commas. If the config file has a list for one of them,
/// etcd doesn't split the items further.
const LISTS_OF_TEXT: [&str; 4] =
    ["peer-cert-allowed-cn", "peer-cert-allowed-hostname", "client-cert-allowed-hostname", "log-outputs"];

/// The value of a flag, and where it comes from.
#[derive(Clone, Debug)]
struct Setting {
    text: String,
    /// The separate items, if the flag is in `LISTS_OF_TEXT` and the config file has a list for it.
    items: Option<Vec<String>>,
    written: Written,
}

impl PartialEq for Setting {
    fn eq(&self, other: &Setting) -> bool {
        self.text == other.text
    }
}

/// The settings, by flag name without the leading dashes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct FlagTexts(BTreeMap<String, Setting>);

impl FlagTexts {
    /// Reads all sources. Arguments override environment variables. As in etcd, a config file
    /// replaces both, except for `OWN_FLAGS`. Also returns the warnings about settings that are
    /// ignored, and the path of the config file.
    pub(super) fn read(
        arguments: &[String],
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<(FlagTexts, Vec<String>, Option<PathBuf>)> {
        let mut flags = FlagTexts::default();
        let mut unknown = Vec::new();
        let mut warnings = Vec::new();

        for (variable, value) in variables.filter(|(_, value)| !value.is_empty()) {
            let written = Written::new(&variable, "=", &value);
            match variable.strip_prefix("ETCD_").map(usual_spelling) {
                Some(name)
                    if name == INSECURE || name == HEAL_AFTER || Row::of(stable_name(&name)).is_some() =>
                {
                    flags.set(&name, value, written)
                }
                // As in etcd, an `ETCD_*` variable that matches no flag never prevents the start,
                // even if its name seems to concern security.
                Some(_) => unknown.push(variable),
                None if variable == "SYNOD_INSECURE" && value == "true" => {
                    flags.set(INSECURE, value, written)
                }
                // This variable disables a protection. So, as in all of Synod's programs, only the
                // exact value `true` enables it, and a value such as `1` doesn't.
                None if variable == "SYNOD_INSECURE" && !is_off(&value) => {
                    warnings.push(format!(
                        "ignoring SYNOD_INSECURE={:?}: only the value `true` enables it",
                        excerpt(&value)
                    ));
                }
                None => {}
            }
        }

        let mut arguments = arguments.iter().peekable();
        while let Some(argument) = arguments.next() {
            ensure!(
                argument.starts_with('-'),
                "unexpected argument {:?}\nhint: --help lists the flags",
                excerpt(argument)
            );
            let flag = argument.trim_start_matches('-');
            let is_value = |next: &&String| !next.starts_with('-') || next.parse::<i64>().is_ok();
            if let Some((key, value)) = argument.split_once('=') {
                flags.set(key.trim_start_matches('-'), value.into(), Written::new(key, "=", value));
            } else if let Some(value) = arguments.next_if(is_value) {
                flags.set(flag, value.clone(), Written::new(argument, " ", value));
            } else {
                flags.set(flag, "true".into(), Written::new(argument, "", ""));
            }
        }

        let mut config_path = None;
        if let Some(Setting { text: path, .. }) = flags.0.remove("config-file") {
            let file = yaml::read_text(&path).and_then(|text| FlagTexts::parse_file(&text, &mut warnings));
            let mut file = file.with_context(|| format!("--config-file {path}"))?;
            // Ignore `check-config` in the file, where it would keep the member from ever starting.
            unknown.extend(file.0.remove_entry(CHECK_CONFIG).map(|(name, _)| name));
            file.0.extend(OWN_FLAGS.into_iter().filter_map(|name| flags.0.remove_entry(name)));
            config_path = Some(PathBuf::from(&path));

            let mut lost = std::mem::replace(&mut flags, file).0;
            lost.retain(|name, value| flags.0.get(name) != Some(value));
            for (name, Setting { text, written, .. }) in &lost {
                ensure!(
                    !is_security_flag(name, text),
                    "{written} has no effect when --config-file is given\nhint: move the setting into {path}"
                );
            }
            if !lost.is_empty() {
                warnings.push(format!(
                    "ignoring these flags because --config-file is given, as etcd does: {:?}",
                    lost.keys()
                ));
            }
        }

        for (name, setting) in flags.0.iter().filter(|(name, _)| !OWN_FLAGS.contains(&name.as_str())) {
            let Setting { text: value, written, .. } = setting;
            if let Some(other) = flags.same_protection(name, value) {
                warnings.push(format!(
                    "ignoring the obsolete setting {written}, because {other} gives the same protection"
                ));
                continue;
            }

            let Some(Row { treatment, text, .. }) = Row::of(stable_name(name)) else {
                check_unknown(name, setting)?;
                unknown.push(name.clone());
                continue;
            };
            let is_disobeyed = match treatment {
                Treatment::Refused | Treatment::Warned => !is_off(value),
                Treatment::AlwaysOn => is_plain_false(bare(value)),
                Treatment::Obeyed | Treatment::Meaningless => false,
            };
            if is_disobeyed {
                ensure!(
                    *treatment != Treatment::Refused,
                    "--{name} is not supported. {text} (from {written})"
                );
                warnings.push(format!("ignoring the unsupported flag --{name}. {text}"));
            }
        }
        if !unknown.is_empty() {
            warnings.push(format!("ignoring settings that are not etcd flags: {unknown:?}"));
        }
        Ok((flags, warnings, config_path))
    }

    /// Checks whether `name` is an obsolete security setting that can safely be ignored. If the
    /// user has also given a supported setting with the same protection, returns that setting.
    fn same_protection(&self, name: &str, value: &str) -> Option<&Written> {
        let current = current_name(name)?;
        if !is_security_flag(&current, value) {
            return None;
        }

        let is_equivalent = |other: &&Setting| {
            if other.text == value {
                true
            } else if current.ends_with("-file") {
                matches!((fs::read(value), fs::read(&other.text)), (Ok(one), Ok(other)) if one == other)
            } else {
                is_true(value) && is_true(&other.text)
            }
        };
        // A trusted CA file makes these two flags redundant: with it, peers always use TLS and must
        // present a certificate.
        let stronger = match current.as_str() {
            "peer-client-cert-auth" | "peer-auto-tls" => self.setting("peer-trusted-ca-file"),
            _ => None,
        };
        stronger.or_else(|| self.setting(&current).filter(is_equivalent)).map(|other| &other.written)
    }

    /// Sets the flag `name`. An empty value unsets it.
    fn set(&mut self, name: &str, value: String, written: Written) {
        if value.is_empty() {
            self.0.remove(name);
        } else {
            self.0.insert(name.into(), Setting { text: value, items: None, written });
        }
    }

    /// Parses the text of a config file, which is YAML or JSON. As in etcd, keys may have any
    /// letter case. If two keys differ only in case, the one that sorts last wins.
    fn parse_file(text: &str, warnings: &mut Vec<String>) -> Result<FlagTexts> {
        let yaml::Document { settings, ignored_line } = yaml::parse(text)?;
        warnings.extend(ignored_line.map(|line| {
            format!("ignoring the config file from line {line} on: as in etcd, only the first YAML document is read")
        }));

        let mut flags = FlagTexts::default();
        let mut nested = FlagTexts::default();
        for (key, node) in &settings {
            let name = key.to_lowercase();
            if let Value::Table(table) = &*node.value
                && TABLES.contains(&&*name)
            {
                for (key, node) in table {
                    if let Some(flag) = flag_in_table(&name, &key.to_lowercase()) {
                        nested.set_from_file(&flag, key, node);
                    }
                }
            } else if !is_template(&name, node) {
                flags.set_from_file(&name, key, node);
            } else if has_security_word(&name) {
                warnings.push(format!(
                    "{key:?} in the config file is not a setting, and takes effect only where a YAML alias refers to it"
                ));
            }
        }

        // A setting may appear both in a nested table and at the top level. The value that etcd
        // would read wins: the nested one for a security setting, and the top-level one otherwise.
        for (name, setting) in nested.0 {
            if has_security_word(&name) || !flags.0.contains_key(&name) {
                flags.0.insert(name, setting);
            }
        }

        flags.check_converted_directory(&settings)?;
        Ok(flags)
    }

    fn set_from_file(&mut self, name: &str, key: &str, node: &Node) {
        if matches!(*node.value, Value::Null) {
            return;
        }

        let value = match node.integer() {
            Some(number) if Row::is_numeric(stable_name(name)) => number.to_string(),
            Some(_) | None => node.as_flag(),
        };
        self.set(name, value, Written::new(key, ": ", &node.source_text()).in_line(node.line));

        if let Value::List(items) = &*node.value
            && LISTS_OF_TEXT.contains(&name)
            && let Some(setting) = self.0.get_mut(name)
        {
            setting.items = Some(items.iter().map(Node::as_flag).filter(|item| !item.is_empty()).collect());
        }
    }

    /// Fails if an upgrade from release 0.1.5 would start with an empty data directory by mistake.
    ///
    /// That release converts unquoted values that look like numbers or booleans. For example, it
    /// reads `name: 007` as `7.0`, and keeps its data in `7.0.etcd`. This release keeps the text,
    /// so it would use the empty directory `007.etcd`.
    fn check_converted_directory(&self, settings: &Table) -> Result<()> {
        let (flag, suffix) =
            if self.get("data-dir").is_some() { ("data-dir", "") } else { ("name", ".etcd") };
        let has_data = |text: &str| Path::new(&format!("{text}{suffix}")).join("member").exists();
        let Some(Setting { written, .. }) = self.setting(flag).filter(|it| !has_data(&it.text)) else {
            return Ok(());
        };

        let nodes = settings.iter().filter(|(key, _)| key.eq_ignore_ascii_case(flag));
        if let Some(former) = nodes.flat_map(|(_, node)| node.conversions()).find(|text| has_data(text)) {
            bail!(
                "{written} refers to an empty data directory, but release 0.1.5 read the value as {former}, and \
                 {former}{suffix} contains data\n\
                 hint: write `{flag}: \"{former}\"` to keep that data, or quote the current value to start without it"
            );
        }
        Ok(())
    }

    /// The given flags that have no meaning in Synod, each with the reason.
    pub(super) fn meaningless(&self) -> impl Iterator<Item = (&str, &'static str)> {
        let rows = self.0.keys().filter_map(|name| Some((name.as_str(), Row::of(stable_name(name))?)));
        rows.filter(|(_, row)| row.treatment == Treatment::Meaningless).map(|(name, row)| (name, row.text))
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.setting(name).map(|setting| setting.text.as_str())
    }

    pub(super) fn given(&self, flag: &'static str) -> Option<Given<'_>> {
        let Setting { text, items, written } = self.setting(flag)?;
        Some(Given { flag, text, items: items.as_deref(), written })
    }

    fn setting(&self, name: &str) -> Option<&Setting> {
        // A misspelled name in our code would silently read as "not set". The unit tests read every
        // flag, so they are enough to find one.
        #[cfg(test)]
        assert!(OWN_FLAGS.contains(&name) || Row::of(name).is_some(), "--{name} has no row");
        self.0.get(name).or_else(|| self.0.get(&format!("experimental-{name}")))
    }
}

/// If `name` is an obsolete or misplaced form of a supported flag, returns that flag's name.
fn current_name(name: &str) -> Option<String> {
    // Old sample files repeat the prefix `peer-` in the keys of `peer-transport-security`, which
    // results in names that begin with `peer-peer-`.
    let usual = usual_spelling(name).replace("peer-peer-", "peer-");
    let current = match usual.as_str() {
        "ca-file" => "trusted-ca-file",
        "peer-ca-file" => "peer-trusted-ca-file",
        "peer-cipher-suites" | "peer-tls-min-version" | "peer-tls-max-version" => {
            usual.strip_prefix("peer-")?
        }
        other => other,
    };
    (current != name && Row::of(current)?.treatment == Treatment::Obeyed).then(|| current.into())
}

/// Whether a top-level key only defines values for YAML aliases to reuse, as in `x-tls: &tls`. Such
/// a key isn't a setting, so a word such as `tls` in its name must not prevent the start.
fn is_template(name: &str, node: &Node) -> bool {
    let is_flag = OWN_FLAGS.contains(&name) || Row::of(stable_name(name)).is_some();
    !is_flag && (node.has_anchor || name.starts_with("x-"))
}

/// The name of the flag that corresponds to `key` in `table`, which is one of [`TABLES`]. `None` if
/// the key is ignored.
fn flag_in_table(table: &str, key: &str) -> Option<String> {
    Some(match table.split('-').next()? {
        side @ ("client" | "peer") if key.starts_with("allowed-") => format!("{side}-cert-{key}"),
        "client" if key == "skip-client-san-verification" => return None,
        "client" => key.into(),
        // Generated config files contain this table even if discovery isn't used. So keep only the
        // keys that would enable discovery, which Synod refuses.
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

/// Checks a flag that isn't in the table of known flags. Fails if ignoring it would be unsafe.
fn check_unknown(name: &str, Setting { text, written, .. }: &Setting) -> Result<()> {
    let usual = usual_spelling(name);
    if is_security_flag(&usual, text) {
        let advice = match current_name(name) {
            Some(flag) if flag == "peer-client-cert-auth" => {
                "set `client-cert-auth` and `trusted-ca-file` in `peer-transport-security`, or use --peer-client-cert-auth with --peer-trusted-ca-file".into()
            }
            Some(flag) => format!("use the setting for --{flag} instead"),
            None => "see --help".into(),
        };
        bail!(
            "{written} is not supported, and ignoring it could let in clients that it should block\nhint: {advice}"
        );
    }

    // Also recognize `--checkconfig`. A user who mistypes `--check-config` wants only a check, so
    // the member must not start.
    let usual = if usual == CHECK_CONFIG.replace('-', "") { CHECK_CONFIG.into() } else { usual };
    let must_be_exact = MEMBER_LISTS.contains(&&*usual) || usual == CHECK_CONFIG;
    ensure!(!must_be_exact || is_off(text), "{written} is misspelled: the flag is --{usual}");
    ensure!(
        !is_refused(&usual) || is_off(text),
        "{written} is not supported\nhint: list all members in --initial-cluster"
    );
    Ok(())
}

/// Whether a setting seems to request more protection than etcd gives by default.
fn is_security_flag(name: &str, value: &str) -> bool {
    match (name, value) {
        ("tls-min-version", "TLS1.2") | ("tls-max-version", "TLS1.3") | ("auth-token", "simple") => false,
        // These flags restrict no client, despite their names. `client-cert-file` and
        // `client-key-file` specify the certificate that etcd presents when it connects to itself.
        ("self-signed-cert-validity" | "client-cert-file" | "client-key-file", _) => false,
        _ => !is_off(value) && has_security_word(name),
    }
}

fn has_security_word(name: &str) -> bool {
    name.split(['-', '_']).any(|word| SECURITY_WORDS.contains(&word))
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
            .map(|(texts, warnings, _)| (texts, warnings))
    }

    fn parse_file(text: &str) -> Result<FlagTexts> {
        FlagTexts::parse_file(text, &mut Vec::new())
    }

    #[test]
    fn flags_variables_and_config_file_are_equivalent() {
        let line = "ETCD_NAME=a ETCD_CLIENT_CRL_FILE= ETCD_MAX_WALS=5 -name 7 --auto-tls --peer-key-file=k --cors a,b";
        let (flags, warnings) = read(line).unwrap();
        assert!(warnings.is_empty() && flags.meaningless().map(|(name, _)| name).eq(["max-wals"]));
        let file = "\u{feff}# etcd\r\nname: 7\r\nmax-wals: 5\nwal-dir:\ncors: [a, b]\n\
                    client-transport-security:\n  auto-tls: true\npeer-transport-security: {key-file: k, allowed-cn: []}";
        assert_eq!(parse_file(file).unwrap(), flags);
        assert_eq!(parse_file("# nothing\n").unwrap(), FlagTexts::default());
        assert!(parse_file("name = 7").is_err());
        assert_eq!(parse_file("name: a\nname: b").unwrap().get("name"), Some("b"));
        let discovery = "discovery-config: {discovery-token: t, endpoints: [e], dial-timeout: 1, secure: {}}";
        let found = parse_file(discovery).unwrap();
        assert!(found.0.keys().eq(["discovery-endpoints", "discovery-token"]), "{found:?}");
        let idle = "discovery-config: {discovery-token: '', endpoints: null, dial-timeout: 1}";
        assert_eq!(parse_file(idle).unwrap(), FlagTexts::default());
    }

    #[test]
    fn a_file_is_read_in_any_letter_case() {
        let file = "Name: b\nname: a\nNAME: c\nEnable-GRPC-Gateway: no\npeer-client-cert-auth: true\n\
                    Client-Transport-Security: {trusted-CA-file: x, trusted-ca-file: }\n\
                    PEER-transport-security: {Allowed-CN: [p], client-cert-auth: off}";
        let flags = parse_file(file).unwrap();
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
            read("--config-file /dev/null --client-cert-auth").unwrap_err().to_string().contains("no effect")
        );
        read("ETCD_ROOT_PASSWORD=x --auth-token simple --tls-min-version TLS1.2 --initial-cluster-token t --log-level info")
            .unwrap();
    }
}
