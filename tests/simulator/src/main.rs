//! `synod-sim`: runs seeds, repeats one, prints its story, and reduces a failure.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use clap::Parser;
use synod_console::{eprintln, println};
use synod_simulator::batch::{self, Summary, Verdict};
use synod_simulator::explore::explore;
use synod_simulator::reduce::{self, Reduction};
use synod_simulator::{Outcome, Plan, run};

#[derive(Debug, Parser)]
#[command(
    name = "synod-sim",
    version,
    about = "Simulate Synod clusters with faults in virtual time. A seed determines each run",
    after_help = "Exit codes: 0 if all invariants held, 1 if one was violated, 2 for invalid arguments, 3 \
        if no seed failed, but a rare path was never taken or a run was too short."
)]
struct Flags {
    /// Repeat the run of this seed
    #[arg(long, conflicts_with_all = ["seeds", "from", "threads"])]
    seed: Option<u64>,
    /// Number of seeds to run
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=1 << 62))]
    seeds: u64,
    /// The first seed
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(..=1 << 62))]
    from: u64,
    /// Number of threads [default: one per core]
    #[arg(long)]
    threads: Option<usize>,
    /// Run until an invariant is violated. Seeds that reach rare states are saved in this file, and
    /// then varied
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seed", "seeds", "from"])]
    endless: Option<PathBuf>,
    /// Print a digest of each seed's run, to check that a refactoring changes no behavior
    #[arg(long, conflicts_with_all = ["seed", "endless"])]
    digests: bool,
    /// With --seed: print what happens, message by message
    #[arg(long, requires = "seed")]
    story: bool,
    /// With --seed: keep only these faults, by number, or `none`
    #[arg(long, requires = "seed", value_name = "LIST")]
    faults: Option<String>,
    /// With --seed: keep only this many clients
    #[arg(long, requires = "seed", value_parser = clap::value_parser!(u64).range(1..))]
    clients: Option<u64>,
    /// With --seed: disable the random loss, duplication and delay of messages
    #[arg(long, requires = "seed")]
    fair: bool,
}

impl Flags {
    fn threads(&self) -> usize {
        self.threads.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from))
    }
}

fn main() -> ExitCode {
    let flags = Flags::parse();
    let kept = match (flags.seed, &flags.endless) {
        (None, Some(file)) => match explore(file, flags.threads()) {
            Ok(outcome) => {
                eprintln!("seed {}: VIOLATION", outcome.seed);
                print_reduced(&outcome, &Plan::draw(outcome.seed));
                false
            }
            Err(error) => {
                eprintln!("synod-sim: can't use the seed file {}: {error}", file.display());
                return ExitCode::from(2);
            }
        },
        (Some(seed), _) => match reduction(&flags) {
            Ok(reduction) => replay(seed, &reduction, flags.story),
            Err(error) => {
                eprintln!("synod-sim: {error}");
                return ExitCode::from(2);
            }
        },
        (None, None) if flags.digests => print_digests(&flags),
        (None, None) => return run_batch(&flags).status().into(),
    };
    if kept { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn reduction(flags: &Flags) -> Result<Reduction, String> {
    let faults = match flags.faults.as_deref() {
        None => None,
        Some("none") => Some(Vec::new()),
        Some(list) => {
            let numbers: Result<Vec<usize>, _> =
                list.split(',').map(|number| number.trim().parse()).collect();
            let wrong = |_| format!("invalid --faults {list}: expected comma-separated numbers or `none`");
            Some(numbers.map_err(wrong)?)
        }
    };
    Ok(Reduction { faults, clients: flags.clients, fair: flags.fair })
}

fn print(line: &str) {
    println!("{line}");
}

fn replay(seed: u64, reduction: &Reduction, story: bool) -> bool {
    let whole = Plan::draw(seed);
    let plan = reduction.of(&whole);
    print_plan(&plan);
    let mut line = |line: String| {
        if story {
            print(&line);
        }
    };
    let outcome = run(&plan, Some(&mut line));
    let again = run(&plan, Some(&mut |_| {}));
    print(&format!(
        "seed {seed}: {} events in {:.1} s of virtual time, trace {:016x}, run again {:016x}",
        outcome.events,
        outcome.virtual_us as f64 / 1e6,
        outcome.trace_hash,
        again.trace_hash
    ));
    match &outcome.violation {
        None => print("all invariants held"),
        Some(violation) => {
            print(&format!("VIOLATION of {violation}"));
            if *reduction == Reduction::default() {
                print_reduced(&outcome, &whole);
            }
        }
    }
    outcome.violation.is_none() && outcome.trace_hash == again.trace_hash
}

fn print_plan(plan: &Plan) {
    let quorums = &plan.cluster.quorums;
    print(&format!(
        "{} acceptors (quorums {}/{}), {} proposers, {} learners, {} clients, faults for {:.1} s; round trips up to {:.1} ms; {:?}",
        quorums.count(),
        quorums.phase1(),
        quorums.phase2(),
        plan.cluster.proposers.len(),
        plan.cluster.learners.len(),
        plan.clients,
        plan.faulty_us as f64 / 1e6,
        plan.longest_trip_us() as f64 / 1e3,
        plan.weather
    ));
    print(&format!("election timeout: {} ms", plan.cluster.tuning.election_timeout_ms));
    if let Some(disks) = plan.slow_disks() {
        print(&disks);
    }
    if let Some(small) = plan.caps {
        print(&format!("caps: {small:?}"));
    }
    if let Some(learner) = plan.stores.on_disk {
        print(&format!("{learner} has the disk engine"));
    }
    for (number, (at, fault)) in plan.faults.iter().enumerate() {
        print(&format!("{number:>4}  {:>10.3} ms  {fault}", *at as f64 / 1e3));
    }
    print(&format!("ends with {:?} dead, {} directed pairs cut", plan.ending.dead, plan.ending.cut.len()));
    if let Some(lasting) = plan.lasting {
        print(&format!("then sites with lasting faults: {lasting:?}"));
    }
}

fn print_reduced(outcome: &Outcome, plan: &Plan) {
    let Some(violation) = &outcome.violation else { return };
    let (reduction, smaller) = reduce::shrink(plan, violation);
    print(&format!("reduced failure: {smaller}"));
    print(&format!("replay with: synod-sim --seed {}{reduction} --story", outcome.seed));
}

/// Prints one line for each seed, in order. Returns whether all runs passed.
fn print_digests(flags: &Flags) -> bool {
    let mut have_all_passed = true;
    batch::hash_all(flags.from..flags.from + flags.seeds, flags.threads(), |outcome| {
        let Outcome { seed, events, trace_hash, violation, .. } = outcome;
        print(&format!("seed {seed}: {events} events, trace {trace_hash:016x}"));
        if let Some(violation) = violation {
            eprintln!("seed {seed}: VIOLATION of {violation}");
            have_all_passed = false;
        }
    });
    have_all_passed
}

fn run_batch(flags: &Flags) -> Verdict {
    let end = flags.from + flags.seeds;
    let began = Instant::now();
    let printed_at = Mutex::new(began);
    let every =
        if std::io::stderr().is_terminal() { Duration::from_secs(1) } else { Duration::from_secs(30) };
    let summary = batch::run_all(flags.from..end, flags.threads(), |outcome, summary| {
        if let Some(violation) = &outcome.violation {
            eprintln!("seed {}: VIOLATION of {violation}", outcome.seed);
        }
        let mut printed_at = printed_at.lock().expect("nobody panics while telling");
        if printed_at.elapsed() >= every {
            *printed_at = Instant::now();
            let rate = summary.events as f64 / began.elapsed().as_secs_f64();
            eprintln!(
                "{} of {} seeds, {} events ({rate:.0}/s), {} failed",
                summary.runs, flags.seeds, summary.events, summary.failed
            );
        }
    });
    print_summary(&summary, began.elapsed());
    for path in summary.unreached() {
        print(&format!("never seen in {} runs: {path}", summary.runs));
    }
    for failure in &summary.failures {
        if let Some(violation) = &failure.violation {
            print(&format!("seed {}: VIOLATION of {violation}", failure.seed));
        }
    }
    if let Some(first) = summary.failures.first() {
        print_reduced(first, &Plan::draw(first.seed));
    }
    let verdict = summary.verdict();
    print(&verdict.to_string());
    verdict
}

fn print_summary(summary: &Summary, took: Duration) {
    print(&summary.coverage.to_string());
    print(&format!(
        "{} runs, {} events, {:.1} hours of virtual time, {} planned faults, in {:.0} s; {} runs were short, {} failed",
        summary.runs,
        summary.events,
        summary.virtual_us as f64 / 3.6e9,
        summary.faults,
        took.as_secs_f64(),
        summary.short,
        summary.failed
    ));
}
