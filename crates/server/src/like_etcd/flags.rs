//! Parses etcd's configuration into `Flags`. `flag_sources` collects each flag's text, and the
//! [table](super::flag_table) gives the flag a type. All later code uses only the typed values.

use anyhow::{Result, ensure};
use synod_gateway::syntax::is_https;

use super::flag_sources::{CHECK_CONFIG, FlagTexts, HEAL_AFTER, INSECURE};
pub use super::flag_table::Flags;
use super::flag_types::{FlagType, Switch, inside_quotes, is_off, is_plain_false};

impl Flags {
    /// Parses the flags from the arguments, environment variables and config file. Also returns the
    /// warnings about settings that are ignored.
    pub fn read(
        arguments: &[String],
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<(Flags, Vec<String>)> {
        let (texts, mut warnings, config_path) = FlagTexts::read(arguments, variables)?;

        let mut flags = Flags::parse(|name| texts.given(name))?;
        let switch = |name| texts.given(name).map_or(Ok(Switch::default()), Switch::parse);
        flags.insecure = switch(INSECURE)?;
        flags.check_config = switch(CHECK_CONFIG)?;
        flags.config_path = config_path;
        flags.heal_after = texts.get(HEAL_AFTER).map(Into::into);
        flags.meaningless = texts.meaningless().map(|(name, why)| (name.into(), why)).collect();
        flags.check_protections(&texts)?;

        for (flag, text) in [("name", &flags.name), ("data-dir", &flags.data_dir)] {
            if text.as_deref().and_then(inside_quotes).is_some() {
                warnings
                    .push(format!("the value of --{flag} has quotation marks, which are treated as part of the value, as in etcd"));
            }
        }
        Ok((flags, warnings))
    }

    /// The first flag in `names` that is set to a value other than false, so that an error can name
    /// it.
    pub fn first_in_use<'a>(&self, names: &[&'a str]) -> Option<&'a str> {
        names.iter().copied().find(|name| self.in_use.contains(*name))
    }

    /// Returns `message`, followed by the setting for `flag` as the user wrote it.
    pub fn cite(&self, flag: &str, message: impl std::fmt::Display) -> String {
        match self.written.get(flag) {
            Some(written) => format!("{message} (from {written})"),
            None => message.to_string(),
        }
    }

    /// Fails if an upgrade from release 0.1.3 would silently switch off a TLS protection.
    ///
    /// That release reads a false value as true if it has quotation marks or spaces around it, as
    /// in `"false"`. This release reads it as false, so the user must state which value was meant.
    fn check_protections(&self, texts: &FlagTexts) -> Result<()> {
        let has_https = self
            .listen_client_urls
            .or("")
            .iter()
            .chain(&self.listen_client_http_urls.0)
            .any(|url| is_https(url));
        let has_certificate = self.cert_file.is_some() && self.key_file.is_some();
        // With these files, peers use TLS and authenticate each other, regardless of
        // `--peer-client-cert-auth` and `--peer-auto-tls`.
        let has_peer_files = self.peer_cert_file.is_some()
            && self.peer_key_file.is_some()
            && self.peer_trusted_ca_file.is_some();

        for (flag, would_protect) in [
            ("client-cert-auth", has_https && self.trusted_ca_file.is_some()),
            ("auto-tls", has_https && !has_certificate),
            ("peer-client-cert-auth", !has_peer_files),
            ("peer-auto-tls", !has_peer_files),
        ] {
            let Some(text) = texts.get(flag) else { continue };
            let was_misread = is_off(text) && !is_plain_false(text);
            ensure!(
                !(was_misread && would_protect),
                self.cite(flag, format!("--{flag}: {text:?} is ambiguous: release 0.1.3 read it as true, and reading it as false would \
                 disable a protection. Write true to keep the protection, or false without quotation marks or spaces \
                 to disable it"))
            );
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn read(line: &str) -> Result<(Flags, Vec<String>)> {
        Flags::read(&Vec::from_iter(line.split(' ').map(String::from)), std::iter::empty())
    }
}
