//! The judge with real programs: solutions pass, mistakes are named, and malformed output is
//! reported.
//!
//! `SYNOD_VIEW_ALL=1` tries solutions with 10,000 schedules, and all mistakes with 1,000.

#[path = "../../../../tests/src/skip.rs"]
mod skip;

use std::process::Command;
use std::sync::LazyLock;

use clap::ValueEnum;

use super::habits::Habit;
use super::template::{Language, solution, template};
use super::*;

/// Python itself. `python3` may be a script that finds it, which takes long for each crash.
static PYTHON: LazyLock<String> = LazyLock::new(|| {
    let reported = Command::new("python3").args(["-c", "import sys; print(sys.executable, end='')"]).output();
    reported.map(|reported| String::from_utf8(reported.stdout).unwrap()).unwrap_or_default()
});

fn is_long() -> bool {
    std::env::var_os("SYNOD_VIEW_ALL").is_some()
}

fn has(program: &str) -> bool {
    let has = Command::new(program).arg("--version").output().is_ok();
    if !has {
        skip::skip(format!("there is no {program}"));
    }
    has
}

/// A solution in Python, such as `log_acceptor`, with one edit.
fn python(name: &str, find: &str, put: &str) -> JudgeOptions {
    let source =
        std::fs::read_to_string(format!("{}/solutions/{name}.py", env!("CARGO_MANIFEST_DIR"))).unwrap();
    assert!(source.contains(find), "{name} has no `{find}`");
    let role = if name.ends_with("acceptor") { Role::Acceptor } else { Role::Proposer };
    let command = [PYTHON.as_str(), "-Sc", &source.replacen(find, put, 1)].map(String::from).to_vec();
    JudgeOptions { role, log: name.starts_with("log"), schedules: 100, seed: 1, timeout: 120, command }
}

/// Compiles a program, and returns the command that starts it.
fn build(language: Language, role: Role, source: &str) -> Option<Vec<String>> {
    let (file, compile, run) = match language {
        Language::Python => ("it.py", "", "python3 -S DIR/it.py"),
        Language::Javascript => ("it.cjs", "", "node DIR/it.cjs"),
        Language::Java => ("it.java", "javac it.java", "java -cp DIR CLASS"),
        Language::Go => ("it.go", "go build it.go", "DIR/it"),
        Language::C => ("it.c", "cc -o it it.c", "DIR/it"),
        Language::Rust => ("it.rs", "rustc -Awarnings it.rs", "DIR/it"),
    };
    let tool = compile.split_whitespace().chain(run.split(' ')).next().filter(|tool| has(tool))?;
    let folder = std::env::current_exe().unwrap().with_file_name(format!("judged-{language:?}"));
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join(file), source).unwrap();
    assert!(
        compile.is_empty()
            || Command::new(tool)
                .args(compile.split(' ').skip(1))
                .current_dir(&folder)
                .status()
                .unwrap()
                .success()
    );
    Some(
        run.split(' ')
            .map(|word| {
                word.replace("CLASS", &format!("{role:?}"))
                    .replace("python3", &PYTHON)
                    .replace("DIR", folder.to_str().unwrap())
            })
            .collect(),
    )
}

/// The languages whose programs are built and started quickly.
const QUICK: [Language; 2] = [Language::Python, Language::C];

#[test]
fn solutions_pass_and_templates_lack_only_paxos() {
    judge_solutions_and_templates(|language| QUICK.contains(language));
}

#[test]
#[ignore = "needs Node.js, Java and Go, which CI doesn't install"]
fn not_in_ci_solutions_and_templates_in_the_other_languages_do_the_same() {
    judge_solutions_and_templates(|language| !QUICK.contains(language));
}

fn judge_solutions_and_templates(is_wanted: fn(&Language) -> bool) {
    for &language in Language::value_variants() {
        for role in [Role::Acceptor, Role::Proposer] {
            assert!(solution(role, language).lines().count() <= 60, "{language:?}");
            if !is_wanted(&language) {
                continue;
            }
            let solved = (solution(role, language).to_string(), if is_long() { 10_000 } else { 500 }, None);
            for (source, schedules, broken) in [solved, (template(role, language), 3, Some(&Rule::Progress))]
            {
                let Some(command) = build(language, role, &source) else { continue };
                let report =
                    judge(JudgeOptions { role, log: false, schedules, seed: 1, timeout: 120, command })
                        .unwrap();
                assert_eq!(report.found.keys().next(), broken, "{language:?}: {report}");
            }
        }
    }
}

#[test]
fn logs_pass_and_so_do_other_safe_programs() {
    let exams = [
        python("log_acceptor", "", ""),
        python("log_proposer", "", ""),
        python("acceptor", "ballot >= promised", "ballot > promised"),
        python("acceptor", "send(\"refuse\", ballot=ballot, promised=promised)", "print('\\r')"),
        python("proposer", "set(), 0, message[\"value\"]", "set(), highest, value or message['value']"),
    ];
    for options in exams.into_iter().filter(|_| has("python3")) {
        let report =
            judge(JudgeOptions { schedules: if is_long() { 10_000 } else { 30 }, ..options }).unwrap();
        assert_eq!(report.exit_code(), 0, "{report}");
    }
}

#[test]
fn safe_variants_pass_with_a_note() {
    let accept = "if ballot < promised:";
    let raise = "promised, voted, value = ballot, ballot, message[\"value\"]";
    let refuse = "send(\"refuse\", ballot=ballot, promised=promised)\n        else:\n            ";
    let whole = format!("{accept}\n            {refuse}promised, voted, value = ballot,");
    let refuses_below_accepted =
        format!("if ballot < max(promised, voted):\n            {refuse}voted, value =");
    for (find, put, note) in [
        (whole.as_str(), refuses_below_accepted.as_str(), "below a proposal"),
        (accept, "if ballot != promised:", "accept requests above your promise"),
        (accept, "if ballot == voted: pass\n        elif ballot < promised:", "a repeated accept request"),
        (raise, "voted, value = max((voted, value), (ballot, message['value']))", "below a proposal"),
    ] {
        if has("python3") {
            let schedules = if is_long() { 10_000 } else { 40 };
            let report = judge(JudgeOptions { schedules, ..python("acceptor", find, put) }).unwrap();
            assert!(report.exit_code() == 0 && report.to_string().contains(note), "{put}: {report}");
        }
    }
}

#[test]
fn safe_programs_that_break_a_convention_are_told_that_they_are_safe() {
    if !has("python3") {
        return;
    }
    let repeats = "if ballot == voted: send('accepted', ballot=ballot)\n        elif ballot < promised:";
    let mut exams = vec![(python("acceptor", "if ballot < promised:", repeats), Rule::Vote)];
    for name in ["proposer", "log_proposer"] {
        let mut late = python(name, "        send(\"save\", state=str(mine))\n", "");
        late.command[2] =
            late.command[2].replace("send(\"accept\"", "send('save', state=str(mine)); send('accept'");
        exams.push((late, Rule::Ballot));
    }
    for (options, rule) in exams {
        let report = judge(JudgeOptions { schedules: 40, ..options }).unwrap();
        assert!(report.found.keys().eq([&rule]) && report.to_string().contains("is safe"), "{report}");
    }
    let wrong = python("acceptor", "if ballot < promised:", "if ballot < voted:");
    let report = judge(JudgeOptions { schedules: 40, ..wrong }).unwrap();
    assert!(!report.found[&Rule::Vote].0.mistake.contains("is safe"), "{report}");
}

#[test]
fn a_hint_needs_one_habit_that_no_schedule_refutes() {
    let seen = |cases: &[(Habit, bool)]| {
        let mut habits = Habits::default();
        cases.iter().for_each(|(habit, is_followed)| habits.observe(*habit, *is_followed));
        habits
    };
    let (first, greatest) = ((Habit::FirstReported, true), (Habit::GreatestValue, true));
    let run = seen(&[first, greatest]);
    let mut all = seen(&[first, greatest].repeat(3));
    assert_eq!(all.hint(Rule::Value, &run), None, "both fit");
    all.merge(&seen(&[(Habit::FirstReported, false)]));
    assert!(all.hint(Rule::Value, &run).unwrap().contains("highest value"));
    assert_eq!(all.hint(Rule::Chosen, &run), None, "the habit can't break that rule");
    assert_eq!(seen(&[greatest]).hint(Rule::Value, &run), None, "one case may be chance");
}

#[test]
fn mistakes_are_found_shrunk_named_and_drawn() {
    if !has("python3") {
        return;
    }
    let all: BTreeMap<String, Vec<[String; 3]>> = toml::from_str(include_str!("mistakes.toml")).unwrap();
    let wanted = |name: &str| {
        if is_long() {
            usize::MAX
        } else if name.starts_with("log") {
            3
        } else {
            6
        }
    };
    let mut missed = Vec::new();
    for (name, [says, find, put]) in
        all.iter().flat_map(|(name, mistakes)| mistakes.iter().take(wanted(name)).map(move |it| (name, it)))
    {
        for seed in 1..=if is_long() { 2 } else { 1 } {
            // Most show in a few schedules.
            let is_named =
                [8, 40, 200, 1_000].into_iter().skip(if is_long() { 3 } else { 0 }).any(|schedules| {
                    let report = judge(JudgeOptions { seed, schedules, ..python(name, find, put) }).unwrap();
                    report.found.values().any(|(trace, _)| {
                        println!(
                            "seed {seed}, {schedules} schedules, {} steps: {}",
                            trace.steps.len(),
                            trace.mistake
                        );
                        let question =
                            serde_json::json!({ "run": serde_json::to_string(trace).unwrap(), "step": 99 });
                        crate::play::answer(serde_json::from_value(question).unwrap()).unwrap();
                        let max_steps = if name.starts_with("log") { 24 } else { 12 };
                        report.exit_code() == 1
                            && trace.mistake.contains(says)
                            && trace.steps.len() <= max_steps
                    })
                });
            missed.extend((!is_named).then_some((seed, says)));
        }
    }
    assert_eq!(missed, []);
}

#[test]
fn programs_that_cannot_be_judged_get_a_reason() {
    if !has("python3") {
        return;
    }
    let (promise, prepare) = ("promised = ballot\n", "After the line {\"type\":\"prepare\"");
    for (find, put, says) in [
        (promise, "print('hello\\x1b')\n", [prepare, "you printed `hello\\u{1b}`"]),
        (promise, "1 / 0\n", ["your program ended (exit", "ZeroDivisionError"]),
        (promise, "while True: save()\n", [prepare, "without a `done` line"]),
        ("voted=voted", "voted=None", [prepare, "the field \"voted\""]),
        ("send(\"done\")", "pass", ["After the line {\"type\":\"start\"", "your program hangs"]),
        (
            "send(\"done\")",
            "sys.stdout.write('{\"type\":\"done\"}\\n'); send('done')",
            ["BROKEN  lines", "untried"],
        ),
        (
            "'[0, 0, \"\"]'",
            "json.dumps([globals().get('promised', 0), 0, ''])",
            ["BROKEN  start", "an earlier schedule"],
        ),
    ] {
        let timeout = if put == "pass" { 1 } else { 120 };
        let report = judge(JudgeOptions { timeout, schedules: 5, ..python("acceptor", find, put) }).unwrap();
        assert!(
            report.exit_code() == 3 && says.iter().all(|says| report.to_string().contains(says)),
            "{put}: {report}"
        );
    }
}

#[test]
fn the_manual_has_every_rule() {
    for (name, says) in
        [Role::Acceptor, Role::Proposer].into_iter().flat_map(Rule::of).map(|rule| rule.words())
    {
        assert!(MANUAL.contains(&format!("| {name} | {says}")), "{name}");
    }
}
