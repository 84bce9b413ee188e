//! `synod status` doesn't rely on a member whose files would prevent its restart.

use serde_json::{Value, json};
use synod_tests::command;

use super::scene::{CA, HOST, Scene};
use super::{Process, until};

/// Waits until the assessment, as seen through this cluster file, satisfies `holds`.
fn until_assessed(scene: &Scene, file: &str, what: &str, holds: impl Fn(&Value) -> bool) {
    until(what, || {
        let (_, text) = scene.run("synod", &format!("status --output json --log error --cluster {file}"));
        text.parse::<Value>().is_ok_and(|status| holds(&status["assessment"]))
    });
}

/// Applies each `damage` to the member at `@2`, which makes the other two indispensable.
fn expect_no_reliance(scene: &Scene, cluster_file: &str, damage: &[(&str, &str, String)]) {
    let is_healthy = |found: &Value| found["spare"]["hosts"] == 1 && found["problems"] == json!([]);
    until_assessed(scene, cluster_file, "health", is_healthy);

    for (reason, file, text) in damage {
        let intact = scene.read(file);
        scene.write(file, text);
        until(reason, || scene.run("synod", &format!("status --cluster {cluster_file}")).1.contains(reason));
        until_assessed(scene, cluster_file, reason, |it| it["hosts_may_fail"] == json!([scene.expand("@2")]));
        scene.write(file, &intact);
    }
    until_assessed(scene, cluster_file, "health after the repair", is_healthy);
}

#[test]
fn a_server_needs_its_cluster_file_and_its_gateways_certificate() {
    let Some(scene) = Scene::new("restart-files", &[]) else { return };
    let tables = synod_protocol::cluster::tables((3, 3, 3), |node| format!("@{}", &node.to_string()[1..]));
    let file = format!("name = 'first'\ntls = 'keys'\n{tables}");
    scene.write("shared", &file);
    scene.write("own", &file);
    assert!(scene.run("synod", "admin certificates keys --cluster shared").0);

    let _servers = [(1, "shared"), (2, "own --gateway @0"), (3, "shared")].map(|(id, flags)| {
        let flags = scene.expand(&format!("--id {id} --data-dir d{id} --new-cluster --cluster {flags}"));
        let log = scene.folder.join(format!("{id}.log"));
        Process::start(command("synod-server").args(flags.split(' ')).current_dir(&scene.folder), log)
    });

    let damage = [
        ("its gateway has a certificate problem", "keys/gateway.pem", String::new()),
        ("l2.pem", "keys/l2.pem", String::new()),
        ("TOML", "own", "[".into()),
        ("[limits]", "own", format!("{file}\n[limits]\nvalue_bytes = 5000")),
        ("isn't the certificate of", "own", file.replace("first", "second")),
        ("no longer lists", "own", file.replace("id = 2", "id = 4")),
        ("changes its address to", "own", file.replace("@2", "@5")),
        ("`tls` was removed", "own", file.replace("tls = 'keys'", "")),
    ];
    expect_no_reliance(&scene, "shared", &damage);
}

#[test]
fn a_member_in_etcd_mode_needs_files_that_its_peers_accept() {
    let Some(scene) = Scene::new("restart-peer-files", &[]) else { return };
    scene.issue("next", "next", "/CN=next", CA);
    scene.issue("own", "ca", "/CN=own", &format!("{HOST} extendedKeyUsage=serverAuth"));
    let cannot_dial = scene.read("own.crt");
    scene.issue("own", "ca", "/CN=own", HOST);
    scene.write("trust", &scene.read("ca.crt"));

    let files = [(1, "host", "ca.crt"), (2, "own", "trust"), (3, "host", "ca.crt")];
    let _members = files.map(|(number, name, trust)| {
let client = number + 3;
        let flags = format!(
            "--initial-cluster m1=https://@1,m2=https://@2,m3=https://@3 --listen-peer-urls https://@{number} \
             --listen-client-urls http://@{client} --peer-trusted-ca-file {trust} \
             --peer-cert-file {name}.crt --peer-key-file {name}.key"
        );
        scene.launch(&format!("m{number}"), &flags)
    });

    let damage = [
        ("a restart would apply", "trust", scene.read("next.crt")),
        ("new connections would fail", "own.crt", cannot_dial),
    ];
    expect_no_reliance(&scene, "m1/member/cluster.toml", &damage);

    // The member loads these certificates, so its probe must fail too.
    for (authority, names) in [("ca", "subjectAltName=DNS:elsewhere"), ("next", HOST)] {
        until("a passing probe", || scene.curl("http://@5/health").0);
        scene.issue("own", authority, "/CN=own", names);
        until("a failing probe", || !scene.curl("http://@5/health").0);
        assert!(scene.curl("http://@4/health").0, "a peer's certificate fails the probe");
        scene.issue("own", "ca", "/CN=own", HOST);
    }
}

#[test]
fn a_member_in_etcd_mode_checks_its_config_file_and_its_advertised_host() {
    let Some(scene) = Scene::new("restart-config-file", &[]) else { return };
    scene.issue("own", "ca", "/CN=own", HOST);
    let config = "data-dir: m1\nlisten-peer-urls: http://@1\nlisten-client-urls: https://@0\n\
                  advertise-client-urls: https://@0\n\
                  client-transport-security: { cert-file: own.crt, key-file: own.key }\n";
    scene.write("etcd.yml", config);
    let arguments = ["--like-etcd", "--config-file", "etcd.yml"];
    let start = |log: &str| {
        Process::start(
            command("synod-server").args(arguments).current_dir(&scene.folder),
            scene.folder.join(log),
        )
    };
    let member = start("m1.log");

    let status = || scene.run("synod", "status --check --cluster m1/member/cluster.toml");
    let check_config = || scene.run("synod-server", "--like-etcd --check-config --config-file etcd.yml");
    let until_healthy =
        || until("health", || matches!(status(), (true, text) if !text.contains("would fail")));
    until_healthy();
    assert!(check_config().0);

    for (reason, text) in [
        ("--config-file etcd.yml", "[".into()),
        ("has changed to", config.replace("m1", "m2")),
        (
            "doesn't belong to this host",
            config.replace("listen-client-urls: https://@0", "listen-client-urls: https://192.0.2.1:2379"),
        ),
        (
            "advertised host elsewhere",
            config.replace(
                "advertise-client-urls: https://@0",
                "advertise-client-urls: https://elsewhere:2379",
            ),
        ),
    ] {
        scene.write("etcd.yml", &text);
        until(reason, || status().1.contains(reason));
        scene.write("etcd.yml", config);
        until_healthy();
    }

    scene.issue("own", "ca", "/CN=own", &format!("{HOST} extendedKeyUsage=clientAuth"));
    until("a failing check", || matches!(status(), (false, text) if text.contains("lacks serverAuth")));

    scene.issue("own", "ca", "/CN=own", "subjectAltName=DNS:elsewhere");
    let lacks_host =
        |(passes, text): (bool, String)| !passes && text.contains("doesn't name the advertised host");
    until("a failing check", || lacks_host(status()));
    assert!(lacks_host(check_config()));

    drop(member);
    let member = start("restarted.log");
    until("a failing check after a restart", || lacks_host(status()));

    // A load balancer may answer for the missing host.
    drop(member);
    scene.write(
        "etcd.yml",
        &config.replace("advertise-client-urls: ", "advertise-client-urls: https://elsewhere:2379,"),
    );
    let _member = start("balanced.log");
    until(
        "only a warning",
        || matches!(status(), (true, text) if text.contains("doesn't name the advertised host")),
    );
    assert!(check_config().0);
}
