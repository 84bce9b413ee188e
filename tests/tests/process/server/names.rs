//! Many certificate names at one member: what they cost, and that each has exactly its rights.

use rcgen::{CertificateParams, DistinguishedName, DnType, Issuer, KeyPair};
use synod_gateway::api::etcdserverpb::{PutRequest, PutResponse, WatchCreateRequest};
use synod_import::etcd_client::{ConnectOptions, EtcdClient};

use super::scene::{HTTPS, Scene, showing};

fn named(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

/// Connects with a new certificate. A run of openssl for each would take too long.
async fn connect(scene: &Scene, name: &str) -> EtcdClient {
    let authority = Issuer::new(named("ca"), KeyPair::from_pem(&scene.read("ca.key")).unwrap());
    let key = KeyPair::generate().unwrap();
    let files = ["ca.crt".into(), format!("{name}.crt"), format!("{name}.key")];
    scene.write(&files[1], &named(name).signed_by(&key, &authority).unwrap().pem());
    scene.write(&files[2], &key.serialize_pem());

    let [cacert, cert, key] = files.map(|file| Some(scene.folder.join(file)));
    let options = ConnectOptions { cacert, cert, key, ..ConnectOptions::default() };
    EtcdClient::connect(&scene.expand("https://@0"), &options).await.unwrap()
}

async fn put(client: &EtcdClient, key: &'static str, bytes: usize) -> anyhow::Result<PutResponse> {
    let put = PutRequest { key: key.into(), value: vec![7; bytes].into(), ..PutRequest::default() };
    client.unary("/etcdserverpb.KV/Put", put).await
}

#[tokio::test]
async fn a7_each_further_name_takes_one_descriptor_and_keeps_its_own_rights() {
    const MEASURED: usize = 40;
    let Some(scene) = Scene::new("many-names", &[]) else { return };
    let member = scene.start(&format!("{HTTPS} --client-cert-auth --trusted-ca-file ca.crt"));
    let descriptors = || std::fs::read_dir(format!("/proc/{}/fd", member.child.id())).unwrap().count();
    let join = async |name: &str| {
        let client = connect(&scene, name).await;
        put(&client, "other", 1).await.unwrap();
        let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
        let mut watch = client.watch(create).await.unwrap();
        assert!(watch.next().await.unwrap().unwrap().created);
        (client, watch)
    };

    // The first names of each thread get sockets.
    let mut others = Vec::new();
    for number in 0..4 * std::thread::available_parallelism().unwrap().get() {
        others.push(join(&format!("first-{number}")).await);
    }
    let before = descriptors();
    for number in 0..MEASURED {
        others.push(join(&format!("later-{number}")).await);
    }
    assert!(descriptors() < before + MEASURED * 3 / 2, "{before} have become {}", descriptors());

    let (root, _) = join("root").await;
    let (reader, mut permitted) = join("u").await;
    let as_root = showing("https://@0", "root");
    for (method, message) in [
        ("RoleAdd", "\n\x01r"),
        ("RoleGrantPermission", "\n\x01r\x12\x03\x12\x01k"),
        ("UserAdd", "\n\x01u\x12\x01w"),
        ("UserGrantRole", "\n\x01u\x12\x01r"),
    ] {
        assert_eq!(scene.grpc(&as_root, &format!("Auth/{method}"), message), Some(0), "{method}");
    }
    scene.switch_logins_on(&as_root);

    // This value fills a pipe several times.
    put(&root, "k", 900_000).await.unwrap();
    let events = permitted.next().await.unwrap().unwrap().events;
    assert!(events[0].kv.as_ref().unwrap().value == vec![7; 900_000]);
    let is_denied = async |client: &EtcdClient| {
        put(client, "k", 1).await.is_err_and(|error| format!("{error:#}").contains("permission denied"))
    };
    assert!(is_denied(&reader).await, "A7: a reader writes");
    for (stranger, watch) in &mut others {
        assert!(is_denied(stranger).await, "A7: a name without a user writes");
        let last = watch.next().await.ok().flatten();
        assert!(last.is_none_or(|it| it.canceled && it.events.is_empty()), "A7: it still watches");
    }

    assert_eq!(scene.grpc(&as_root, "Auth/AuthDisable", ""), Some(0));
    for (stranger, _) in &others {
        put(stranger, "other", 1).await.unwrap();
    }
}
