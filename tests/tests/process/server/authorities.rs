//! The authorities that a member relies on: those of the system, and when each ends.

use std::fs;
use std::process::Command;
use std::time::UNIX_EPOCH;

use synod_tests::command;

use super::scene::{CA, HOST, HTTPS, Scene, showing};
use super::{Process, until};

const PEER_IDENTITY: &str = "--peer-cert-file host.crt --peer-key-file host.key";

/// Two members without a trust file. One finds the system's authorities in a file, the other in a
/// directory. Their client ports are `@0` and `@1`, and their peer ports `@5` and `@6`.
fn pair(scene: &Scene, program: fn() -> Command) -> [Process; 2] {
    [(0, "SSL_CERT_FILE", "system/all"), (1, "SSL_CERT_DIR", "none:system")].map(|(index, variable, value)| {
        let flags = format!(
            "--name m{index} --data-dir m{index} --initial-cluster m0=https://@5,m1=https://@6 {PEER_IDENTITY} \
             --listen-client-urls http://@{index} --advertise-client-urls http://@{index} \
             --listen-peer-urls https://@{0} --initial-advertise-peer-urls https://@{0}",
            index + 5
        );
        let mut member = program();
        member.args(scene.expand(&flags).split(' ')).env(variable, value).current_dir(&scene.folder);
        Process::start(&mut member, scene.folder.join(format!("m{index}.log")))
    })
}

fn trust_system_wide(scene: &Scene, authority: &str) {
    fs::create_dir_all(scene.folder.join("system")).unwrap();
    scene.write("next", &scene.read(authority));
    fs::rename(scene.folder.join("next"), scene.folder.join("system/all")).unwrap();
}

#[test]
fn etcd_trusts_the_system_and_asks_callers_for_nothing() {
    let Some(scene) = Scene::new("system-of-etcd", &["etcd"]) else { return };
    trust_system_wide(&scene, "ca.crt");
    let members = pair(&scene, || Command::new("etcd"));
    members.iter().for_each(Process::ready);
    assert!(scene.curl("--http1.1 https://@5/version").0);
}

#[test]
fn a7_the_systems_authorities_vouch_only_for_dialed_hosts() {
    let Some(scene) = Scene::new("system", &[]) else { return };
    scene.issue("other", "other", "/CN=other", CA);
    trust_system_wide(&scene, "other.crt");
    let members = pair(&scene, || {
        let mut server = command("synod-server");
        server.arg("--like-etcd");
        server
    });
    members[0].wait_for("peers can be forged");
    members[0].wait_for("signed by a CA that isn't");

    scene.issue("host", "ca", "/CN=host", "subjectAltName=DNS:other.example");
    trust_system_wide(&scene, "ca.crt");
    let put = |file| scene.run("synod", &format!("put a b --deadline-ms 3s --cluster {file}"));
    members[0].wait_for("doesn't name the host");
    scene.issue("host", "ca", "/CN=host", HOST);
    members.iter().for_each(Process::ready);
    assert!(scene.answers("https://@5"));

    // This caller has a member's certificate, but not its key for the gate.
    scene.write("copy.toml", &scene.read("m0/member/cluster.toml"));
    let outsider = "copy.toml --tls m0/member/peer-tls";
    until("a put while the client ports are open", || put(outsider).0);
    scene.switch_logins_on("http://@0");
    assert!(!put(outsider).0, "A7: a certificate of the system's authorities gives rights");
    until("an operator's put", || put("m0/member/cluster.toml").0);
}

#[test]
fn without_a_trust_file_restrictions_are_refused_and_a_sole_member_is_closed() {
    let Some(scene) = Scene::new("no-trust-file", &[]) else { return };
    let flags = format!("--listen-peer-urls https://@5 {PEER_IDENTITY}");
    for more in ["client-cert-auth=true", "crl-file=ca.crt", "cert-allowed-cn=a", "cert-allowed-hostname=a"] {
        let mut member =
            scene.launch("a", &format!("{flags} --initial-cluster a=https://@5,b=https://@6 --peer-{more}"));
        assert_ne!(member.exit_code(), Some(0));
        member.wait_for(&format!("{} needs all of", more.split_once('=').unwrap().0));
    }

    let member = scene.start(&format!("{flags} --initial-advertise-peer-urls https://@5"));
    assert!(!scene.answers("https://@5 -k") && !scene.answers(&showing("https://@5 -k", "host")));

    assert!(!member.log().contains("can't join"));
    let (is_added, reply) =
        scene.curl(r#"-d {"peerURLs":["https://@6"],"isLearner":true} http://@0/v3/cluster/member/add"#);
    assert!(is_added, "{reply}");
    member.wait_for("an added member can't join");
    let joiner = scene.launch("b", &format!(
        "{PEER_IDENTITY} --peer-trusted-ca-file ca.crt --listen-client-urls http://@1 --listen-peer-urls https://@6 \
         --initial-advertise-peer-urls https://@6 --initial-cluster m=https://@5,b=https://@6 --initial-cluster-state existing"
    ));
    joiner.wait_for("restart that member with");
}

/// In how many days the metrics at this URL say that the first certificate ends.
fn days_left(scene: &Scene, url: &str) -> Option<f64> {
    let page = scene.curl(&format!("{url}/metrics")).1;
    let line = page.lines().find(|line| line.starts_with("synod_certificate_end_seconds"))?;
    let end: f64 = line.rsplit(' ').next()?.parse().ok()?;
    Some(((end - UNIX_EPOCH.elapsed().unwrap().as_secs_f64()) / 86_400.0).round())
}

#[test]
fn each_certificate_that_a_member_relies_on_counts_for_its_expiry() {
    let Some(scene) = Scene::new("expiry", &[]) else { return };
    let all = [
        ("ca", "ca", CA),
        ("middle", "ca", CA),
        ("host", "middle", HOST),
        ("apps", "apps", CA),
        ("peers", "peers", CA),
        ("peer", "peers", HOST),
        ("dialer", "peers", HOST),
    ];
    let issue = |(name, issuer, kind): (&str, &str, &str), days: i32| {
        scene.issue(name, issuer, &format!("/CN={name}"), &format!("{kind} -days={days}"));
    };

    // One authority was renewed, and one has ended unused. Both are still in the trust file.
    issue(all[0], 1);
    issue(("gone", "gone", CA), -1);
    let leftovers = scene.read("ca.crt") + &scene.read("gone.crt");
    let bundle = || {
        scene.write("chain", &(scene.read("host.crt") + &scene.read("middle.crt")));
        scene.write("trusted", &(leftovers.clone() + &scene.read("ca.crt") + &scene.read("apps.crt")));
    };
    all.into_iter().for_each(|one| issue(one, 90));
    bundle();

    let for_clients =
        format!("{HTTPS} --cert-file chain --trusted-ca-file trusted --listen-metrics-urls http://@2");
    let member = scene.start(&format!(
        "{for_clients} --listen-peer-urls https://@1 --initial-advertise-peer-urls https://@1 --peer-trusted-ca-file peers.crt \
         --peer-cert-file peer.crt --peer-key-file peer.key --peer-client-cert-file dialer.crt --peer-client-key-file dialer.key"
    ));
    let status = || scene.run("synod", "status --cluster m/member/cluster.toml").1;
    until("a status", || status().contains("encrypted; the first certificate expires in 89 days"));
    assert!(!status().contains("these certificates") && !member.log().contains("renew the certificate"));

    for (one, days) in all.into_iter().zip((3..=20).rev()) {
        issue(one, days);
        bundle();
        until(&format!("the end of {}", one.0), || days_left(&scene, "http://@2") == Some(days.into()));
        member.wait_for(&format!("days common_name={:?}", one.0));
    }
    until("a warning", || status().contains("these certificates expire in 13 days"));
    drop(member);

    let _member = scene.start(&for_clients);
    until("a status", || {
        status().contains("not encrypted between members; the first certificate expires in 16 days")
    });
    issue(("host", "middle", HOST), -1);
    bundle();
    until("an expiry in the summary", || status().contains("the first certificate has expired"));
}
