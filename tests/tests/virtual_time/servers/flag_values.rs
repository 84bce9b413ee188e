//! Each type of etcd's flags as people write it: in arguments, variables and the config file.

use std::collections::BTreeMap;

use serde_json::json;
use synod_server::like_etcd::MemberConfig;
use synod_server::like_etcd::flag_table::{Flags, TABLE, Treatment};
use synod_tests::new_folder;

const TLS: &str =
    "listen-client-urls=https://localhost:1 cert-file=/dev/null key-file=/dev/null trusted-ca-file=/dev/null";
const PEER_TLS: &str = "peer-cert-file=/dev/null peer-key-file=/dev/null peer-trusted-ca-file=/dev/null";

/// The typed flags as text, or why a member refuses them.
type Outcome = Result<String, String>;

fn read(arguments: &[String], variables: BTreeMap<String, String>) -> Outcome {
    MemberConfig::read(arguments, &variables).map_err(|error| format!("{error:#}"))?;
    let flags = format!("{:?}", Flags::read(arguments, variables.into_iter()).unwrap().0);

    // The path of the config file only says where the values came from.
    let (before, path_and_rest) = flags.split_once("config_path: ").unwrap();
    Ok(format!("{before}{}", path_and_rest.split_once([',', '}']).unwrap().1))
}

fn read_file(text: &str) -> Outcome {
    let folder = new_folder(&format!("flag-values-{:?}", std::thread::current().id()));
    let file = folder.join("etcd.yml");
    std::fs::write(&file, text).unwrap();
    let outcome = read(&[format!("--config-file={}", file.display())], BTreeMap::new());
    std::fs::remove_dir_all(folder).unwrap();
    outcome
}

/// Gives a flag this value beside the `others`, in each way. All must have the same outcome.
fn given(others: &str, flag: &str, value: &str) -> Outcome {
    let others = others.split(' ').filter_map(|other| other.split_once('='));
    let all = BTreeMap::from_iter(others.chain([(flag, value)]));
    let joined = Vec::from_iter(all.iter().map(|(flag, value)| format!("--{flag}={value}")));
    let apart = Vec::from_iter(all.iter().flat_map(|(flag, value)| [format!("-{flag}"), value.to_string()]));
    let variable = |flag: &str| format!("ETCD_{}", flag.to_uppercase().replace('-', "_"));
    let variables = all.iter().map(|(flag, value)| (variable(flag), value.to_string())).collect();

    // An error ends with the setting as it was written, which differs between the sources.
    let reason = |outcome: Outcome| outcome.map_err(|why| why.split(" (from `").next().unwrap().to_string());
    let outcome = reason(read(&joined, BTreeMap::new()));
    for other in [read(&apart, BTreeMap::new()), read(&[], variables), read_file(&json!(all).to_string())] {
        assert_eq!(reason(other), outcome, "{flag}={value:?}");
    }
    outcome
}

fn assert_refused(others: &str, flag: &str, value: &str) {
    let outcome = given(others, flag, value);
    assert!(
        outcome.as_ref().is_err_and(|why| why.contains(&format!("--{flag}:"))),
        "{flag}={value:?}: {outcome:?}"
    );
}

#[test]
fn a_boolean_is_true_false_unset_or_refused() {
    let flag = "force-new-cluster";
    for (words, meaning) in
        [("true t 1 yes y on", "Some(true)"), ("false f 0 no n off", "Some(false)"), ("", "None")]
    {
        for word in words.split(' ').flat_map(|word| [word.to_string(), word.to_uppercase()]) {
            let plain = given("", flag, &word).unwrap();
            assert!(plain.contains(&format!("force_new_cluster: Switch({meaning})")), "{word}: {plain}");
            for form in ["\"_\"", "'_'", " _ ", "_\r", "\" _\"\r"] {
                let value = form.replace('_', &word);
                assert_eq!(given("", flag, &value).unwrap(), plain, "{value:?}");
                assert_eq!(read_file(&format!("{flag}: {value}\n")).unwrap(), plain, "{value:?}");
            }
        }
    }

    let typed = TABLE.iter().flat_map(|row| row.names().zip(row.types));
    for flag in typed.filter(|(_, kind)| **kind == "boolean").map(|(flag, _)| flag).chain(["insecure"]) {
        for value in ["flase", "false # why", "\"false", "'false\"", "2", "${FORCE}", "“false”"] {
            assert_refused(TLS, flag, value);
        }
    }
}

#[test]
fn a_quoted_false_is_refused_only_where_it_would_end_a_protection() {
    for (flag, protected, indifferent) in [
        ("client-cert-auth", TLS, ""),
        ("auto-tls", "listen-client-urls=https://localhost:1", TLS),
        ("peer-client-cert-auth", "", PEER_TLS),
        ("peer-auto-tls", "", PEER_TLS),
    ] {
        for value in ["\"false\"", "'0'", "off\r", "\"\""] {
            assert_refused(protected, flag, value);
            given(indifferent, flag, value).unwrap();
        }
        given(protected, flag, "\"true\"").unwrap();
        given(TLS, flag, "False").unwrap();
    }
}

#[test]
fn each_other_type_is_read_or_refused_by_its_flags_name() {
    for (flag, value, meaning, bad) in [
        ("name", "'no' 1", "Some(\"'no' 1\")", ""),
        ("cors", " a, b,", "[\"a\", \"b\"]", ""),
        ("max-txn-ops", "+1024", "Some(1024)", "1,024 1k -1 \"5\""),
        ("quota-backend-bytes", "-1", "QuotaBytes(0)", "8GB 8e9"),
        ("watch-progress-notify-interval", "1m0.5s", "60.5s", "1d 5sec"),
        (
            "listen-peer-urls",
            "http://[::1]:7/, http://:8",
            "[\"http://[::1]:7\", \"http://0.0.0.0:8\"]",
            ", localhost:1",
        ),
        ("advertise-client-urls", "unix://a:1,", "[\"unix://a:1\"]", "\"http://localhost:1\""),
        (
            "initial-cluster",
            "a=http://a:1, a=http://a:2",
            "[\"http://a:1\", \"http://a:2\"]",
            "http://a:1 a=a",
        ),
        ("initial-cluster-state", "existing", "Some(Existing)", "exists \"new\""),
        ("tls-min-version", "TLS1.3", "Tls13", "1.3"),
        ("cipher-suites", "TLS_AES_128_GCM_SHA256,", "[\"TLS_AES_128_GCM_SHA256\"]", "AES"),
        ("auto-compaction-retention", "8", "Count(8)", "1d"),
        ("auto-compaction-retention", "0h", "retention: All", ""),
        ("auth-token", "jwt,ttl=10m", "ttl: Some(600s)", "none jwt,ttl=x"),
        ("log-rotation-config-json", "{\"MaxSize\": 7}", "maxsize: 7", ""),
    ] {
        let typed = given(TLS, flag, value).unwrap();
        assert!(typed.contains(meaning), "{flag}: {typed}");
        bad.split_whitespace().for_each(|value| assert_refused(TLS, flag, value));
    }
}

#[test]
fn a_flag_on_which_the_start_does_not_depend_takes_any_value() {
    let ignored = TABLE.iter().filter(|row| !matches!(row.treatment, Treatment::Obeyed | Treatment::Refused));
    let tolerated = "version election-timeout grpc-keepalive-interval grpc-keepalive-timeout max-concurrent-streams \
                     log-level log-format log-rotation-config-json tls-min-version cipher-suites auto-compaction-mode \
                     auth-token-ttl";
    for flag in ignored.flat_map(|row| row.names()).chain(tolerated.split(' ')) {
        given("auth-token=jwt", flag, "v3.5 # why").unwrap();
    }
    given("", "proxy", "\"off\"").unwrap();
    given("", "trusted-ca-file", "off").unwrap();
    assert_refused("", "auth-token-ttl", "5m");
    assert_refused("auto-compaction-retention=1", "auto-compaction-mode", "daily");
}

#[test]
fn numbers_in_a_file_are_read_as_by_etcd() {
    for flag in
        ["quota-backend-bytes", "auto-compaction-retention", "experimental-watch-progress-notify-interval"]
    {
        let plain = given("", flag, "800").unwrap();
        for form in
            "+800 8_00 8__00_ 0x320 0X3_20 0o1440 01440 0b1100100000 0800 800. 800.0 8e2 8.0E+02 .8e3 8_00.0"
                .split(' ')
        {
            assert_eq!(read_file(&format!("# é\r\n{flag}: {form} # why\r\n")).unwrap(), plain, "{form}");
        }
        assert_eq!(read_file(&format!("x: &n 8e2\n{flag}: *n")).unwrap(), plain);
    }

    assert!(read_file("quota-backend-bytes: -1e0").unwrap().contains("QuotaBytes(0)"));
    for bad in ["1.50", "1e30", "'8e2'", "_8", "0x", "0x-8", "8GB", "yes"] {
        let error = read_file(&format!("Max-Txn-Ops: {bad}")).unwrap_err();
        assert!(error.contains(&format!("`Max-Txn-Ops: {bad}`")), "{error}");
    }
}

#[test]
fn text_in_a_file_is_never_converted() {
    let words = "007 1.10 1e3 0x1F 1_000 +1 -0 .inf .NaN yes Off n 2024-01-01 12:30 1e999 nUll = 99999999999999999999999";
    for text in words.split(' ') {
        for flag in ["name", "initial-cluster-token", "data-dir"] {
            for form in ["_", "'_'", "!!str _", "!other _"] {
                let file = format!("{flag}: {}", form.replacen('_', text, 1));
                assert_eq!(read_file(&file).unwrap(), given("", flag, text).unwrap(), "{file}");
            }
        }
    }

    let names = read_file("peer-transport-security: {allowed-cn: ['Acme, Inc.', 007]}").unwrap();
    assert!(names.contains(r#"["Acme, Inc.", "007"]"#), "{names}");
}

#[test]
fn a_file_is_read_as_etcd_reads_it() {
    let expected = given("", "name", "it's").unwrap();
    let deep = format!("name: it's\nother: {}{}", "[".repeat(1_000), "]".repeat(1_000));
    for file in [
        "name: a\nname: it's",
        "name: it's\nNAME: a\nName:",
        "\u{feff}%YAML 1.1\r\n---\r\nname:\tit's\t# why\r\n...\r\n",
        "name: it's\n---\nname: b\n---\n[",
        "{\n\t\"name\":\"it\\u0027s\",\n}}",
        "{\n\t\"name\": \"it's\",\n\t\"x-a\": {\n\t\t\"b\": [\n\t\t\t1\n\t\t]\n\t}\n}\n",
        "name: \"it's\"# why\nx-a: [b]#why",
        "name: !!binary aXQncw==",
        "name: |\n  it's",
        "name: it's\u{85}data-dir: ~",
        "name: a\n<<: {name: it's}",
        "<<: [{name: it's}, {name: a}]",
        "defaults: &d {name: a}\n<<: *d\nname: it's",
        "name: it's\nclient-transport-security: {name: a}",
        "name: it's\nx-tls: {a: b}\ntls: {ca: &ca file}\nauth: {}",
        "name: it's\n1: !!set {a, b}\n2.5: [\n  a]\ntrue: [{a: [~]}]",
        &deep,
    ] {
        assert_eq!(read_file(file).as_ref(), Ok(&expected), "{file:?}");
    }

    // A template is no setting, but its aliases are.
    let shared = "tls: &tls {trusted-ca-file: ca}\npeer-transport-security:\n  <<: *tls";
    assert_eq!(read_file(shared).unwrap(), given("", "peer-trusted-ca-file", "ca").unwrap());
    assert!(read_file("a: &a {b: c}\npeer-tls: *a").unwrap_err().contains("let in"));
}

#[test]
fn a_file_that_etcd_rejects_gets_an_error_with_its_line() {
    for file in
        ["a: 1\nb: [", "a:\n\tb: c", "a: 1\nb: *c", "a: 1\nb: &b [*b]", "a: 1\n<<: 2", "a: 1\nb: \"\\q\""]
    {
        let error = read_file(file).unwrap_err();
        assert!(error.contains("line 2"), "{file:?}: {error}");
    }
}

#[test]
fn syntax_that_only_go_yaml_accepts_gets_an_error_with_its_line() {
    for rest in ["b: \"it\\'s\"", "*k: c", "b: [-]"] {
        let error = read_file(&format!("a: &k name\n{rest}")).unwrap_err();
        assert!(error.contains("invalid YAML in line 2"), "{rest:?}: {error}");
    }
}

#[test]
fn an_obsolete_security_key_is_accepted_only_if_it_adds_no_protection() {
    for (key, equivalent, insufficient) in [
        ("peer-client-cert-auth: yes", "trusted-ca-file: ca", "cert-file: own"),
        ("CA-file: ./Cargo.toml", "trusted-ca-file: Cargo.toml", "trusted-ca-file: /dev/null"),
        ("ca-file: ca", "trusted-ca-file: ca", "client-cert-auth: true"),
        ("peer-cert-allowed-cn: a", "allowed-cn: [a]", "trusted-ca-file: ca"),
        ("peer-auto-tls: 1", "auto-tls: true", "auto-tls: false"),
    ] {
        let beside = |other| read_file(&format!("peer-transport-security:\n  {key}\n  {other}"));
        beside(equivalent).unwrap();
        let error = beside(insufficient).unwrap_err();
        assert!(error.contains(key) && !error.contains("peer-peer"), "{error}");
    }

    given(TLS, "ca-file", "/dev/null").unwrap();
    given(TLS, "peer-ca-file", "/dev/null").unwrap_err();
    assert!(!read_file("root-password: sesame").unwrap_err().contains("sesame"));
}

#[test]
fn one_port_cannot_serve_both_http_and_https() {
    for (flag, urls) in [
        ("listen-client-urls", "http://127.0.0.1:1,https://localhost:1"),
        ("listen-client-urls", "http://127.0.0.1:1,https://0.0.0.0:1"),
        ("listen-client-urls", "unix://a:1,unixs://a:1"),
        ("listen-metrics-urls", "http://localhost:1"),
    ] {
        assert!(given(TLS, flag, urls).unwrap_err().contains("both HTTP and HTTPS"), "{urls}");
    }
    for urls in [
        "http://127.0.0.1:1,https://127.0.0.2:1",
        "http://localhost:0,https://localhost:0",
        "unix://a:1,https://0.0.0.0:1",
    ] {
        given(TLS, "listen-client-urls", urls).unwrap();
    }
}
