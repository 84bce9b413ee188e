//! Compares this build of Synod with another one: is it as fast?
//!
//! Builds may speak different versions of the protocol, so each is measured by its own
//! `synod-bench`, in a rotating order. A second copy of this build is measured too, as an A/A test:
//! the difference between the two copies shows the noise. All run from copies, so a checkout may be
//! rebuilt meanwhile. Only flags and output that every build has are used.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::case::Case;
use crate::result::median;

/// The programs that a round needs.
const PROGRAMS: [&str; 4] = ["synod-bench", "synod-acceptor", "synod-proposer", "synod-learner"];

/// Settings of a comparison.
#[derive(Clone, Copy, Debug)]
pub struct ComparisonConfig {
    /// Sessions that the callers share.
    pub sessions: usize,
    /// Seconds of load before the measurement.
    pub warm_up_seconds: u64,
    /// Seconds that are measured.
    pub seconds: u64,
    /// Rounds of each build.
    pub rounds: u32,
}

/// Directories: this build, a second copy of it, and the other build.
#[derive(Clone, Debug)]
pub struct Builds([PathBuf; 3]);

/// The result of one round, as every build's `synod-bench --json` prints it.
#[derive(Clone, Copy, Debug, Deserialize)]
struct Round {
    ops_per_s: f64,
    p50_us: f64,
    p99_us: f64,
    cpu_us_per_op: f64,
    rss_mib: f64,
}

/// One measured number of all three builds.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Compared {
    /// Name of the number.
    pub number: &'static str,
    /// Median of this build's rounds.
    pub this: f64,
    /// Median of the second copy's rounds.
    pub copy: f64,
    /// Median of the other build's.
    pub other: f64,
    /// This build's number divided by the other build's in the same round: the median.
    pub ratio: f64,
    /// The lowest and the highest ratio of a round.
    pub ratio_range: (f64, f64),
    /// The noise: the geometric mean of the factor by which the two copies differ in a round.
    pub chance: f64,
    /// Whether the ratio differs from 1 by more than the noise.
    pub differs: bool,
}

/// The result of a case.
#[derive(Clone, Debug, Serialize)]
pub struct Comparison {
    /// The load.
    #[serde(flatten)]
    pub case: Case,
    /// Rounds of each build.
    pub rounds: u32,
    /// The measured numbers.
    pub numbers: Vec<Compared>,
}

/// The directory of the executables of `other`: a directory that has them, or a checkout of Synod,
/// which is built first.
///
/// # Errors
/// If it is neither, or can't be built.
pub async fn executables(other: &Path) -> Result<PathBuf> {
    if other.join(PROGRAMS[0]).is_file() {
        return Ok(other.to_path_buf());
    }
    let (manifest, target) = (other.join("Cargo.toml"), other.join("target"));
    ensure!(
        manifest.is_file(),
        "--against {}: neither a checkout of Synod nor a directory with {}",
        other.display(),
        PROGRAMS.join(", ")
    );
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--release", "--manifest-path"]).arg(&manifest).arg("--target-dir").arg(&target);
    cargo.args(PROGRAMS.iter().flat_map(|program| ["--package", program]));
    let built = cargo.stdin(Stdio::null()).kill_on_drop(true).status().await;
    ensure!(built.context("cannot start cargo")?.success(), "{} could not be built", other.display());
    Ok(target.join("release"))
}

impl Builds {
    /// Copies this executable, the daemons in `own` and the executables in `other` to `folder`.
    ///
    /// # Errors
    /// If one is missing.
    pub fn copy(own: &Path, other: &Path, dir: &Path) -> Result<Builds> {
        let bench = std::env::current_exe().context("cannot find this executable")?;
        let copy = |name: &str, from: &Path, bench: &Path| {
            let to = dir.join(name);
            std::fs::create_dir_all(&to).with_context(|| format!("cannot make {}", to.display()))?;
            for program in PROGRAMS {
                let from = if program == PROGRAMS[0] { bench.to_path_buf() } else { from.join(program) };
                std::fs::copy(&from, to.join(program))
                    .with_context(|| format!("cannot copy {}", from.display()))?;
            }
            anyhow::Ok(to)
        };
        Ok(Builds([
            copy("this", own, &bench)?,
            copy("copy", own, &bench)?,
            copy("other", other, &other.join(PROGRAMS[0]))?,
        ]))
    }

    /// Measures one case with each build, in a rotating order.
    ///
    /// # Errors
    /// If a round fails.
    pub async fn compare(&self, config: &ComparisonConfig, case: Case) -> Result<Comparison> {
        let mut all = Vec::new();
        for round in 0..config.rounds as usize {
            let mut measured = [None; 3];
            for offset in 0..3 {
                let build = (round + offset) % 3;
                measured[build] = Some(measure(&self.0[build], config, case).await?);
            }
            all.extend(measured.into_iter().collect::<Option<Vec<Round>>>());
        }
        let of = |number, get: fn(&Round) -> f64| {
            let rounds = all.iter().map(|round| [get(&round[0]), get(&round[1]), get(&round[2])]);
            Compared::of(number, &rounds.collect::<Vec<_>>())
        };
        let numbers = vec![
            of("ops/s", |round| round.ops_per_s),
            of("p50 us", |round| round.p50_us),
            of("p99 us", |round| round.p99_us),
            of("cpu us/op", |round| round.cpu_us_per_op),
            of("rss MiB", |round| round.rss_mib),
        ];
        Ok(Comparison { case, rounds: config.rounds, numbers })
    }
}

/// Runs one round with the build in `folder`, by its own benchmark.
async fn measure(dir: &Path, config: &ComparisonConfig, case: Case) -> Result<Round> {
    let calls = case.case.to_possible_value().context("every kind of call has a name")?;
    let flags = [
        ("--case", calls.get_name().to_string()),
        ("--in-flight", case.in_flight.to_string()),
        ("--value-bytes", case.value_bytes.to_string()),
        ("--keys", case.keys.to_string()),
        ("--acceptors", case.shape.acceptors.to_string()),
        ("--learners", case.shape.learners.to_string()),
        ("--engine", case.shape.engine.name().to_string()),
        ("--sessions", config.sessions.to_string()),
        ("--warm-up-seconds", config.warm_up_seconds.to_string()),
        ("--seconds", config.seconds.to_string()),
        ("--rounds", "1".to_string()),
    ];
    let mut command = Command::new(dir.join(PROGRAMS[0]));
    command.arg("--json").arg("--data-dir").arg(dir);
    command.args(flags.iter().flat_map(|(flag, value)| [*flag, value]));
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.with_context(|| format!("cannot start the benchmark in {}", dir.display()))?;
    let text = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "a round of the build in {} failed: {}", dir.display(), text.trim());
    serde_json::from_slice(&output.stdout).with_context(|| {
        format!("the benchmark in {} printed something other than a round's result", dir.display())
    })
}

impl Compared {
    /// Compares the numbers of this build, its copy and the other build in each round.
    fn of(number: &'static str, rounds: &[[f64; 3]]) -> Compared {
        let column = |build: usize| median(rounds.iter().map(|round| round[build]).collect());
        // The geometric mean of both copies has less noise than one of them.
        let ratios = rounds.iter().map(|[this, copy, other]| (this * copy).sqrt() / other);
        let ratio_range = (ratios.clone().fold(f64::MAX, f64::min), ratios.clone().fold(0.0, f64::max));
        let ratio = median(ratios.collect());
        let log_distance: f64 = rounds.iter().map(|[this, copy, _]| (this / copy).ln().abs()).sum();
        let chance = (log_distance / rounds.len() as f64).exp();
        let differs = ratio.ln().abs() > chance.ln();
        Compared {
            number,
            this: column(0),
            copy: column(1),
            other: column(2),
            ratio,
            ratio_range,
            chance,
            differs,
        }
    }
}

impl Comparison {
    /// The result as a table.
    pub fn table(&self) -> String {
        let Case { case, in_flight, value_bytes, shape, .. } = self.case;
        let mut text = format!(
            "{case:?}, {in_flight} in flight, {value_bytes} bytes, {} acceptors: medians of {} rounds each\n{:<10} {:>10} {:>10} {:>10} {:>11} {:>12} {:>9}",
            shape.acceptors,
            self.rounds,
            "",
            "this",
            "its copy",
            "other",
            "this/other",
            "(range)",
            "by chance"
        );
        for Compared { number, this, copy, other, ratio, ratio_range: (min, max), chance, differs } in
            &self.numbers
        {
            let verdict = if *differs { "DIFFERS" } else { "no difference beyond chance" };
            text += &format!(
                "\n{number:<10} {this:>10.1} {copy:>10.1} {other:>10.1} {:>11} {:>12} {:>9}  {verdict}",
                format!("x{ratio:.3}"),
                format!("({min:.2}-{max:.2})"),
                format!("x{chance:.3}")
            );
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_counts_only_beyond_that_of_two_copies() {
        // The machine gets slower from round to round, and the two copies differ by 10 % in each.
        let rounds =
            |other: f64| [[100.0, 110.0, other], [55.0, 50.0, other / 2.0], [20.0, 22.0, other / 5.0]];
        let same = Compared::of("ops/s", &rounds(100.0));
        assert_eq!((same.this, same.copy, same.other), (55.0, 50.0, 50.0));
        assert!((same.chance - 1.1).abs() < 1e-9 && (same.ratio - 1.049).abs() < 1e-3, "{same:?}");
        assert!(!same.differs && Compared::of("ops/s", &rounds(90.0)).differs);
        assert!(Compared::of("ops/s", &rounds(120.0)).differs);
    }
}
