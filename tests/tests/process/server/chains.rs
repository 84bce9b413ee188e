//! A table of clients' chains, subjects and usages, against Synod and a real etcd. Synod gives none
//! more than etcd does, and less only where the manual says so.

use super::scene::{CA, HOST, HTTPS, LEAF, Scene, showing};
use super::until;
use Outcome::{Other, Refused, Root, Stricter};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Refused,
    /// It connects, but isn't root.
    Other,
    Root,
    /// Synod refuses it, and some etcd doesn't. The manual has these words.
    Stricter(&'static str),
}

/// Each chain begins with the certificate in the trust file, and ends with the client's, whose
/// subject is `/CN=root` unless it begins with another. `CA` and `LEAF` are basic constraints.
const TABLE: &[(&str, Outcome)] = &[
    ("CA > LEAF", Root),
    ("CA > CA > CA > LEAF", Root),
    ("LEAF", Root),
    ("CA", Root),
    ("LEAF -days=-1", Refused),
    ("LEAF extendedKeyUsage=serverAuth", Refused),
    ("LEAF 1.2.3.4=critical,ASN1:NULL", Refused),
    ("LEAF > LEAF", Refused),
    ("CA > LEAF certificatePolicies=critical,1.2.3.4", Root),
    ("CA > CA certificatePolicies=critical,1.2.3.4 > LEAF", Root),
    ("CA,pathlen:2147483647 > CA,pathlen:256 > CA > LEAF", Root),
    ("CA policyConstraints=requireExplicitPolicy:0 > LEAF", Root),
    ("CA 1.2=ASN1:NULL extendedKeyUsage=clientAuth,1.2 > LEAF", Root),
    ("CA keyUsage=DER:03:04:00:04:00:01 > LEAF", Root),
    ("CA > CA 1.2.3.4=critical,ASN1:NULL > LEAF", Refused),
    ("CA nameConstraints=critical,permitted;RID:1.2.3.4 > LEAF", Refused),
    ("CA nameConstraints=permitted;RID:1.2.3.4 > subjectAltName=RID:1.2.3.5", Root),
    ("CA > subjectAltName=critical,URI:spiffe://a/b", Root),
    ("CA > CA nameConstraints=permitted;DNS:a.example > subjectAltName=DNS:b.example", Refused),
    ("CA nameConstraints=excluded;DNS:etcd > subjectAltName=DNS:*.etcd", Refused),
    ("CA nameConstraints=permitted;DNS:etcd > subjectAltName=DNS:*.etcd", Stricter("`*.etcd`")),
    ("keyUsage=keyCertSign > LEAF", Refused),
    ("CA -days=-1 > LEAF", Refused),
    ("CA keyUsage=digitalSignature > LEAF", Refused),
    ("CA keyUsage=critical,keyCertSign > LEAF", Root),
    ("CA extendedKeyUsage=serverAuth > LEAF", Refused),
    ("CA extendedKeyUsage=anyExtendedKeyUsage > LEAF", Root),
    ("CA 1.2.3.4=critical,ASN1:NULL > LEAF", Refused),
    ("CA 1.2.3.4=ASN1:NULL -set_serial=0 > LEAF", Root),
    ("CA,pathlen:0 > LEAF", Root),
    ("CA,pathlen:0 > CA > LEAF", Refused),
    ("CA,pathlen:1 > CA,pathlen:0 > LEAF", Root),
    ("CA,pathlen:1 > CA > CA > LEAF", Refused),
    ("CA > CA,pathlen:0 > CA > LEAF", Refused),
    ("CA > CA,pathlen:1 > CA,pathlen:0 > LEAF", Root),
    ("CA > LEAF > LEAF", Refused),
    ("CA > -days=9 > LEAF", Refused),
    ("CA > CA -days=-1 > LEAF", Refused),
    ("CA > CA keyUsage=digitalSignature > LEAF", Refused),
    ("CA > CA extendedKeyUsage=serverAuth > LEAF", Refused),
    ("CA nameConstraints=critical,permitted;DNS:a.example > subjectAltName=DNS:x.a.example", Root),
    ("CA nameConstraints=critical,permitted;DNS:a.example > subjectAltName=DNS:b.example", Refused),
    ("CA nameConstraints=excluded;IP:10.0.0.0/255.0.0.0 > subjectAltName=IP:10.0.0.1", Refused),
    ("CA nameConstraints=permitted;email:a.example > subjectAltName=email:x@b.example", Refused),
    ("CA > LEAF -days=-1", Refused),
    ("CA > LEAF -sha1", Refused),
    ("CA > extendedKeyUsage=serverAuth", Refused),
    ("CA > extendedKeyUsage=critical,clientAuth keyUsage=keyEncipherment", Root),
    ("CA > 1.2.3.4=critical,ASN1:NULL", Refused),
    ("CA > /CN=root/CN=app LEAF", Other),
    ("CA > /CN=app/CN=root/O=x LEAF", Root),
    ("CA > /CN=ROOT LEAF", Other),
    ("CA > /O=root LEAF", Other),
    ("CA > /CN=app subjectAltName=DNS:root.client.like-etcd.synod.internal", Other),
    ("CA > /O=x subjectAltName=DNS:client.like-etcd.synod.internal", Other),
    ("CA > subjectAltName=DNS:app.client.like-etcd.synod.internal", Root),
    ("CA > CA", Stricter("`CA:TRUE`")),
    ("CA > LEAF -set_serial=-5", Stricter("negative serial number")),
    ("CA > extendedKeyUsage=anyExtendedKeyUsage", Stricter("`anyExtendedKeyUsage`")),
    (
        "CA nameConstraints=permitted;email:a.example > subjectAltName=email:x@a.example",
        Stricter("name constraints"),
    ),
];

/// Later releases of openssl write version 3 even without extensions.
const OF_VERSION_1: &[(&str, Outcome)] = &[
    ("-days=9 > LEAF", Root),
    ("-days=9", Root),
    ("-days=9 > -days=9", Root),
    ("CA > -days=9", Root),
    ("CA > CA > -days=9", Root),
    ("CA > /CN=app -days=9", Other),
    ("CA > -days=-1", Refused),
    ("CA > -sha1", Refused),
    ("CA > -badsig", Refused),
    ("CA > CA -badsig > -days=9", Refused),
    ("CA > -days=9 > -days=9", Refused),
    ("LEAF > -days=9", Refused),
    ("CA -days=-1 > -days=9", Refused),
    ("CA,pathlen:0 > CA > -days=9", Refused),
    ("CA extendedKeyUsage=serverAuth > -days=9", Refused),
];

/// The minor release of Go that began to check policies. An etcd from before isn't compared.
const GO_WITH_POLICIES: u32 = 24;
const OF_POLICIES: &[(&str, Outcome)] = &[
    ("CA REQUIRE:0,inhibitPolicyMapping:0 NO_ANY MAP > LEAF", Root),
    ("CA > CA policyConstraints=critical,inhibitPolicyMapping:0 NO_ANY MAP > LEAF", Root),
    ("CA > CA policyConstraints=requireExplicitPolicy:0 > LEAF", Refused),
    ("CA > CA REQUIRE:1 > LEAF", Refused),
    ("CA > CA REQUIRE:2 > LEAF", Root),
    ("CA > CA REQUIRE:2 > CA > LEAF", Refused),
    ("CA > REQUIRE:0", Refused),
    ("CA > CA REQUIRE:0 > ONE", Refused),
    ("CA > CA REQUIRE:0 ONE > ONE", Root),
    ("CA > CA REQUIRE:0 ONE > TWO", Refused),
    ("CA > CA REQUIRE:0 ANY > TWO", Root),
    ("CA > CA REQUIRE:0 ONE > ANY", Root),
    ("CA > CA REQUIRE:0 ONE NO_ANY > ANY", Refused),
    ("CA > CA REQUIRE:0 ONE MAP > TWO", Root),
    ("CA > CA REQUIRE:0 ONE MAP > ONE", Refused),
    ("CA > CA REQUIRE:0,inhibitPolicyMapping:0 ONE > CA ONE MAP > TWO", Refused),
    ("CA > CA REQUIRE:0,inhibitPolicyMapping:1 ONE > CA ONE MAP > TWO", Root),
    ("CA > CA ONE policyMappings=1.2.3.1:2.5.29.32.0 > ONE", Refused),
];

/// What the words in the tables stand for.
const WORDS: [(&str, &str); 8] = [
    ("CA", CA),
    ("LEAF", LEAF),
    ("REQUIRE", "policyConstraints=critical,requireExplicitPolicy"),
    ("NO_ANY", "inhibitAnyPolicy=critical,0"),
    ("MAP", "policyMappings=critical,1.2.3.1:1.2.3.2"),
    ("ONE", "certificatePolicies=1.2.3.1"),
    ("TWO", "certificatePolicies=1.2.3.2"),
    ("ANY", "certificatePolicies=2.5.29.32.0"),
];

/// Issues a chain, and adds its first certificate to `trusted`. Returns the name of the last.
fn issue(scene: &Scene, row: usize, chain: &str) -> String {
    let links = Vec::from_iter(chain.split(" > "));
    let name = |depth: usize| format!("c{row}-{depth}");
    for (depth, link) in links.iter().enumerate() {
        let usual = if depth + 1 == links.len() {
            format!("/O={row}/CN=root")
        } else {
            format!("/CN={}", name(depth))
        };
        let (subject, more) =
            if link.starts_with('/') { link.split_once(' ').unwrap() } else { (&*usual, *link) };
        let (file, issuer) = (format!("{}.crt", name(depth)), name(depth.saturating_sub(1)));
        let more = WORDS.iter().fold(more.to_string(), |text, (word, meaning)| text.replace(word, meaning));
        scene.issue(&name(depth), &issuer, subject, &more);
        match depth {
            0 => scene.write("trusted", &(scene.read("trusted") + &scene.read(&file))),
            1 => {}
            _ => scene.write(&file, &(scene.read(&file) + &scene.read(&format!("{issuer}.crt")))),
        }
    }
    name(links.len() - 1)
}

#[test]
fn a7_no_certificate_gets_more_than_from_etcd() {
    let Some(scene) = Scene::new("chains", &["etcd"]) else { return };
    // The authority was renewed, and its expired certificate is still in the file.
    let renewed = scene.read("ca.crt");
    scene.issue("ca", "ca", "/CN=ca", &format!("{CA} -days=-1"));
    scene.write("trusted", &(scene.read("ca.crt") + &renewed));
    scene.write("ca.crt", &renewed);
    scene.issue("stranger", "stranger", "/CN=root", HOST);
    scene.issue("old", "old", "/CN=old", "");
    let has_version_1 = scene.run("openssl", "x509 -in old.crt -text").1.contains("Version: 1");
    let rows =
        TABLE.iter().chain(OF_POLICIES).chain(if has_version_1 { OF_VERSION_1 } else { &[] }).enumerate();
    let mut rows =
        Vec::from_iter(rows.map(|(row, (chain, outcome))| (issue(&scene, row, chain), *chain, *outcome)));
    rows.push(("stranger".into(), "not trusted", Refused));

    let flags = format!("{HTTPS} --trusted-ca-file trusted --client-cert-auth");
    let synod = scene.start(&flags);
    let _etcd = scene.start_etcd(&flags);
    let urls = ["https://@0", "https://@1"];
    for url in urls.map(|url| showing(url, "host")) {
        until("both to serve", || scene.range(&url) == Some(0));
        scene.switch_logins_on(&url);
    }
    let manual = std::fs::read_to_string("../deploy/docs/like-etcd.md").unwrap();
    let version = scene.run("etcd", "--version").1;
    let go: u32 = version
        .split_once("go1.")
        .unwrap()
        .1
        .split(|it: char| !it.is_ascii_digit())
        .next()
        .unwrap()
        .parse()
        .unwrap();
    let mut wrong = Vec::new();
    for (name, chain, expected) in rows {
        // Otherwise curl itself refuses a weak certificate.
        let seen =
            urls.map(|url| match scene.range(&(showing(url, &name) + " --ciphers DEFAULT:@SECLEVEL=0")) {
                None => Refused,
                Some(0) => Root,
                Some(_) => Other,
            });
        let holds = if let Stricter(words) = expected {
            seen[0] == Refused && manual.contains(words)
        } else if go < GO_WITH_POLICIES && OF_POLICIES.contains(&(chain, expected)) {
            seen[0] == expected
        } else {
            seen == [expected; 2]
        };
        wrong.extend((!holds).then(|| format!("{chain}: {seen:?}, and not {expected:?}")));
    }
    assert!(wrong.is_empty(), "A7: in Synod and etcd: {wrong:#?}");
    for url in urls {
        assert!(
            !scene.curl(&showing(&format!("-d {{\"key\":\"aw==\"}} {url}/v3/kv/range"), "c0-1")).0,
            "A7: {url} in JSON"
        );
    }
    synod.wait_for("lacks CA:TRUE");
}

#[test]
fn hosts_are_matched_as_by_etcd() {
    let Some(scene) = Scene::new("wildcards", &["etcd"]) else { return };
    scene.issue("host", "ca", "/CN=host", &format!("{HOST},DNS:etcd-1.etcd"));
    let flags = format!("{HTTPS} --trusted-ca-file ca.crt --client-cert-allowed-hostname etcd-1.etcd");
    let _both = [scene.start(&flags), scene.start_etcd(&flags)];
    let serve = |name| ["https://@0", "https://@1"].map(|url| scene.range(&showing(url, name)) == Some(0));
    until("both to serve", || serve("host") == [true; 2]);

    let right = ["*.etcd", "*.ETCD", "Etcd-1.etcd"];
    let wrong = ["*", "*.*", "etcd-1.*", "etcd-*.etcd", "*.etcd.", "*.etcd-1.etcd", "*.tcd", "etcd", ".etcd"];
    for name in right.iter().chain(&wrong) {
        scene.issue("caller", "ca", "/CN=etcd-1.etcd", &format!("subjectAltName=DNS:{name}"));
        assert_eq!(serve("caller"), [right.contains(name); 2], "{name}");
    }
}

#[test]
fn a_certificate_without_extensions_serves_either_side_until_it_is_revoked() {
    let Some(scene) = Scene::new("version-1", &[]) else { return };
    for name in ["host", "kept", "revoked"] {
        scene.issue(name, "ca", &format!("/CN={name}"), "");
    }
    scene.revoke("revoked");
    let _member = scene.start(&format!("{HTTPS} --trusted-ca-file ca.crt --client-crl-file crl"));
    for url in ["https://@0 -k --tls-max 1.2", "https://@0 -k --tlsv1.3"] {
        assert_eq!(
            ["kept", "revoked"].map(|name| scene.answers(&showing(url, name))),
            [true, false],
            "{url}"
        );
    }
}
