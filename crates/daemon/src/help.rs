//! The part of `--help` that every daemon shares: an example, where settings come from, and every
//! tuning key.

use std::fmt::Write;

use synod_protocol::tuning::Tuning;

use crate::config::RoleKind;
use crate::logging::READY;

/// The text of `--help` after the flags.
pub(crate) fn after(kind: RoleKind) -> String {
    let name = kind.name();
    let data_dir = match kind {
        RoleKind::Acceptor => " --data-dir /var/lib/synod/a1",
        RoleKind::Learner => " --data-dir /var/lib/synod/l1",
        RoleKind::Proposer => "",
    };
    let mut text = format!(
        "Example:\n  synod-{name} --cluster deploy/local.toml --id 1{data_dir}\n\n\
         Flags override environment variables, which override the cluster file. Every tuning key\n\
         can be set by --set KEY=VALUE, by the variable SYNOD_<KEY> in capitals\n\
         (SYNOD_THRIFTY_MS=5), or under [tuning] in the file. Unknown keys in flags or in\n\
         the file are errors, and unknown variables are logged. [limits] are fixed when\n\
         the cluster is formed, but `synod admin limit` allows larger values.\n\
         `synod admin change` changes members and quorums.\n\n\
         Below 4 GiB of memory, caches and queues are smaller by default. The memory size is the\n\
         smallest of the cgroup limit, the rlimits and physical memory, or --set memory_bytes=N.\n\n\
         Learners log requests that take longer than --set slow_request_ms=300, with their keys\n\
         if slow_request_keys=true. With audit_log=true, they log every write.\n\n\
         Acceptors and learners check their files every --set scrub_interval_s=86400 seconds,\n\
         reading at most scrub_bytes_per_s=16777216 bytes per second (16 MiB/s).\n\n\
         SIGTERM and SIGINT stop the process cleanly. Exit codes: 0 stopped as asked, 1 failed,\n\
         2 invalid flags or configuration, 3 unusable data. After 2 or 3, restarting won't help.\n\
         Log lines go to standard error; \"{READY}\" means that it is ready.\n\n\
         Tuning keys with their defaults (_ms: milliseconds; _bytes: bytes; others: a count):\n"
    );
    for (key, default, explanation) in Tuning::KEYS {
        write!(text, "\n  {key} = {default}").expect("writing to a string can't fail");
        for line in wrapped(explanation.trim(), 92) {
            write!(text, "\n      {line}").expect("writing to a string can't fail");
        }
    }
    text
}

fn wrapped(text: &str, width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split_whitespace() {
        let line = lines.last_mut().expect("it starts with one");
        if !line.is_empty() && line.len() + 1 + word.len() > width {
            lines.push(word.to_string());
        } else {
            if !line.is_empty() {
                line.push(' ');
            }
            line.push_str(word);
        }
    }
    lines
}
