//! Certificates over the years: they are made, end, get lost and are replaced, while processes run.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use synod_admin::certificates::{AUTHORITY_KEY, make, make_for_user, make_with_new_authority};
use synod_client::{Client, Options, Protection};
use synod_link::CA_FILE;
use synod_link::inspect::{names_and_expiry, verify};
use synod_protocol::message::ToClient;
use synod_protocol::{AcceptorId, Cluster, LearnerId, NodeId, ProposerId};
use synod_tests::{DEADLINE, Daemons, command, connect};

use crate::steady::Steady;

const A1: NodeId = NodeId::Acceptor(AcceptorId(1));
const P1: NodeId = NodeId::Proposer(ProposerId(1));

fn days_ago(days: u64) -> SystemTime {
    SystemTime::now() - Duration::from_secs(days * 24 * 60 * 60)
}

async fn formed(name: &str, sizes: (u16, u16, u16)) -> (Daemons, PathBuf) {
    let mut daemons = Daemons::prepare(name, sizes, "");
    daemons.encrypt();
    daemons.bring_up().await;
    let keys = daemons.folder.join("keys");
    (daemons, keys)
}

/// Runs `synod` in the cluster's directory. Returns its exit code, and all that it has printed.
fn synod(daemons: &Daemons, line: &str) -> (i32, String) {
    let mut synod = command("synod");
    synod.current_dir(&daemons.folder).env("SYNOD_CLUSTER", &daemons.file);
    let output = synod.args(line.split(' ')).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[tokio::test]
async fn a_clients_own_mistake_is_named_and_is_no_outage() {
    let (daemons, _) = formed("own-mistakes", (1, 1, 1)).await;
    make(&daemons.cluster, &daemons.folder.join("foreign"), days_ago(0)).unwrap();
    make(&daemons.cluster, &daemons.folder.join("old"), days_ago(400)).unwrap();
    let text = fs::read_to_string(&daemons.file).unwrap();
    fs::write(daemons.folder.join("plain.toml"), text.split_once('\n').unwrap().1).unwrap();
    let plain = Daemons::formed("own-mistakes", (1, 1, 1)).await;
    make(&plain.cluster, &plain.folder.join("keys"), days_ago(0)).unwrap();
    for (daemons, mistake, word) in [
        (&daemons, "--tls none", "client.pem"),
        (&daemons, "--tls old", "expired"),
        (&daemons, "--tls foreign", " CA "),
        (&daemons, "--cluster plain.toml", "`tls`"),
        (&plain, "--tls keys", "`tls`"),
    ] {
        for call in ["get k", "put k v", "watch k", "status", "admin form", "admin members", "backup file"] {
            let (code, said) = synod(daemons, &format!("{mistake} {call}"));
            assert!(
                code == 2 && said.contains(word) && !said.contains("quorum"),
                "{mistake} {call}: {code} {said}"
            );
        }
    }
}

#[tokio::test]
async fn status_warns_of_ends_and_one_command_renews_all() {
    let (daemons, keys) = formed("ends", (1, 1, 1)).await;
    let mut grown = daemons.cluster.clone();
    grown.acceptors.insert(AcceptorId(4), String::new());
    make(&grown, &keys, days_ago(350)).unwrap();
    make_for_user(&daemons.cluster, &keys, "app", days_ago(370)).unwrap();
    let (_, said) = synod(&daemons, "status");
    assert!(said.contains("have expired: app/client.pem") && said.contains("a4.pem"), "{said}");
    assert_eq!(synod(&daemons, "admin certificates keys").0, 0);
    let (code, said) = synod(&daemons, "status");
    assert!(code == 0 && !said.contains("these certificates"), "{said}");
    let names = |file| names_and_expiry(&keys.join(file)).unwrap().0;
    assert_eq!(names("app/client.pem"), ["app.client.process-test.synod.internal"]);
    for file in ["a1.pem", "a4.pem", "p1.pem", "l1.pem"] {
        assert_eq!(names(file)[1], "metrics.process-test.synod.internal");
    }
}

#[test]
fn no_certificate_is_made_that_would_be_refused() {
    let mut daemons = Daemons::prepare("unfit", (1, 1, 1), "");
    daemons.encrypt();
    let at = |name| daemons.folder.join(name);
    for name in ["my cluster", "prod-", "-prod", "", "gr\u{fc}n", &"x".repeat(64)] {
        make(&Cluster { name: name.into(), ..daemons.cluster.clone() }, &at("none"), days_ago(0))
            .unwrap_err();
        make_for_user(&daemons.cluster, &at("keys"), name, days_ago(0)).unwrap_err();
    }
    make(&daemons.cluster, &at("foreign"), days_ago(0)).unwrap();
    fs::copy(at("foreign/ca.key"), at("keys/ca.key")).unwrap();
    for directory in ["none", "foreign", "keys"] {
        let (code, said) = synod(&daemons, &format!("admin certificates {directory} --user app"));
        assert!(
            code != 0 && said.contains("authority isn't in") && !at(directory).join("app").exists(),
            "{said}"
        );
    }
    assert!(!at("none").exists());
    make(&Cluster { name: "other".into(), ..daemons.cluster.clone() }, &at("shared"), days_ago(0)).unwrap();
    let before = contents(&at("shared"));
    let (code, said) = synod(&daemons, "admin certificates shared");
    assert!(code != 0 && said.contains("another cluster") && contents(&at("shared")) == before, "{said}");
}

/// The content of each file in a directory and its subdirectories.
fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let of_entry = |path: PathBuf| {
        if path.is_dir() { contents(&path) } else { [(path.clone(), fs::read(path).unwrap())].into() }
    };
    fs::read_dir(directory).unwrap().flat_map(|entry| of_entry(entry.unwrap().path())).collect()
}

#[test]
fn a_ca_is_replaced_only_on_request() {
    let mut daemons = Daemons::prepare("own-ca", (1, 1, 1), "");
    daemons.encrypt();
    let foreign_key = fs::read(daemons.folder.join("keys").join(AUTHORITY_KEY)).unwrap();
    let is_trusted = |file: PathBuf, authorities: &str| {
        verify(&fs::read_to_string(file).unwrap(), authorities, SystemTime::now()).is_ok()
    };

    // The CA is new, in its last year, or has expired.
    for age in [0, 3_500, 4_000] {
        for (name, lost, has_foreign_key) in [
            ("host", &[AUTHORITY_KEY][..], false),
            ("partial", &[AUTHORITY_KEY, CA_FILE, "client.pem"], false),
            ("mixed", &[], true),
            ("mixed-without-ca", &[CA_FILE], true),
        ] {
            let name = format!("{name}-{age}");
            let keys = daemons.folder.join(&name);
            make(&daemons.cluster, &keys, days_ago(age)).unwrap();
            lost.iter().for_each(|file| fs::remove_file(keys.join(file)).unwrap());
            if has_foreign_key {
                fs::write(keys.join(AUTHORITY_KEY), &foreign_key).unwrap();
            }

            let before = contents(&keys);
            let (code, said) = synod(&daemons, &format!("admin certificates {name}"));
            assert!(code != 0 && said.contains("--new-ca"), "{name}: {said}");
            make_for_user(&daemons.cluster, &keys, "app", days_ago(0)).unwrap_err();
            assert!(contents(&keys) == before, "{name}");

            assert_eq!(synod(&daemons, &format!("admin certificates {name} --new-ca")).0, 0, "{name}");
            assert!(is_trusted(keys.join("a1.pem"), &fs::read_to_string(keys.join(CA_FILE)).unwrap()));
        }

        // With its own key, the CA is renewed.
        let keys = daemons.folder.join(format!("intact-{age}"));
        make(&daemons.cluster, &keys, days_ago(age)).unwrap();
        let key = fs::read(keys.join(AUTHORITY_KEY)).unwrap();
        make(&daemons.cluster, &keys, days_ago(0)).unwrap();
        assert!(fs::read(keys.join(AUTHORITY_KEY)).unwrap() == key);

        // A lost ca.pem is rebuilt, and the hosts' copies stay valid.
        let on_hosts = fs::read_to_string(keys.join(CA_FILE)).unwrap();
        fs::remove_file(keys.join(CA_FILE)).unwrap();
        make(&daemons.cluster, &keys, days_ago(0)).unwrap();
        assert!(keys.join(CA_FILE).exists() && is_trusted(keys.join("a1.pem"), &on_hosts));
    }
}

#[test]
fn a_run_that_cannot_write_one_file_changes_none() {
    let mut daemons = Daemons::prepare("halfway", (1, 1, 1), "");
    daemons.encrypt();
    let keys = daemons.folder.join("keys");
    fs::remove_file(keys.join("p1.pem")).unwrap();
    fs::create_dir(keys.join("p1.pem")).unwrap();

    let before = contents(&keys);
    for line in ["admin certificates keys", "admin certificates keys --new-ca"] {
        let (code, said) = synod(&daemons, line);
        assert!(code != 0 && said.contains("p1.pem") && contents(&keys) == before, "{line}: {said}");
    }
}

#[tokio::test]
async fn a_repaired_certificate_is_read_and_connections_of_the_old_authority_end() {
    let (daemons, keys) = formed("repaired", (1, 1, 1)).await;
    let (a1, new) = (AcceptorId(1), daemons.folder.join("new"));
    // This caller keeps its files, as a thief would.
    let stolen = make_for_user(&daemons.cluster, &keys, "thief", days_ago(0)).unwrap();
    let protection = Protection::Tls(stolen);
    let mut link = connect(&Cluster { protection, ..daemons.cluster.clone() }, a1.into()).await.unwrap();
    let files = make(&daemons.cluster, &new, days_ago(0)).unwrap();
    fs::set_permissions(new.join("a1.pem"), Permissions::from_mode(0o644)).unwrap();
    for file in files {
        let old = keys.join(file.file_name().unwrap());
        File::open(&file).unwrap().set_modified(old.metadata().unwrap().modified().unwrap()).unwrap();
        fs::rename(file, old).unwrap();
    }
    daemons.wait_for("a1 to complain", async |daemons| daemons.log(a1).find("chmod 600")).await;
    fs::set_permissions(keys.join("a1.pem"), Permissions::from_mode(0o600)).unwrap();
    let read = tokio::time::timeout(DEADLINE, link.reader.message::<ToClient>()).await;
    read.expect("the connection ends").unwrap_err();
    assert_eq!(synod(&daemons, "--deadline-ms 30000 put k v").0, 0);
}

#[tokio::test]
async fn certificates_and_their_authority_are_replaced_while_clients_go_on() {
    let (mut daemons, keys) = formed("renewal", (3, 2, 2)).await;
    let old = daemons.folder.join("old");
    fs::create_dir(&old).unwrap();
    for file in [CA_FILE, "client.pem"] {
        fs::copy(keys.join(file), old.join(file)).unwrap();
    }
    let steady = Steady::start(&daemons).await;
    // A new authority: processes believe both, until the older one is taken out of the file.
    make_with_new_authority(&daemons.cluster, &keys, SystemTime::now()).unwrap();
    let both = fs::read_to_string(keys.join(CA_FILE)).unwrap();
    let end = "-----END CERTIFICATE-----\n";
    let (newer, older) = both.split_once(end).unwrap();
    assert!(older.contains(end), "{both}");
    steady.go_on(&daemons, 20).await;
    fs::write(keys.join(CA_FILE), newer.to_string() + end).unwrap();
    // New connections use only the new ones.
    for node in [P1, A1, NodeId::Learner(LearnerId(1))] {
        daemons.kill(node);
        daemons.start(node);
        daemons.wait_for("it to answer", async |daemons| daemons.status(node).await).await;
        steady.go_on(&daemons, 20).await;
    }
    steady.finish_well().await;
    // A client with only the old certificate is refused, and doesn't trust the new one either.
    let outdated = Cluster { protection: Protection::Tls(old), ..daemons.cluster.clone() };
    let client = Client::connect(outdated, Options { deadline: Duration::from_secs(1) });
    client.put("late", "1").await.unwrap_err();
    Client::connect(daemons.cluster.clone(), Options::default()).put("now", "1").await.unwrap();
    // Files that don't work change nothing for processes that run, and stop those that start.
    fs::write(keys.join("a1.pem"), "nonsense").unwrap();
    assert!(daemons.status(A1).await.is_some());
    daemons.kill(A1);
    daemons.start(A1);
    let (code, log) = daemons.ended(A1).await;
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("a1.pem") && log.contains("synod admin certificates"), "{log}");
}

#[tokio::test]
async fn the_command_makes_certificates_for_a_cluster_on_other_hosts() {
    let folder = synod_tests::new_folder("make-certificates");
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/five-servers.toml");
    let keys = folder.join("keys");
    let make = || {
        let mut synod = command("synod");
        synod.args(["admin", "certificates"]).arg(&keys).arg("--cluster").arg(&file);
        synod.output().unwrap()
    };
    let output = make();
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success() && text.contains("a5.pem") && text.contains("client.pem"), "{text}");
    let authority = fs::read(keys.join(CA_FILE)).unwrap();
    assert!(make().status.success());
    assert_eq!(authority, fs::read(keys.join(CA_FILE)).unwrap(), "renewing keeps the authority");
    for entry in fs::read_dir(&keys).unwrap() {
        let entry = entry.unwrap();
        assert_eq!(entry.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{:?}", entry.path());
    }
    fs::remove_dir_all(folder).unwrap();
}
