//! An operator replaces the peers' certificates and CA while the members run.

use super::scene::{CA, HOST, Scene, showing};
use super::{Process, until};

const WAITS: &str = "old CA is still trusted";
const CLOSED: &str = "closed connections";

#[test]
fn a_peer_trust_file_waits_for_the_certificates_and_a_renewal_closes_nothing() {
    let Some(scene) = Scene::new("rotation", &[]) else { return };
    let issue = |ca| {
        scene.issue("server", ca, "/CN=server", &format!("{HOST} extendedKeyUsage=serverAuth"));
        scene.issue("dialer", ca, "/CN=dialer", &format!("{HOST} extendedKeyUsage=clientAuth"));
    };
    issue("ca");
    scene.issue("next", "next", "/CN=next", CA);
    scene.issue("spare", "ca", "/CN=spare", HOST);
    scene.revoke("next");
    scene.write("trust", &scene.read("ca.crt"));

    let members = [1, 2].map(|number| {
        let flags = format!(
            "--initial-cluster m1=https://@1,m2=https://@2 --listen-peer-urls https://@{number} \
             --listen-client-urls http://127.0.0.1:0 --peer-trusted-ca-file trust --peer-crl-file crl \
             --peer-cert-file server.crt --peer-key-file server.key \
             --peer-client-cert-file dialer.crt --peer-client-key-file dialer.key"
        );
        scene.launch(&format!("m{number}"), &flags)
    });
    members.iter().for_each(Process::ready);
    let synod = |command: &str| scene.run("synod", &format!("{command} --cluster m1/member/cluster.toml"));
    let accepts = |name| scene.answers(&showing("https://@1 --insecure", name));

    // The renewed CA isn't valid at the time at which the connections were opened.
    std::thread::sleep(std::time::Duration::from_secs(1));
    scene.issue("ca", "ca", "/CN=ca", CA);
    scene.write("trust", &scene.read("ca.crt"));
    issue("ca");
    assert!(!synod("status").1.contains(WAITS));

    scene.write("trust", &scene.read("next.crt"));
    until("the reload", || members.iter().all(|it| it.log().contains(WAITS) || it.log().contains(CLOSED)));
    assert!(!members.iter().any(|member| member.log().contains(CLOSED)));
    until("the warning of status", || synod("status").1.contains(WAITS));
    until("a put", || synod("put a b").0);

    assert!(accepts("spare"));
    scene.revoke("spare");
    assert_eq!(["spare", "host"].map(accepts), [false, true]);
    assert!(!members.iter().any(|member| member.log().contains(CLOSED)));

    issue("next");
    assert_eq!(["dialer", "host"].map(accepts), [true, false]);
    until("the end of the old connections", || members.iter().any(|member| member.log().contains(CLOSED)));
    until("a put", || synod("put a c").0);
    assert!(!synod("status").1.contains(WAITS));
}
