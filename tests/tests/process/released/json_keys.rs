//! Each `--output json` still has the keys that it had in release 0.1.6. New keys are allowed.
//!
//! `json_scene.sh` runs the commands. Each line of the release's `json-keys.txt` has the title of
//! a command in that scene, and the path of a key that the release printed for it.
//! The file leaves out the names of processes in `recent_sync_us`, because they depend on timing.

use std::collections::BTreeSet;

use serde_json::Value;
use synod_tests::{DEADLINE, Daemons, bin_dir, isolate};

const RELEASED: &str = include_str!("../../../released/0d484502/json-keys.txt");

/// Adds the path of every key in `value` to `paths`, such as `.processes[].id`, after `parent`.
fn collect(value: &Value, parent: &str, paths: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            for (key, field) in fields {
                let path = format!("{parent}.{key}");
                collect(field, &path, paths);
                paths.insert(path);
            }
        }
        Value::Array(items) => items.iter().for_each(|item| collect(item, &format!("{parent}[]"), paths)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

#[test]
fn json_output_keeps_the_keys_of_the_last_release() {
    let daemons = Daemons::prepare("released-json", (3, 1, 2), "");
    let path = format!("{}:{}", bin_dir().display(), std::env::var("PATH").unwrap());
    let mut scene = isolate(std::process::Command::new("timeout"));
    scene.arg((4 * DEADLINE).as_secs().to_string()).args(["bash", "-c", include_str!("json_scene.sh")]);
    scene.env("PATH", path).env("SYNOD_CLUSTER", &daemons.file).current_dir(&daemons.folder);
    let output = scene.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let mut printed = BTreeSet::new();
    let mut title = "";
    for line in str::from_utf8(&output.stdout).unwrap().lines() {
        match line.strip_prefix("# ") {
            Some(next) => title = next,
            None => collect(&serde_json::from_str(line).expect(line), &format!("{title} "), &mut printed),
        }
    }

    let missing = Vec::from_iter(RELEASED.lines().filter(|key| !printed.contains(*key)));
    assert!(missing.is_empty(), "scripts may read these keys, which are gone: {missing:#?}");
}
