//! A server in etcd's place: it takes etcd's flags, and treats its data directory as etcd would.
//!
//! | the directory has | the member |
//! |---|---|
//! | nothing | forms a cluster with those of `--initial-cluster`, or joins a running one |
//! | a state of Synod's | goes on with it; with `--force-new-cluster`, alone |
//! | what `etcdutl snapshot restore` has made | loads it into a new cluster |
//! | what etcd has served from | refuses to start |

mod certificates;
mod compaction;
mod config;
mod directory;
mod etcd_member;
mod files;
mod flags;
mod home;
mod join;
mod legacy;
mod load;
mod plan;
mod roles;
mod serving;
mod sole_voter;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use synod_console::{eprintln, log, println};

use crate::composition::{Stop, run_program, stop_request};
use crate::version::VERSION;
pub use config::MemberConfig;
use directory::DataDirectory;
use flags::SUPPORTED;
use home::{Home, Record};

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
            "Starts Synod in the place of an etcd. It obeys these flags:\n  --{}",
            SUPPORTED.replace(' ', "\n  --")
        );
        return ExitCode::SUCCESS;
    }
    log::detach();
    run_program(name, async {
        let text = |os: std::ffi::OsString| os.to_string_lossy().into_owned();
        let variables = std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect();
        let config = MemberConfig::read(arguments, &variables).context("nothing was started")?;
        config.begin_logging(&variables)?;
        match run(config, stop_request(false)?).await {
            // As with etcd, that is no failure, so its units don't restart the member.
            Err(error) if error.is::<serving::Removed>() => {
                eprintln!("{name}: {error}");
                Ok(())
            }
            ended => ended,
        }
    })
}

/// Runs one member until `stop` completes.
///
/// # Errors
/// If it can't start or go on, or has been removed.
pub fn run(config: MemberConfig, stop: Stop) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move { run_member(&config, stop).await })
}

async fn run_member(config: &MemberConfig, mut stop: Stop) -> Result<()> {
    let directory = DataDirectory::lock(config)?;
    if Box::pin(load::load_if_asked(config, &directory, &mut stop)).await?.is_none() {
        return Ok(());
    }
    let result = async {
        let home = tokio::select! {
            biased;
            () = &mut stop => return Ok(()),
            home = Box::pin(open_home(config, &directory)) => home?,
        };
        Box::pin(serving::serve(config, home, stop)).await
    };
    let result = result.await;
    directory.remove_unused_home();
    result
}

/// The member's state. Flags say who the members are only until a cluster is formed.
async fn open_home(config: &MemberConfig, directory: &DataDirectory) -> Result<Home> {
    let found = directory.home(config)?;
    if let Some(home) = &found {
        let is_same = || {
            Record::of_flags(config).is_ok_and(|new| {
                new.formation == home.record.formation && new.value_bytes == home.record.value_bytes
            })
        };
        if home.record.known.cluster.is_some()
            || home.is_legacy
            || is_same() && !(config.joins && home.record.is_unlisted)
        {
            return Ok(home.clone());
        }
        directory.set_aside(&home.path, "unformed")?;
    }
    let path = directory.member();
    let record =
        if config.joins { join::find_own_entry(config, &path).await? } else { Record::of_flags(config)? };
    Home::create(path, record)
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
