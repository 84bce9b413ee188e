//! The `main` function of `synod-server` and `synod-gateway` in etcd mode.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use synod_console::{fail, log, println};
use synod_gateway::VERSION;

use crate::composition::{run_program, stop_request};
use crate::driver::run_like_etcd;
use crate::like_etcd::startup_check::check_start;
use crate::like_etcd::{MemberConfig, flag_table};
use crate::machine::Removed;

/// The arguments for etcd, if the first argument is `--like-etcd` or this program is named `etcd`.
pub fn etcd_arguments(mut arguments: impl Iterator<Item = String>) -> Option<Vec<String>> {
    let is_named = Path::new(&arguments.next()?).ends_with("etcd");
    let mut arguments = arguments.peekable();
    (arguments.next_if_eq("--like-etcd").is_some() || is_named).then(|| arguments.collect())
}

/// The whole of the program `name`, with etcd's arguments.
pub fn main(name: &str, arguments: &[String]) -> ExitCode {
    let has = |flag| arguments.iter().any(|one| one.starts_with('-') && one.trim_start_matches('-') == flag);
    if has("version") {
        println!("etcd Version: {VERSION}\nSynod Version: {}", env!("CARGO_PKG_VERSION"));
        return ExitCode::SUCCESS;
    }
    if has("help") || has("h") {
        println!(
            "Runs Synod as a drop-in replacement for etcd, with etcd's flags, ETCD_ variables or config \
             file.\n\n  --check-config\n      Validates flags, files and certificates, and exits. It \
             opens no port and writes nothing.\n  --heal-after DURATION\n      Lets the member replace \
             its own disk: a corrupt one at once, an empty one after this time.\n{}",
            flag_table::as_help()
        );
        return ExitCode::SUCCESS;
    }
    log::detach();
    run_program(name, async {
        let text = |os: std::ffi::OsString| os.to_string_lossy().into_owned();
        let variables = std::env::vars_os().filter(|(_, value)| !value.is_empty());
        let variables = variables.map(|(name, value)| (text(name), text(value))).collect();
        let mut config = MemberConfig::read(arguments, &variables).context("can't start")?;
        config.begin_logging(&variables)?;
        if config.flags.check_config.is_on() {
            check_start(&config).await.context("the configuration is not valid")?;
            tracing::info!("the configuration is valid");
            return Ok(());
        }

        match run_like_etcd(config, stop_request(false)?).await {
            // As with etcd, that is no failure, so its units don't restart the member.
            Err(error) if error.is::<Removed>() => {
                fail(name, error.as_ref());
                Ok(())
            }
            ended => ended,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_mode_is_selected_by_flag_or_program_name() {
        let etcd_arguments = |line: &str| etcd_arguments(line.split(' ').map(String::from));
        assert_eq!(etcd_arguments("synod-gateway --listen x"), None);
        assert_eq!(etcd_arguments("synod-gateway --like-etcd -h").unwrap(), ["-h"]);
        assert_eq!(etcd_arguments("/bin/etcd -h").unwrap(), ["-h"]);
    }
}
