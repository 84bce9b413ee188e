//! The programs under test. The cargo that built the test builds them too, in the same profile and
//! directory.
//!
//! `cargo test` builds a package's programs only for that package's own tests. So they are built
//! here, once per test process: otherwise outdated programs would be tested unnoticed.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use synod_protocol::metamorphic;
use synod_protocol::metamorphic::SmallCaps;

/// Directory of the programs.
pub fn bin_dir() -> &'static Path {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(|| {
        // `synod-mutants` has built them, with its switches.
        if std::env::var_os("SYNOD_BUILT").is_none() {
            built();
        }
        own_folder()
    })
}

fn own_folder() -> PathBuf {
    let own = std::env::current_exe().unwrap();
    own.ancestors().nth(2).expect("tests lie in <target>/<profile>/deps").into()
}

/// Cargo's JSON line about each thing that it has built.
fn built() -> &'static str {
    static BUILT: OnceLock<String> = OnceLock::new();
    BUILT.get_or_init(|| build(&own_folder()))
}

fn build(folder: &Path) -> String {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    // `synod-mutants` sets this for the test harness. Cargo would rebuild most dependencies.
    command.env_remove("RUSTC_BOOTSTRAP");
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("../Cargo.toml");
    command.args(["build", "--quiet", "--offline", "--manifest-path"]).arg(manifest);
    command.arg("--message-format=json-render-diagnostics");
    command.arg("--target-dir").arg(folder.parent().expect("profiles lie in the target folder"));
    let profile = folder.file_name().and_then(|name| name.to_str()).expect("profiles have plain names");
    // The directory of the profile `dev` is named debug.
    command.args(["--profile", if profile == "debug" { "dev" } else { profile }]);
    // Name a test of the workspace: then all crates keep the features with which they were
    // compiled. Other features would compile them all again.
    command.args(["--workspace", "--bins", "--examples", "--test", "process"]);
    let output = command.stdin(Stdio::null()).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "the programs under test could not be built:\n{errors}");
    String::from_utf8(output.stdout).unwrap()
}

/// Compiles a program into `folder`, as one outside the workspace: it can name only `dependencies`.
/// They are compiled already, so this takes seconds where cargo would take minutes.
pub fn compile(source: &str, dependencies: &[&str], folder: &Path) -> PathBuf {
    let (file, program) = (folder.join("program.rs"), folder.join("program"));
    std::fs::write(&file, source).unwrap();
    let mut rustc = Command::new(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    rustc.arg(file).args(["--edition=2024", "-o"]).arg(&program);
    rustc.arg(format!("-Ldependency={}/deps", bin_dir().display()));
    for line in built().lines() {
        let made: serde_json::Value = serde_json::from_str(line).unwrap();
        if let Some(name) = made["target"]["name"].as_str().filter(|name| dependencies.contains(name)) {
            rustc.arg(format!("--extern={name}={}", made["filenames"][0].as_str().unwrap()));
        }
    }
    let output = rustc.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    program
}

/// The path of a program.
pub fn binary(name: &str) -> PathBuf {
    let path = bin_dir().join(format!("{name}{}", std::env::consts::EXE_SUFFIX));
    assert!(path.is_file(), "{} isn't there, though its package was built", path.display());
    path
}

/// The [isolated](isolate) command for a program.
pub fn command(name: &str) -> Command {
    isolate(Command::new(binary(name)))
}

/// Removes the variables that control these tests from a command's environment. A planted bug stays
/// on, and the program gets the caps of this thread. It may enable authentication without TLS.
pub fn isolate(mut command: Command) -> Command {
    for (variable, _) in std::env::vars_os() {
        if variable.to_string_lossy().starts_with("SYNOD_") && variable != "SYNOD_MUTANT" {
            command.env_remove(variable);
        }
    }
    command.env(synod_protocol::cluster::OpenPort::VARIABLE, "1");
    command.envs(SmallCaps::current().map(|small| (metamorphic::SEED_VARIABLE, small.seed.to_string())));
    command
}
