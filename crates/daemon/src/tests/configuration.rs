//! The precedence of flags, environment and file, and the error for each mistake.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::{CommandFactory, Parser};
use synod_protocol::cluster::Protection;
use synod_protocol::tuning::Tuning;

use super::*;
use crate::config::{Arguments, ConfigError, Loaded, RoleKind};
use crate::setup::Setup;
use crate::{help, logging};

#[derive(Debug, Parser)]
struct Flags {
    #[command(flatten)]
    daemon: Arguments,
}

const FILE: &str = "name = \"x\"\n[[acceptors]]\nid = 1\naddress = \"127.0.0.1:1\"\n[[acceptors]]\nid = 5\n\
    address = \"127.0.0.1:2\"\n[[proposers]]\nid = 1\naddress = \"127.0.0.1:3\"\n[[learners]]\nid = 1\n\
    address = \"127.0.0.1:4\"\n[tuning]\nheal_bytes = 11\nheal_ms = 12\nchunk_bytes = 13\n";

/// A cluster file of its own for each test.
fn file(name: &str, text: &str) -> PathBuf {
    let path = std::env::temp_dir().join(format!("synod-daemon-{}-{name}.toml", std::process::id()));
    std::fs::write(&path, text).unwrap();
    path
}

fn load(path: &std::path::Path, flags: &[&str], environment: &[(&str, &str)]) -> Result<Loaded, ConfigError> {
    let path = path.to_str().unwrap();
    let flags = ["synod-acceptor", "--cluster", path].into_iter().chain(flags.iter().copied());
    let known = Flags::command()
        .get_arguments()
        .filter_map(|argument| Some(argument.get_env()?.to_string_lossy().into_owned()))
        .collect::<BTreeSet<_>>();
    let environment = environment.iter().map(|(name, value)| (OsString::from(name), OsString::from(value)));
    Flags::try_parse_from(flags).unwrap().daemon.load(RoleKind::Acceptor, &known, environment)
}

#[test]
fn flags_win_over_the_environment_and_that_over_the_file() {
    let path = file("order", FILE);
    let flags = ["--id", "5", "--set", "heal_bytes=31", "--set", "heal_bytes=32"];
    let environment =
        [("SYNOD_HEAL_BYTES", "21"), ("SYNOD_BATCH_BYTES", "22"), ("SYNOD_LOG", "debug"), ("PATH", "/bin")];
    let Loaded { cluster, node, unknown, .. } = load(&path, &flags, &environment).unwrap();
    assert!(unknown.is_empty(), "{unknown:?}");
    std::fs::remove_file(path).unwrap();
    let Tuning { heal_bytes, batch_bytes, chunk_bytes, .. } = cluster.tuning;
    assert_eq!((node, heal_bytes, batch_bytes, chunk_bytes), (AcceptorId(5).into(), 32, 22, 13));
}

#[test]
fn mistakes_say_what_to_do() {
    let path = file("mistakes", FILE);
    let refused = |flags: &[&str], environment: &[(&str, &str)]| {
        let flags = [&["--id", "1"], flags].concat();
        load(&path, &flags, environment).unwrap_err().to_string()
    };
    for (text, wanted) in [
        (refused(&["--set", "heal_bytes"], &[]), "must be KEY=VALUE"),
        (refused(&["--set", "heel_bytes=1"], &[]), "there is no tuning key \"heel_bytes\""),
        (refused(&["--set", "heal_bytes=x"], &[]), "isn't a whole number"),
        (refused(&[], &[("SYNOD_HEAL_BYTES", "-1")]), "SYNOD_HEAL_BYTES: heal_bytes = \"-1\" isn't"),
        (refused(&["--set", "heal_bytes=0"], &[]), "heal_bytes = 0 is invalid"),
    ] {
        assert!(text.contains(wanted), "{text}");
    }
    let unknown = load(&path, &["--id", "9"], &[]).unwrap_err().to_string();
    assert!(unknown.contains("no acceptor with id 9 (the listed ids are 1, 5)"), "{unknown}");
    std::fs::remove_file(&path).unwrap();
    let gone = load(&path, &["--id", "1"], &[]).unwrap_err();
    assert!(
        gone.to_string().contains("cannot read the cluster file") && gone.to_string().contains("--cluster")
    );
    assert_eq!(Failure::from(gone).exit_code(), 2);
    assert!(logging::filter("=x=").unwrap_err().to_string().contains("hint: use a level such as `info`"));
}

#[test]
fn unknown_variables_are_reported_and_ignored() {
    let path = file("variables", FILE);
    // Kubernetes sets the first for a service called synod; the second is the client's own.
    let others = ["SYNOD_SERVICE_HOST", "SYNOD_DEADLINE_MS", "SYNOD_PROB_MS", "SYNOD_probe_ms"];
    let loaded = load(&path, &["--id", "1"], &others.map(|name| (name, "10.0.0.1"))).unwrap();
    std::fs::remove_file(path).unwrap();
    assert_eq!(loaded.unknown, others);
}

#[test]
fn other_hosts_are_refused_unless_it_is_said_that_this_is_insecure() {
    let local = file("local", FILE);
    let spread = file("spread", &FILE.replace("127.0.0.1:3", "s1.example:3"));
    for (path, flags) in [(&spread, &["--id", "1"][..]), (&local, &["--id", "1", "--listen", "0.0.0.0:7101"])]
    {
        let refused = Failure::from(load(path, flags, &[]).unwrap_err());
        let text = refused.to_string();
        assert_eq!(refused.exit_code(), 2);
        assert!(text.contains("--insecure") && text.contains("isn't encrypted"), "{text}");
        let flags = [flags, &["--insecure"]].concat();
        assert_eq!(load(path, &flags, &[]).unwrap().cluster.protection, Protection::Insecure);
    }
    assert_eq!(load(&local, &["--id", "1"], &[]).unwrap().cluster.protection, Protection::OwnHost);
    for path in [local, spread] {
        std::fs::remove_file(path).unwrap();
    }
}

#[tokio::test]
async fn an_address_in_use_is_reported_with_advice() {
    let mut net = TestCluster::new(1, "").await;
    let listen = net.address(A1);
    let _used = net.listener(A1.into());
    let setup = Setup {
        node: A1.into(),
        id: 1,
        cluster: net.cluster,
        listen: listen.clone(),
        lifeline: false,
        server: None,
        host_whitelist: Vec::new(),
        data: None,
        version: None,
        recorded_version: None,
        scrubs: Default::default(),
        loading: Default::default(),
    };
    let text = setup.endpoint().bind().await.err().unwrap().to_string();
    assert!(text.contains(&format!("a1 cannot listen on {listen}")) && text.contains("ss -ltnp"), "{text}");
    let setup = Setup { listen: "192.0.2.1:9".into(), ..setup };
    assert!(
        setup
            .endpoint()
            .bind()
            .await
            .err()
            .unwrap()
            .to_string()
            .contains("This host doesn't have that address")
    );
}

#[test]
fn help_lists_every_tuning_key_and_an_example() {
    for kind in [RoleKind::Acceptor, RoleKind::Proposer, RoleKind::Learner] {
        let help = help::after(kind);
        assert!(help.contains(&format!("synod-{} --cluster deploy/local.toml --id 1", kind.name())));
        for (key, default, _) in Tuning::KEYS {
            assert!(help.contains(&format!("\n  {key} = {default}\n")), "{key}");
        }
        assert!(help.lines().all(|line| line.len() <= 110));
    }
}
