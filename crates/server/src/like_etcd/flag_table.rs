//! The table of all flags of etcd 3.4 to 3.7, and how Synod treats each of them. The parser,
//! `--help` and the log messages are generated from this table, and the manual is tested against
//! it. The names are those in etcd's `config.go`, without the prefix `experimental-`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use Treatment::{AlwaysOn, Meaningless, Obeyed, Refused, Warned};
use synod_gateway::member_list::Entry;

use super::flag_types::{
    AuthToken, BadValue, CipherSuites, ClusterState, CompactionMode, FlagType, Given, Interval, LogLevel,
    LogStyle, NeededUrls, QuotaBytes, Retention, Rotation, Switch, TlsVersion, Tolerated, Urls, Written,
    bare, is_off,
};

/// How Synod treats a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Treatment {
    /// The flag has its effect.
    Obeyed,
    /// The server refuses to start if the flag is set, unless its value is false or empty.
    Refused,
    /// The flag would make sense in Synod, but isn't supported. It causes a warning, unless it is
    /// false or empty.
    Warned,
    /// The feature can't be disabled. The flag causes a warning if it is false.
    AlwaysOn,
    /// The flag has no meaning in Synod. It is ignored, with an informational log message.
    Meaningless,
}

impl Treatment {
    fn heading(self) -> &'static str {
        match self {
            Obeyed => "Supported",
            Refused => "Rejected",
            Warned | AlwaysOn => "Ignored with a warning",
            Meaningless => "Not applicable to Synod",
        }
    }
}

/// A group of flags with the same treatment and description.
#[derive(Debug)]
pub struct Row {
    /// How Synod treats these flags.
    pub treatment: Treatment,
    names: &'static str,
    /// The name of each flag's type. Empty if Synod doesn't use these flags' values, in which case
    /// any value is accepted.
    pub types: &'static [&'static str],
    /// The flags' effect, or the reason why they have none.
    pub text: &'static str,
}

impl Row {
    /// The row of the flag with this name.
    pub fn of(name: &str) -> Option<&'static Row> {
        TABLE.iter().find(|row| row.names().any(|own| own == name))
    }

    /// Whether the flag with this name accepts an integer.
    pub(super) fn is_numeric(name: &str) -> bool {
        let mut typed = TABLE.iter().flat_map(|row| row.names().zip(row.types));
        typed
            .any(|(flag, kind)| flag == name && [usize::NAME, Duration::NAME, Retention::NAME].contains(kind))
    }

    /// The names of the flags, without dashes.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.names.split_whitespace()
    }
}

fn render(heading: fn(&str) -> String, line: fn(&Row) -> String) -> String {
    let sections = TABLE.chunk_by(|one, next| one.treatment.heading() == next.treatment.heading());
    let lines = |rows: &[Row]| String::from_iter(rows.iter().map(line));
    sections.map(|rows| heading(rows[0].treatment.heading()) + &lines(rows)).collect()
}

/// The table for `--help`.
pub fn as_help() -> String {
    render(
        |heading| format!("\n{heading}:\n"),
        |row| {
            let types =
                if row.types.is_empty() { String::new() } else { format!("({}) ", row.types.join(", ")) };
            format!("  --{}\n      {types}{}\n", Vec::from_iter(row.names()).join("\n  --"), row.text)
        },
    )
}

/// The table in Markdown, in the format of the manual. The manual lists the same flags, but has
/// longer descriptions.
pub fn as_markdown() -> String {
    render(
        |heading| format!("\n## {heading}\n\n| flag | here |\n|---|---|\n"),
        |row| {
            let flags = row.names().enumerate().map(|(index, name)| match row.types.get(index) {
                Some(kind) => format!("`--{name}` ({kind})"),
                None => format!("`--{name}`"),
            });
            format!("| {} | {} |\n", Vec::from_iter(flags).join(", "), row.text)
        },
    )
}

/// Defines [`TABLE`] and [`Flags`] from the same rows. A row has one of two forms:
///
/// - `Treatment { "flag" => field: Type, } "text";` if the member uses the flags' values. Each flag
///   becomes a field of `Flags`.
/// - `Treatment ["flag other-flag"] "text";` if it doesn't.
macro_rules! table {
    ($($treatment:ident $({ $($flag:literal => $field:ident: $kind:ty,)+ })? $([$names:literal])? $text:literal;)*) => {
        /// All of etcd's flags.
        pub static TABLE: &[Row] = &[$(Row {
            treatment: $treatment,
            names: concat!($($($flag, " ",)+)? $($names)?),
            types: &[$($(<$kind as FlagType>::NAME),+)?],
            text: $text,
        }),*];

        /// The parsed value of each flag that has a type.
        #[derive(Clone, Debug, Default)]
        pub struct Flags {
            $($($(#[doc = concat!("`--", $flag, "`.")] pub $field: $kind,)+)?)*
            /// Synod's own flag that allows unencrypted peers on other hosts.
            pub insecure: Switch,
            /// Synod's own flag that validates the configuration instead of starting.
            pub check_config: Switch,
            /// The config file from which the flags were read.
            pub config_path: Option<std::path::PathBuf>,
            /// Synod's own flag that enables automatic disk replacement.
            pub(super) heal_after: Option<String>,
            /// The argument, environment variable or config file line that set each etcd flag, for
            /// quoting in error messages. Only flags with a field in this struct are included.
            pub(super) written: BTreeMap<&'static str, Written>,
            /// The etcd flags that have a field here, and are set to a value other than false.
            pub(super) in_use: BTreeSet<&'static str>,
            /// The flags that are set but have no meaning in Synod, each with the reason.
            pub(super) meaningless: Vec<(String, &'static str)>,
        }

        impl Flags {
            pub(super) fn parse<'a>(find: impl Fn(&'static str) -> Option<Given<'a>>) -> Result<Flags, BadValue> {
                let mut flags = Flags::default();
                $($($(if let Some(given) = find($flag) {
                    flags.$field = FlagType::parse(given)?;
                    if !bare(given.text).is_empty() {
                        flags.written.insert($flag, given.written.clone());
                    }
                    flags.in_use.extend((!is_off(given.text)).then_some($flag));
                })+)?)*
                Ok(flags)
            }
        }
    };
}

table! {
    Obeyed {
        "name" => name: Option<String>,
    } "The member's name.";
    Obeyed {
        "data-dir" => data_dir: Option<String>,
    } "The member's data directory.";
    Obeyed ["config-file"]
        "A YAML file that is used instead of all other etcd flags and `ETCD_` variables. Its keys are \
         case-insensitive.";
    Obeyed ["version"]
        "Prints the version information and exits.";
    Obeyed {
        "listen-client-urls" => listen_client_urls: NeededUrls,
        "advertise-client-urls" => advertise_client_urls: Urls,
    } "The URLs on which the member listens for clients, and the client URLs in the member list. The umask \
        determines the mode of a Unix socket.";
    Obeyed {
        "listen-client-http-urls" => listen_client_http_urls: Urls,
    } "Separate URLs for the JSON API. The client URLs then serve only gRPC, health checks and metrics.";
    Obeyed {
        "listen-metrics-urls" => listen_metrics_urls: Urls,
    } "URLs that serve only health checks and metrics. They are available as soon as the process starts.";
    Obeyed {
        "listen-peer-urls" => listen_peer_urls: NeededUrls,
        "initial-advertise-peer-urls" => initial_advertise_peer_urls: NeededUrls,
    } "The URLs on which the member listens for other members, and the URL to which they connect.";
    Obeyed {
        "initial-cluster" => initial_cluster: Vec<Entry>,
        "initial-cluster-token" => initial_cluster_token: Option<String>,
    } "The initial members, and a string that makes their IDs unique (`etcd-cluster` by default).";
    Obeyed {
        "initial-cluster-state" => initial_cluster_state: Option<ClusterState>,
    } "With `existing`, a member without data joins a running cluster.";
    Obeyed {
        "force-new-cluster" => force_new_cluster: Switch,
    } "Starts a single-member cluster with this member's data, and removes all other members. If the \
        last start had the flag too, it takes effect only if no quorum answers within 10 s.";
    Obeyed {
        "max-learners" => max_learners: Option<usize>,
    } "The maximum number of members that can be waiting for promotion.";
    Obeyed {
        "cert-file" => cert_file: Option<String>,
        "key-file" => key_file: Option<String>,
        "auto-tls" => auto_tls: Switch,
    } "The certificate and key for `https://` client URLs. `--auto-tls` generates them at each start.";
    Obeyed {
        "trusted-ca-file" => trusted_ca_file: Option<String>,
        "client-crl-file" => client_crl_file: Option<String>,
        "client-cert-allowed-hostname" => client_cert_allowed_hostname: Vec<String>,
    } "A client must present a certificate that comes from one of these CAs, isn't in this revocation \
        list, and contains one of these host names.";
    Obeyed {
        "client-cert-auth" => client_cert_auth: Switch,
    } "While authentication is enabled, a gRPC request without a token runs as the user in the \
        certificate's common name.";
    Obeyed {
        "peer-cert-file" => peer_cert_file: Option<String>,
        "peer-key-file" => peer_key_file: Option<String>,
        "peer-trusted-ca-file" => peer_trusted_ca_file: Option<String>,
        "peer-client-cert-auth" => peer_client_cert_auth: Switch,
    } "Members authenticate each other with these certificates. Without a trusted CA file, incoming \
        connections aren't authenticated.";
    Obeyed {
        "peer-client-cert-file" => peer_client_cert_file: Option<String>,
        "peer-client-key-file" => peer_client_key_file: Option<String>,
    } "A separate certificate and key for outgoing connections to other members.";
    Obeyed {
        "peer-crl-file" => peer_crl_file: Option<String>,
        "peer-cert-allowed-cn" => peer_cert_allowed_cn: Vec<String>,
        "peer-cert-allowed-hostname" => peer_cert_allowed_hostname: Vec<String>,
    } "A peer's certificate must not be revoked, and must have one of these names.";
    Obeyed {
        "peer-skip-client-san-verification" => peer_skip_client_san_verification: Switch,
    } "Accepts the certificate of an incoming peer connection regardless of its host names.";
    Obeyed {
        "peer-auto-tls" => peer_auto_tls: Switch,
    } "Encrypts the connections between members, but accepts any certificate.";
    Obeyed {
        "tls-min-version" => tls_min_version: Tolerated<TlsVersion>,
        "tls-max-version" => tls_max_version: Tolerated<TlsVersion>,
        "cipher-suites" => cipher_suites: Tolerated<CipherSuites>,
    } "The allowed TLS versions, and the cipher suites for TLS 1.2. Only suites that combine ECDHE with \
        GCM or CHACHA20 are used.";
    Obeyed {
        "host-whitelist" => host_whitelist: Vec<String>,
    } "The only names that an unencrypted HTTP request may have in its `Host` header.";
    Obeyed {
        "cors" => cors: Vec<String>,
    } "The origins whose web pages may send requests. By default, no origin is allowed.";
    Obeyed {
        "enable-grpc-gateway" => enable_grpc_gateway: Switch<true>,
    } "`false` disables the JSON API.";
    Obeyed {
        "auth-token" => auth_token: AuthToken,
        "auth-token-ttl" => auth_token_ttl: Tolerated<usize>,
    } "The token type, and the seconds after which an unused token expires. With `jwt,...`, a token \
        expires `ttl` after the login. With `priv-key`, tokens survive restarts. A member that has only \
        `pub-key` rejects password logins.";
    Obeyed {
        "election-timeout" => election_timeout: Tolerated<usize>,
    } "Sets `election_timeout_ms`, from 50 ms to 10 s. The default is 250 ms.";
    Obeyed {
        "grpc-keepalive-interval" => grpc_keepalive_interval: Tolerated<Duration>,
        "grpc-keepalive-timeout" => grpc_keepalive_timeout: Tolerated<Duration>,
    } "How often the member pings a client, and how long the client has to answer. 0 disables the pings.";
    Obeyed {
        "max-concurrent-streams" => max_concurrent_streams: Tolerated<usize>,
    } "The maximum number of concurrent requests on one connection. The memory quota may allow fewer.";
    Obeyed {
        "max-txn-ops" => max_txn_ops: Option<usize>,
    } "The maximum number of conditions in a transaction, and of operations in each of its branches.";
    Obeyed {
        "max-request-bytes" => max_request_bytes: Option<usize>,
    } "The maximum size of a value, from 1.5 to 4 MiB. The limit is raised when all voting members have \
        the same higher value, and can't be lowered.";
    Obeyed {
        "quota-backend-bytes" => quota_backend_bytes: Option<QuotaBytes>,
    } "The cluster's storage quota, which counts only current keys and values. If the voting members have \
        different values, the most recently changed one applies. Without this flag, a new cluster has no \
        quota.";
    Obeyed {
        "auto-compaction-mode" => auto_compaction_mode: Tolerated<CompactionMode>,
        "auto-compaction-retention" => auto_compaction_retention: Retention,
    } "The history is kept for this retention period, if there is enough disk space, and is then compacted.";
    Obeyed {
        "watch-progress-notify-interval" => watch_progress_notify_interval: Option<Interval>,
    } "How often an idle watch gets a progress notification.";
    Obeyed {
        "log-level" => log_level: Tolerated<LogLevel>,
    } "The log level. `debug` is treated as `info`. For more detail, set `SYNOD_LOG`.";
    Obeyed {
        "log-format" => log_format: Tolerated<LogStyle>,
    } "With `json`, each line is a JSON object with Synod's own fields. The default is plain text.";
    Obeyed {
        "log-outputs" => log_outputs: Vec<String>,
        "log-output" => log_output: Vec<String>,
    } "`stderr`, `stdout` or files. `default` and `systemd/journal` mean `stderr`.";
    Obeyed {
        "enable-log-rotation" => enable_log_rotation: Switch,
        "log-rotation-config-json" => log_rotation_config_json: Tolerated<Rotation>,
    } "Rotates log files by `maxsize`, `maxbackups` and `maxage`, without compression.";
    Obeyed {
        "warning-apply-duration" => warning_apply_duration: Tolerated<Duration>,
        "warning-unary-request-duration" => warning_unary_request_duration: Tolerated<Duration>,
    } "Slower requests are logged. If both are given, the lower one applies. The default is 300ms.";
    Refused ["discovery discovery-srv discovery-token discovery-endpoints proxy"]
        "Ignoring it would make this member form its own cluster. List all members in `--initial-cluster` instead.";
    Refused ["ca-file peer-ca-file"]
        "Ignoring it would let in clients that it should block. Use `--trusted-ca-file` or `--peer-trusted-ca-file` instead.";
    Warned ["heartbeat-interval"]
        "Heartbeats are sent six times per second, or six times per election timeout if that is shorter.";
    Warned ["raft-read-timeout raft-write-timeout"]
        "Members ping each other, and derive their timeouts from the round trips.";
    Warned ["grpc-keepalive-min-time"]
        "Clients may send pings at any rate.";
    Warned {
        "wal-dir" => wal_dir: Option<String>,
    } "The journal is always in the data directory, so put that on the fast disk. The flag is used only to \
     read the WAL of a restored snapshot.";
    Warned ["unsafe-no-fsync"]
        "Every vote is always synced to disk.";
    Warned ["bcrypt-cost"]
        "Password hashes have a fixed cost.";
    Warned ["socket-reuse-port"]
        "Ports cannot be shared between processes.";
    Warned ["memory-mlock"]
        "Synod does not lock its memory. Disable swap instead.";
    Warned ["enable-v2 enable-v2v3"]
        "There is no v2 API.";
    Warned ["enable-pprof enable-distributed-tracing"]
        "There are no Go profiles and no OpenTelemetry traces.";
    Warned ["debug log-package-levels"]
        "`SYNOD_LOG` sets the levels of Synod's modules.";
    Warned ["feature-gates"]
        "etcd's feature gates control features that Synod either lacks or always enables.";
    AlwaysOn ["strict-reconfig-check pre-vote"]
        "Membership changes are always checked for a quorum, and elections always begin with a pre-vote.";
    Meaningless ["socket-reuse-address"]
        "A port can always be reused immediately after a restart.";
    Meaningless ["initial-election-tick-advance"]
        "Election timeouts are not measured in ticks.";
    Meaningless ["client-cert-file client-key-file"]
        "The JSON API does not connect to the member's own gRPC port.";
    Meaningless ["self-signed-cert-validity"]
        "Generated certificates are not verified, and are recreated at each start.";
    Meaningless ["logger metrics"]
        "There is one logger, and one set of metrics, with histograms.";
    Meaningless ["snapshot-count snapshot-catchup-entries snapshot-catch-up-entries max-snapshots max-wals"]
        "Checkpoints and log truncation are triggered by size in bytes.";
    Meaningless ["backend-batch-interval backend-batch-limit backend-bbolt-freelist-type \
         bootstrap-defrag-threshold-megabytes stop-grpc-service-on-defrag txn-mode-write-with-shared-buffer \
         compaction-batch-limit compaction-sleep-interval"]
        "Synod does not use bbolt.";
    Meaningless ["initial-corrupt-check corrupt-check-time compact-hash-check-enabled compact-hash-check-time"]
        "Learners compare their state hashes continuously.";
    Meaningless ["enable-lease-checkpoint enable-lease-checkpoint-persist"]
        "Lease expiry is tracked by the learners, not by the leader.";
    Meaningless ["downgrade-check-time next-cluster-version-compatible v2-deprecation"]
        "The flag applies only to etcd's own releases.";
    Meaningless ["distributed-tracing-address distributed-tracing-instance-id distributed-tracing-sampling-rate \
         distributed-tracing-service-name"]
        "The flag configures tracing, which Synod does not support.";
    Meaningless ["discovery-cacert discovery-cert discovery-dial-timeout discovery-fallback \
         discovery-insecure-skip-tls-verify discovery-insecure-transport discovery-keepalive-time \
         discovery-keepalive-timeout discovery-key discovery-password discovery-proxy \
         discovery-request-timeout discovery-srv-name discovery-user proxy-dial-timeout proxy-failure-wait \
         proxy-read-timeout proxy-refresh-interval proxy-write-timeout"]
        "The flag configures discovery or the proxy, which Synod does not support.";
    Meaningless ["cluster-active-size cluster-remove-delay cluster-sync-interval config force max-result-buffer \
         max-retry-attempts peer-heartbeat-interval peer-election-timeout retry-interval snapshot v vv \
         test.coverprofile test.outputdir"]
        "etcd ignores the flag too.";
}

#[test]
fn each_flag_has_one_row() {
    for row in TABLE {
        row.names().for_each(|name| assert!(std::ptr::eq(Row::of(name).unwrap(), row), "{name}"));
    }
}
