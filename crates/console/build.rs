//! Build script. It finds the Git commit that is being built, for `synod_console::RELEASE`. For
//! statically linked programs, it also compiles `static_nss.c`, which keeps glibc from loading the
//! host's name service (NSS) modules.

use std::env;
use std::process::Command;

/// `git archive` replaces this placeholder with the commit hash (see `.gitattributes`).
const EXPORTED: &str = "$Format:%H$";

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_string())
}

/// The hash of the commit that is being built. It comes from `git archive` if the sources were
/// exported, and otherwise from the Git checkout. A debug build in a checkout gets `dev`.
fn commit() -> Option<String> {
    if !EXPORTED.starts_with('$') {
        return Some(EXPORTED.into());
    }

    // A debug build omits the hash. Otherwise, every program would be rebuilt after each commit.
    if env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        return Some("dev".into());
    }

    // Give up unless Git tracks this file. A copy of the sources may be inside an unrelated
    // repository, whose commit hash would be misleading.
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
        // No code references the C file's constructor function, so without `+whole-archive` the
        // linker would drop it.
        cc::Build::new().file("src/static_nss.c").link_lib_modifier("+whole-archive").compile("static_nss");
    }

    println!("cargo::rerun-if-env-changed=SYNOD_BUILD_COMMIT");
    let commit = env::var("SYNOD_BUILD_COMMIT").ok().or_else(commit).unwrap_or_else(|| "unknown".into());
    let commit: String = commit.chars().filter(char::is_ascii_alphanumeric).take(8).collect();
    println!("cargo::rustc-env=BUILD_COMMIT={commit}");
}
