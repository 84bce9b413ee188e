//! Every flag of etcd 3.4 to 3.7, and what it does here. Parser, `--help`, log and manual all come
//! from this table. The names are those of etcd's `config.go`, without `experimental-`.

use Treatment::{AlwaysOn, Meaningless, Obeyed, Refused, Warned};

/// What becomes of a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Treatment {
    Obeyed,
    /// It ends the start, unless it is off.
    Refused,
    /// It has a meaning, but can't be obeyed. It gets a warning, unless it is off.
    Warned,
    /// It gets a warning if it is off.
    AlwaysOn,
    Meaningless,
}

impl Treatment {
    fn heading(self) -> &'static str {
        match self {
            Obeyed => "Obeyed",
            Refused => "Refused",
            Warned | AlwaysOn => "Not obeyed, with a warning",
            Meaningless => "Without meaning here",
        }
    }
}

/// Flags that share their treatment and its reason.
#[derive(Debug)]
pub struct Row {
    pub treatment: Treatment,
    names: &'static str,
    /// Their effect, or why they have none.
    pub text: &'static str,
}

impl Row {
    /// The row of the flag with this name.
    pub fn of(name: &str) -> Option<&'static Row> {
        TABLE.iter().find(|row| row.names().any(|own| own == name))
    }

    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.names.split(' ')
    }
}

const fn row(treatment: Treatment, names: &'static str, text: &'static str) -> Row {
    Row { treatment, names, text }
}

fn render(heading: fn(&str) -> String, line: fn(Vec<&str>, &str) -> String) -> String {
    let sections = TABLE.chunk_by(|one, next| one.treatment.heading() == next.treatment.heading());
    let lines =
        |rows: &[Row]| String::from_iter(rows.iter().map(|row| line(row.names().collect(), row.text)));
    sections.map(|rows| heading(rows[0].treatment.heading()) + &lines(rows)).collect()
}

/// The table for `--help`.
pub fn as_help() -> String {
    render(
        |heading| format!("\n{heading}:\n"),
        |names, text| format!("  --{}\n      {text}\n", names.join("\n  --")),
    )
}

/// The table for the manual.
pub fn as_markdown() -> String {
    render(
        |heading| format!("\n## {heading}\n\n| flag | here |\n|---|---|\n"),
        |names, text| format!("| `--{}` | {text} |\n", names.join("`, `--")),
    )
}

pub static TABLE: &[Row] = &[
    row(Obeyed, "name", "The member's name."),
    row(Obeyed, "data-dir", "Its data directory."),
    row(
        Obeyed,
        "config-file",
        "A YAML file that replaces all flags and variables. Its keys may have any letter case.",
    ),
    row(Obeyed, "version", "Prints the versions, and exits."),
    row(
        Obeyed,
        "listen-client-urls advertise-client-urls",
        "Where it listens for clients, and what the member list says. A socket file gets its mode from the \
         umask.",
    ),
    row(
        Obeyed,
        "listen-client-http-urls",
        "Where it serves JSON calls. The client URLs then serve gRPC, probes and metrics.",
    ),
    row(Obeyed, "listen-metrics-urls", "Where it serves only probes and metrics, from its start on."),
    row(
        Obeyed,
        "listen-peer-urls initial-advertise-peer-urls",
        "Where it listens for members, and where they dial it.",
    ),
    row(
        Obeyed,
        "initial-cluster initial-cluster-token",
        "The founders, and a word that makes their ids unique: `etcd-cluster` by default.",
    ),
    row(Obeyed, "initial-cluster-state", "With `existing`, a member without data joins a running cluster."),
    row(Obeyed, "force-new-cluster", "Keeps this member's state, and drops the other members."),
    row(Obeyed, "max-learners", "How many members may wait for their promotion."),
    row(
        Obeyed,
        "cert-file key-file auto-tls",
        "The certificate for `https://` client URLs, or one that is made at each start.",
    ),
    row(
        Obeyed,
        "trusted-ca-file client-crl-file client-cert-allowed-hostname",
        "Clients need a certificate of these authorities that isn't revoked, and that has one of these \
         names.",
    ),
    row(
        Obeyed,
        "client-cert-auth",
        "While logins are on, a certificate's common name is the user of its gRPC calls without a token.",
    ),
    row(
        Obeyed,
        "peer-cert-file peer-key-file peer-trusted-ca-file peer-client-cert-auth",
        "Members prove their hosts to each other. Several members need all three files.",
    ),
    row(Obeyed, "peer-client-cert-file peer-client-key-file", "The certificate with which it dials members."),
    row(
        Obeyed,
        "peer-crl-file peer-cert-allowed-cn peer-cert-allowed-hostname",
        "A peer's certificate must not be revoked, and must have one of these names.",
    ),
    row(
        Obeyed,
        "peer-skip-client-san-verification",
        "A caller's certificate is a peer's whatever hosts it names.",
    ),
    row(Obeyed, "peer-auto-tls", "Members encrypt, and accept any certificate."),
    row(
        Obeyed,
        "tls-min-version tls-max-version cipher-suites",
        "The suites concern TLS 1.2. Only those with ECDHE and GCM or CHACHA20 are used.",
    ),
    row(Obeyed, "host-whitelist", "The only names in `Host` that HTTP requests without TLS may have."),
    row(Obeyed, "cors", "The origins whose web pages may call. Without it, none may."),
    row(Obeyed, "enable-grpc-gateway", "With `false`, there are no JSON calls."),
    row(
        Obeyed,
        "auth-token auth-token-ttl",
        "How long an unused token lasts. Of `jwt,...`, `ttl` counts, and with `priv-key` tokens outlive restarts. They are \
         Synod's own, and valid at every member.",
    ),
    row(Obeyed, "election-timeout", "Sets `election_timeout_ms`, up to 10 s. Without it, that is 250 ms."),
    row(
        Obeyed,
        "grpc-keepalive-interval grpc-keepalive-timeout",
        "How often a client gets a ping, and how long it may take to answer. With 0 it gets none.",
    ),
    row(
        Obeyed,
        "max-concurrent-streams",
        "The most calls at once on a connection, if the memory quota allows as many.",
    ),
    row(Obeyed, "max-txn-ops", "The most conditions, or operations, in one list of a transaction."),
    row(Obeyed, "max-request-bytes", "1.5 to 4 MiB, fixed when the cluster forms."),
    row(
        Obeyed,
        "quota-backend-bytes",
        "The size quota of current keys and values. The cluster has one: while the voters' flags differ, \
         the one that was changed last. Without the flag, a new cluster has none.",
    ),
    row(
        Obeyed,
        "auto-compaction-mode auto-compaction-retention",
        "The history is kept that long if the disk has room, and is then compacted.",
    ),
    row(Obeyed, "watch-progress-notify-interval", "How often an idle watch gets a progress notification."),
    row(Obeyed, "log-level", "`debug` is the same as `info`; `SYNOD_LOG` shows more."),
    row(
        Obeyed,
        "log-format",
        "With `json`, lines are JSON objects, with Synod's fields. Without the flag they are text.",
    ),
    row(
        Obeyed,
        "log-outputs log-output",
        "`stderr`, `stdout` or files. `default` and `systemd/journal` mean `stderr`.",
    ),
    row(
        Obeyed,
        "enable-log-rotation log-rotation-config-json",
        "Rotates log files by `maxsize`, `maxbackups` and `maxage`, without compression.",
    ),
    row(
        Refused,
        "discovery discovery-srv discovery-token discovery-endpoints proxy",
        "Without it this member would be a cluster of its own: name all members with `--initial-cluster` \
         instead.",
    ),
    row(
        Refused,
        "ca-file peer-ca-file",
        "Whom it keeps out would be let in: use `--trusted-ca-file` or `--peer-trusted-ca-file` instead.",
    ),
    row(Warned, "heartbeat-interval", "A heartbeat is sent six times in each election timeout."),
    row(
        Warned,
        "raft-read-timeout raft-write-timeout",
        "Members ping each other, and derive their timeouts from the round trips.",
    ),
    row(Warned, "grpc-keepalive-min-time", "Clients may send pings at any rate."),
    row(
        Warned,
        "wal-dir",
        "The journal stays in the data directory, so put that on the fast disk. Only the WAL of a restore \
         is read here.",
    ),
    row(Warned, "unsafe-no-fsync", "Every vote is synced."),
    row(Warned, "bcrypt-cost", "Passwords' hashes have a fixed cost."),
    row(Warned, "socket-reuse-port", "Each port belongs to one process."),
    row(Warned, "memory-mlock", "Memory isn't locked, so switch swapping off instead."),
    row(Warned, "enable-v2 enable-v2v3", "There is no v2 API."),
    row(
        Warned,
        "enable-pprof enable-distributed-tracing",
        "There are no Go profiles and no OpenTelemetry traces.",
    ),
    row(Warned, "debug log-package-levels", "`SYNOD_LOG` sets the levels of Synod's modules."),
    row(
        Warned,
        "warning-apply-duration warning-unary-request-duration",
        "Slow calls show in the metrics, and not in the log.",
    ),
    row(Warned, "feature-gates", "etcd's gates switch parts that Synod doesn't have, or always has."),
    row(
        AlwaysOn,
        "strict-reconfig-check pre-vote",
        "Changes of members are always checked for a quorum, and elections always begin with a pre-vote.",
    ),
    row(Meaningless, "socket-reuse-address", "A port can always be opened again at once."),
    row(Meaningless, "initial-election-tick-advance", "Elections don't count ticks."),
    row(
        Meaningless,
        "client-cert-file client-key-file",
        "JSON calls need no connection of the member to itself.",
    ),
    row(
        Meaningless,
        "self-signed-cert-validity",
        "Nobody verifies generated certificates, and each start makes new ones.",
    ),
    row(Meaningless, "logger metrics", "There is one logger, and one set of metrics, with histograms."),
    row(
        Meaningless,
        "snapshot-count snapshot-catchup-entries snapshot-catch-up-entries max-snapshots max-wals",
        "Checkpoints and log truncation go by bytes.",
    ),
    row(
        Meaningless,
        "backend-batch-interval backend-batch-limit backend-bbolt-freelist-type \
         bootstrap-defrag-threshold-megabytes stop-grpc-service-on-defrag txn-mode-write-with-shared-buffer \
         compaction-batch-limit compaction-sleep-interval",
        "There is no bbolt, and no defragmentation.",
    ),
    row(
        Meaningless,
        "initial-corrupt-check corrupt-check-time compact-hash-check-enabled compact-hash-check-time",
        "Learners compare their states all the time.",
    ),
    row(
        Meaningless,
        "enable-lease-checkpoint enable-lease-checkpoint-persist",
        "Learners time the leases, and not the leader.",
    ),
    row(
        Meaningless,
        "downgrade-check-time next-cluster-version-compatible v2-deprecation",
        "They concern etcd's own releases.",
    ),
    row(
        Meaningless,
        "distributed-tracing-address distributed-tracing-instance-id distributed-tracing-sampling-rate \
         distributed-tracing-service-name",
        "They only tune tracing.",
    ),
    row(
        Meaningless,
        "discovery-cacert discovery-cert discovery-dial-timeout discovery-fallback \
         discovery-insecure-skip-tls-verify discovery-insecure-transport discovery-keepalive-time \
         discovery-keepalive-timeout discovery-key discovery-password discovery-proxy \
         discovery-request-timeout discovery-srv-name discovery-user proxy-dial-timeout proxy-failure-wait \
         proxy-read-timeout proxy-refresh-interval proxy-write-timeout",
        "They only tune discovery and the proxy.",
    ),
    row(
        Meaningless,
        "cluster-active-size cluster-remove-delay cluster-sync-interval config force max-result-buffer \
         max-retry-attempts peer-heartbeat-interval peer-election-timeout retry-interval snapshot v vv \
         test.coverprofile test.outputdir",
        "etcd ignores them too.",
    ),
];

#[test]
fn each_flag_has_one_row_and_the_manual_has_the_table() {
    for row in TABLE {
        row.names().for_each(|name| assert!(std::ptr::eq(Row::of(name).unwrap(), row), "{name}"));
    }
    let page = std::fs::read_to_string("../../deploy/docs/etcd-flags.md").unwrap();
    assert!(page.ends_with(&as_markdown()), "etcd-flags.md must end with:\n{}", as_markdown());
}
