//! Whom a gateway admits if its certificates are in the directory `gateway_tls`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};

use synod_link::{ALLOW_ANONYMOUS_CLIENTS, ALLOW_FOREIGN_CERTIFICATES};
use synod_protocol::cluster::tables;
use synod_tests::command;

use super::scene::{HTTPS, LEAF, Scene, showing};
use super::{Process, run, until};

const URL: &str = "https://@0";
const SERVER: &str = "--cluster c.toml --data-dir data --new-cluster";

/// A scene whose directory `clients` has only `gateway.pem`. `more` has lines of the cluster file.
fn prepare(name: &str, more: &str) -> Option<Scene> {
    let scene = Scene::new(name, &[])?;
    let roles = tables((1, 1, 1), |_| "@1".into());
    scene
        .write("c.toml", &format!("name = 'c'\ngateway_tls = 'clients'\ngateways = ['@0']\n{more}\n{roles}"));
    fs::create_dir(scene.folder.join("clients")).unwrap();
    scene.write("clients/gateway.pem", &(scene.read("host.crt") + &scene.read("host.key")));
    fs::set_permissions(scene.folder.join("clients/gateway.pem"), Permissions::from_mode(0o600)).unwrap();
    Some(scene)
}

fn start(scene: &Scene, variable: &str, value: &str) -> Process {
    let mut server = command("synod-server");
    server.args(SERVER.split(' ')).env(variable, value).current_dir(&scene.folder);
    let server = Process::start(&mut server, scene.folder.join("log"));
    server.ready();
    server
}

#[test]
fn only_the_variable_lets_the_ca_file_be_missing() {
    let Some(scene) = prepare("anonymous-check", "") else { return };
    let expect = |value: &str, is_valid: bool, words: &str| {
        for (program, flags) in [("synod-server", SERVER), ("synod-gateway", "--cluster c.toml")] {
            let mut program = command(program);
            program.env(ALLOW_ANONYMOUS_CLIENTS, value);
            let (has_passed, said) = run(program, &scene.folder, &format!("{flags} --check-config"));
            assert!(has_passed == is_valid && said.contains(words), "{flags}, {value:?}: {said}");
            assert!(!has_passed || !said.contains(ALLOW_ANONYMOUS_CLIENTS), "{said}");
        }
    };

    for value in ["", "0", "false"] {
        expect(value, false, ALLOW_ANONYMOUS_CLIENTS);
    }
    for value in ["1", "true"] {
        expect(value, true, "is valid");
    }

    symlink("../trusted", scene.folder.join("clients/ca.pem")).unwrap();
    expect("1", false, "ca.pem");
    scene.write("trusted", "");
    expect("1", false, "ca.pem");
    scene.write("trusted", &scene.read("ca.crt"));
    expect("", true, "is valid");
}

#[test]
fn a_running_server_keeps_its_last_valid_ca() {
    let Some(scene) = prepare("anonymous-reload", "") else { return };
    scene.issue("app", "ca", "/CN=app", LEAF);
    scene.issue("stranger", "stranger", "/CN=ca", LEAF);
    scene.write("clients/any-authority", "");
    let _server = start(&scene, ALLOW_ANONYMOUS_CLIENTS, "1");
    assert_eq!(scene.range(URL), Some(0));

    let authority = scene.read("ca.crt");
    for content in [Some(&authority[..]), Some(&authority[..100]), Some(""), None] {
        match content {
            Some(text) => scene.write("clients/ca.pem", text),
            None => fs::remove_file(scene.folder.join("clients/ca.pem")).unwrap(),
        }
        let callers = [URL.into(), showing(URL, "stranger"), showing(URL, "app")];
        assert_eq!(callers.map(|url| scene.range(&url)), [None, None, Some(0)], "{content:?}");
    }
}

/// The files are those of the Helm chart with cert-manager.
#[test]
fn a_shared_issuers_certificate_needs_a_name_of_this_cluster() {
    const DENIED: Option<u8> = Some(7);

    let Some(scene) = prepare("shared-issuer", "tls = '.'") else { return };
    let external = "identity = ['host.crt', 'host.key']\nauthority = 'ca.crt'";
    scene.write("external.toml", external);
    scene.write("clients/external.toml", external);
    for (file, name) in [
        ("shop", "shop.example"),
        ("neighbour", "ann.client.other.synod.internal"),
        ("namesake", "gateway.c.synod.internal"),
        ("operator", "client.c.synod.internal"),
        ("ann", "ann.client.c.synod.internal"),
    ] {
        scene.issue(file, "ca", "/CN=root", &format!("subjectAltName=DNS:{name}"));
    }
    let read = |name| scene.range(&showing(URL, name));

    let server = start(&scene, ALLOW_FOREIGN_CERTIFICATES, "");
    assert_eq!(["shop", "neighbour", "namesake", "ann"].map(read), [DENIED; 4]);
    assert_eq!(["operator", "host"].map(read), [Some(0); 2]);
    let scrape = |port| scene.curl(&showing(&format!("https://@{port}/metrics"), "shop")).0;
    assert_eq!([scrape(0), scrape(1)], [true, false]);

    for line in ["role add r", "role grant r read k", "user add ann", "user give ann r"] {
        assert!(scene.run("synod", &format!("--cluster c.toml {line}")).0, "{line}");
    }
    until("the user's permission", || read("ann") == Some(0));

    // The members' port refuses the other certificates too.
    fs::create_dir(scene.folder.join("shop")).unwrap();
    scene.write("shop/external.toml", &external.replace("host", "shop"));
    let (is_done, said) = scene.run("synod", "--cluster c.toml --tls shop put k v");
    assert!(!is_done && said.contains("certificate"), "{said}");
    server.terminate();

    let _server = start(&scene, ALLOW_FOREIGN_CERTIFICATES, "1");
    assert_eq!(read("shop"), Some(0));
}

#[test]
fn etcd_mode_serves_all_clients_of_its_peers_ca() {
    let Some(scene) = Scene::new("peers-ca", &[]) else { return };
    scene.issue("app", "ca", "/CN=app", LEAF);
    let urls = format!("{HTTPS} --trusted-ca-file ca.crt --listen-peer-urls https://@1");
    scene.start(&format!("{urls} --peer-auto-tls")).terminate();
    let marker = scene.folder.join("m/member/peer-tls").join(synod_link::ANY_AUTHORITY_FILE);
    assert!(marker.exists());

    let peers = "--peer-cert-file host.crt --peer-key-file host.key --peer-trusted-ca-file ca.crt";
    let member = scene.launch("m", &format!("{urls} {peers}"));
    member.ready();
    assert_eq!(scene.range(&showing(URL, "app")), Some(0));
    assert!(!marker.exists(), "the file that admits every peer is left over");
}
