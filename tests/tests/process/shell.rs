//! `synod` in a shell: pipes, signals and terminals. The scripts are in the folder beside this
//! file. Each has a home directory with a cluster of `up --dev`, and fails with its first command
//! that does.

fn run(name: &str, script: &str) {
    crate::readmes::run(name, &format!("```sh\n{}\n{script}\n```", include_str!("shell/before.sh")));
}

#[test]
fn what_is_written_can_be_read_back() {
    run("shell-data", include_str!("shell/data.sh"));
}

#[test]
fn deletes_and_imports_refuse_what_would_lose_keys_or_leases() {
    run("shell-undo", include_str!("shell/undo.sh"));
}

#[test]
fn conditions_scripts_and_mistakes_have_their_exit_codes() {
    run("shell-codes", include_str!("shell/codes.sh"));
}

#[test]
fn missing_input_or_output_is_not_mistaken_for_an_empty_value() {
    run("shell-missing", include_str!("shell/missing.sh"));
}

#[test]
fn each_flag_of_what_reads_shows_in_what_is_printed() {
    run("shell-reading", include_str!("shell/reading.sh"));
}

#[test]
fn nothing_that_a_lock_has_started_outlives_it() {
    run("shell-locks", include_str!("shell/locks.sh"));
}

#[test]
fn habits_from_other_tools_work_or_get_a_tip() {
    run("shell-habits", include_str!("shell/habits.sh"));
}

#[test]
fn the_supervisors_commands_act_on_the_cluster_that_synod_uses() {
    run("shell-supervisor", include_str!("shell/supervisor.sh"));
}

#[test]
fn a_local_cluster_that_is_stopped_or_down_is_explained() {
    run("stopped", include_str!("shell/stopped.sh"));
}

#[test]
fn a_change_without_effect_is_reported_as_such() {
    run("shell-effects", include_str!("shell/effects.sh"));
}
