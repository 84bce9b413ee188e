//! A copy of the project in which mistakes can be switched on.
//!
//! The copy is built in the project's own target directory, so dependencies are compiled once for
//! both. Cargo keeps the two builds of our crates apart, because the copy's go through a wrapper.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{self, Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::switch::{self, Switch};
use crate::trial::Program;

/// Tells tests that they run in the copy, and where the code without switches is.
pub(crate) const ORIGINAL: &str = "SYNOD_ORIGINAL";
/// Runs the compiler without lints: code with switches isn't pretty. Some other shells drop
/// variables with a hyphen in their names, and cargo sets such variables.
///
/// Tests within our libraries take a minute to optimize and a second to run: they aren't optimized.
/// Full optimization of the simulator takes a minute more, and saves 40 % of each seed's time. That
/// pays only here, where thousands of seeds run. The same goes for the model and its long proofs.
/// Optimized code is never compiled incrementally, because that turns off inlining across crates.
const WRAPPER: &str = r#"#!/usr/bin/env bash
case " $* " in
*" synod_simulator "* | *" synod_model "*) set -- "${@/#opt-level=s/opt-level=3}" ;;
*" synod_checker "*) ;;
*"/src/lib.rs "*" --test "*) set -- "${@/#opt-level=*/opt-level=0}" ;;
esac
case " $* " in
*" opt-level="[123s]" "*) set -- "${@/#incremental=*/debuginfo=0}" ;;
esac
exec "$@" --cap-lints=allow
"#;

pub(crate) struct Workshop {
    pub(crate) project: PathBuf,
    target: PathBuf,
    /// Holds the copy, and results.
    pub(crate) folder: PathBuf,
    copy: PathBuf,
    wrapper: PathBuf,
}

/// What came of a build.
pub(crate) enum Built {
    Programs(Vec<Program>),
    /// The names of switches in lines with errors, and what the compiler said.
    Errors(BTreeSet<String>, String),
}

impl Workshop {
    /// Its files lie in the folder `name` of the target directory.
    pub(crate) fn new(project: &Path, name: &str) -> Result<Workshop> {
        let is_project = project.join("tests/mutants").is_dir();
        ensure!(is_project, "{} isn't Synod's source code: name it with --project", project.display());
        let project = project.canonicalize()?;
        let target = env::var_os("CARGO_TARGET_DIR").map_or(Ok(project.join("target")), path::absolute)?;
        let (copy, wrapper) = (target.join(name).join("copy"), target.join(name).join("wrapper"));
        fs::create_dir_all(&copy)?;
        write(&wrapper, WRAPPER.as_bytes(), PermissionsExt::from_mode(0o755))?;
        Ok(Workshop { project, folder: target.join(name), target, copy, wrapper })
    }

    /// `cargo test` in the copy.
    pub(crate) fn cargo_test(&self) -> Command {
        self.cargo("test")
    }

    /// Starts a test program with the environment and limits that cargo would give it. All its
    /// output goes to stderr.
    pub(crate) fn test_command(&self, program: &Program) -> Command {
        let mut shell = self.command("sh");
        shell.args(["-c", "exec \"$0\" \"$@\" >&2"]).arg(self.copy.join("scripts/bounded.sh"));
        shell.arg(&program.path).current_dir(&program.folder);
        shell.env("CARGO_MANIFEST_DIR", &program.folder).env("SYNOD_BUILT", "1");
        shell
    }

    fn cargo(&self, verb: &str) -> Command {
        let mut cargo = self.command("cargo");
        cargo.args([verb, "--locked"]);
        cargo
    }

    /// A command in the copy. Any cargo that it starts shares the copy's build.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        // `cargo run` sets these. Some build scripts run again whenever they change.
        for (name, _) in env::vars_os() {
            if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|own| name.to_string_lossy().starts_with(own)) {
                command.env_remove(name);
            }
        }
        command.env("CARGO_TARGET_DIR", &self.target).env("RUSTC_WORKSPACE_WRAPPER", &self.wrapper);
        command.env(ORIGINAL, &self.project).current_dir(&self.copy);
        command
    }

    /// Renews the copy, and builds all programs, the tests of the whole stack, and those of
    /// `packages`: cargo's flags.
    pub(crate) fn build(&self, switches: &[Switch], packages: &[String]) -> Result<Built> {
        let (mut tests, mut others) = (self.cargo_test(), self.cargo("build"));
        tests.args(["--no-run", "--timings"]).args(packages);
        others.args(["--keep-going", "--workspace", "--bins", "--examples"]);
        others.args(["--test", "process", "--test", "virtual_time"]);
        self.run(switches, vec![tests, others])
    }

    /// Renews the copy, and builds only the simulator's tests.
    pub(crate) fn build_simulator(&self, switches: &[Switch]) -> Result<Built> {
        let mut cargo = self.cargo_test();
        cargo.args(["--no-run", "--workspace", "--test", "simulation"]);
        self.run(switches, vec![cargo])
    }

    fn run(&self, switches: &[Switch], builds: Vec<Command>) -> Result<Built> {
        self.renew(Path::new(""), switches)?;
        let (mut lines, mut is_built) = (Vec::new(), true);
        for mut cargo in builds {
            if is_built {
                cargo.arg("--message-format=json").stderr(Stdio::inherit());
                let output = cargo.output().context("can't run cargo")?;
                lines.extend(output.stdout);
                is_built = output.status.success();
            }
        }
        let (mut programs, mut names, mut errors) = (Vec::<Program>::new(), BTreeSet::new(), String::new());
        for line in lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            let message: Value = serde_json::from_slice(line)?;
            if let Some(path) = message["executable"].as_str()
                && programs.iter().all(|known| known.path != Path::new(path))
            {
                let folder = Path::new(message["manifest_path"].as_str().unwrap_or_default()).parent();
                programs.push(Program {
                    path: path.into(),
                    folder: folder.unwrap_or(&self.copy).into(),
                    name: message["target"]["name"].as_str().unwrap_or_default().into(),
                    is_test: message["profile"]["test"] == true,
                });
            }
            if message["message"]["level"] == "error" {
                errors += message["message"]["rendered"].as_str().unwrap_or_default();
                let spans = message["message"]["spans"].as_array().into_iter().flatten();
                let lines = spans.filter_map(|span| span["text"].as_array()).flatten();
                names.extend(lines.filter_map(|line| line["text"].as_str()).flat_map(switch::names));
            }
        }
        Ok(if is_built { Built::Programs(programs) } else { Built::Errors(names, errors) })
    }

    /// Copies what has changed under `path`, with its switches, and removes what has gone.
    fn renew(&self, path: &Path, switches: &[Switch]) -> Result<()> {
        let (from, to) = (self.project.join(path), self.copy.join(path));
        // Cargo tags its target directories.
        let is_built = path == Path::new("target") || from.join("CACHEDIR.TAG").exists();
        if is_built || from == self.target || path == Path::new(".git") {
            return Ok(());
        }
        if from.is_dir() {
            fs::create_dir_all(&to)?;
            for entry in to.read_dir()? {
                let old = entry?;
                if !from.join(old.file_name()).exists() {
                    fs::remove_file(old.path()).or_else(|_| fs::remove_dir_all(old.path()))?;
                }
            }
            return from
                .read_dir()?
                .try_for_each(|entry| self.renew(&path.join(entry?.file_name()), switches));
        }
        let mut bytes = fs::read(&from).with_context(|| from.display().to_string())?;
        let mut own = switches.iter().filter(|switch| switch.path == path).peekable();
        if own.peek().is_some() {
            bytes = switch::insert(std::str::from_utf8(&bytes)?, own).into_bytes();
        }
        let has_switches = |folder| switches.iter().any(|switch| switch.path.starts_with(folder));
        if (path.ends_with("src/lib.rs") || path.ends_with("src/main.rs"))
            && path.parent().is_some_and(has_switches)
        {
            bytes.extend_from_slice(switch::FUNCTION.as_bytes());
        }
        write(&to, &bytes, from.metadata()?.permissions())
    }
}

/// A file that stays the same keeps its age, so that it isn't built again.
fn write(path: &Path, bytes: &[u8], permissions: fs::Permissions) -> Result<()> {
    if fs::read(path).ok().as_deref() != Some(bytes) {
        fs::write(path, bytes)?;
    }
    Ok(fs::set_permissions(path, permissions)?)
}
