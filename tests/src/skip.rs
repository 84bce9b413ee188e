//! Skips a test whose tool is missing, except in CI. Crates that may not depend on `synod-tests`
//! include this file by its path.

#![allow(unreachable_pub, reason = "only `synod-tests` exports this")]

use std::fmt::Display;
use std::io::Write;

/// Reports that the machine lacks what a test needs. The caller then returns, and its test passes.
///
/// # Panics
/// If the variable `CI` is set and not empty: there, a test that passes must have run.
#[track_caller]
pub fn skip(why: impl Display) {
    let is_ci = std::env::var_os("CI").is_some_and(|value| !value.is_empty());
    assert!(!is_ci, "{why}; no test may be skipped while CI is set: provide what is missing, or unset CI");
    // The harness hides what a passing test prints with `eprintln!`.
    let line = format!("SKIPPED {}: {why}\n", std::thread::current().name().unwrap_or("a test"));
    std::io::stdout().write_all(line.as_bytes()).expect("the tests' output is open");
}
