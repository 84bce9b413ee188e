//! Finds the commit that a release is built from, for `synod_console::RELEASE`, and gives static
//! programs their name services.

use std::env;
use std::process::Command;

/// `git archive` replaces this by the commit (see `.gitattributes`).
const EXPORTED: &str = "$Format:%H$";

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_string())
}

fn commit() -> Option<String> {
    if !EXPORTED.starts_with('$') {
        return Some(EXPORTED.into());
    }
    // Following HEAD would rebuild every program after each commit.
    if env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        return Some("dev".into());
    }
    // A copy of the sources may lie inside another repository.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    for file in ["HEAD", "logs/HEAD"] {
        let path = git(&["rev-parse", "--path-format=absolute", "--git-path", file])?;
        if std::path::Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "HEAD"])
}

/// Whether glibc is linked statically, as in a release.
fn has_static_glibc() -> bool {
    let has = |name, wanted| env::var(name).is_ok_and(|all| all.split(',').any(|one| one == wanted));
    has("CARGO_CFG_TARGET_OS", "linux")
        && has("CARGO_CFG_TARGET_ENV", "gnu")
        && has("CARGO_CFG_TARGET_FEATURE", "crt-static")
}

fn main() {
    if has_static_glibc() {
        println!("cargo::rerun-if-changed=src/static_nss.c");
        // Nothing calls the constructor, so the linker would leave it out.
        cc::Build::new().file("src/static_nss.c").link_lib_modifier("+whole-archive").compile("static_nss");
    }
    println!("cargo::rerun-if-env-changed=SYNOD_BUILD_COMMIT");
    let commit = env::var("SYNOD_BUILD_COMMIT").ok().or_else(commit).unwrap_or_else(|| "unknown".into());
    let commit: String = commit.chars().filter(char::is_ascii_alphanumeric).take(8).collect();
    println!("cargo::rustc-env=BUILD_COMMIT={commit}");
}
