//! What `scripts/release.sh` packs, and what `deploy/` has for Kubernetes: services and pods find
//! all that they need.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::OnceLock;

use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use synod_tests::{DEADLINE, Daemons, bin_dir, command, new_folder};

use crate::readmes::{README, from_nothing};

/// A file of the project.
fn project(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

fn succeeds(command: &mut Command) -> String {
    let Output { status, stdout, stderr } = command.output().unwrap();
    let (stdout, stderr) = (String::from_utf8(stdout).unwrap(), String::from_utf8_lossy(&stderr));
    assert!(status.success(), "{command:?}: {stdout}{stderr}");
    stdout
}

/// The directory with a release of the programs under test, both packed and unpacked.
pub(crate) fn unpacked() -> &'static Path {
    static RELEASE: OnceLock<PathBuf> = OnceLock::new();
    RELEASE.get_or_init(make_release)
}

fn make_release() -> PathBuf {
    let folder = new_folder("release");
    let mut pack = Command::new(project("scripts/release.sh"));
    // Unoptimized programs are large, so they are compressed quickly.
    succeeds(pack.arg(bin_dir()).env("GZIP", "-1").env("CARGO_TARGET_DIR", &folder));
    let unpack = "sha256sum --quiet -c SHA256SUMS && tar xzf synod-*-linux.tar.gz --strip-components 1";
    let folder = folder.join("release-files");
    succeeds(Command::new("bash").args(["-c", unpack]).current_dir(&folder));
    folder
}

/// What systemd would run for a unit, with `root` for its `/`. Of a template, `instance`.
fn service(root: &Path, unit: &str, instance: &str) -> Command {
    let file = root.join("lib/systemd/system").join(unit);
    let name = unit.trim_end_matches(".service").trim_end_matches('@');
    let text = std::fs::read_to_string(file).unwrap().replace("%p", name).replace("%i", instance);
    let values = |key: &'static str| {
        let values = text.lines().filter_map(move |line| line.strip_prefix(key));
        values.flat_map(str::split_whitespace)
    };
    let mut words = values("ExecStart=/usr/local/");
    let mut command = Command::new(root.join(words.next().unwrap()));
    command.args(words);
    for (variable, path) in values("Environment=").map(|setting| setting.split_once("=/").unwrap()) {
        command.env(variable, root.join(path));
    }
    command
}

/// Processes that end with the test.
struct Running(Vec<Child>);

impl Drop for Running {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // One that has ended is reaped all the same.
            let _ended = child.kill();
            let _reaped = child.wait();
        }
    }
}

#[test]
fn the_services_of_a_release_form_a_cluster_and_say_when_they_are_ready() {
    let root = unpacked();
    assert!(root.join("share/synod/docs/install.md").is_file());
    let architecture = std::fs::read_to_string(root.join("share/synod/docs/architecture.md")).unwrap();
    assert!(architecture.contains("safe_value.rs") && !architecture.contains("../../crates"));
    let sections = succeeds(Command::new("readelf").arg("-SW").arg(root.join("bin/synod")));
    assert!(sections.contains(".gnu_debuglink") && !sections.contains(".symtab"), "{sections}");
    let config = r#"tar xOf synod-*-image.tar "./$(tar xOf synod-*-image.tar ./manifest.json | grep -om1 'blobs[^"]*')""#;
    let image: Value =
        serde_json::from_str(&succeeds(Command::new("bash").args(["-c", config]).current_dir(root))).unwrap();
    assert_eq!(image["config"]["WorkingDir"], "/home/synod", "only there may its user write");
    assert_eq!(image["config"]["Cmd"], serde_json::json!(["synod-server"]));
    assert!(image["config"]["Entrypoint"].is_null(), "a container's command names its program");
    let layer = image["rootfs"]["diff_ids"][0].as_str().unwrap().replace(':', "/");
    let etcd = format!(
        "tar xOf synod-*-image.tar ./blobs/{layer} | tar xf - usr/local/bin/{{etcd,synod-server}} && usr/local/bin/etcd --version"
    );
    assert!(succeeds(Command::new("bash").args(["-c", &etcd]).current_dir(root)).starts_with("etcd Version"));
    assert!(!root.join("bin/etcd").exists(), "the archive hides no real etcd");
    let daemons = Daemons::prepare("services", (3, 2, 2), "");
    std::fs::create_dir_all(root.join("etc/synod")).unwrap();
    std::fs::copy(&daemons.file, root.join("etc/synod/cluster.toml")).unwrap();
    // An abstract socket. The test of a process that still loads has one with a path.
    let name = format!("synod-test-{:016x}", rand::random::<u64>());
    let notify_socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    notify_socket.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut running = Running(Vec::new());
    let units = [
        ("synod-acceptor@.service", "1"),
        ("synod-server.service", ""),
        ("synod-acceptor@.service", "3"),
        ("synod-proposer@.service", "1"),
        ("synod-learner@.service", "1"),
        ("synod-gateway.service", ""),
    ];
    for (unit, instance) in units {
        let mut service = service(root, unit, instance);
        if unit == "synod-gateway.service" {
            service.args(["--listen", "127.0.0.1:0"]);
        } else if unit == "synod-server.service" {
            service.env("SYNOD_ID", "2");
        }
        let log = File::create(root.join(format!("{unit}{instance}.log"))).unwrap();
        service
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .current_dir(root)
            .env("NOTIFY_SOCKET", format!("@{name}"));
        running.0.push(service.spawn().unwrap());
        let mut state = [0; 64];
        while !state.starts_with(b"READY=1\n") {
            let length =
                notify_socket.recv(&mut state).unwrap_or_else(|error| panic!("{unit} isn't ready: {error}"));
            assert!(matches!(&state[..length], b"READY=1\n" | b"EXTEND_TIMEOUT_USEC=60000000\n"), "{unit}");
        }
    }
    let synod = |arguments: &[&str]| {
        let cluster = root.join("etc/synod/cluster.toml");
        succeeds(Command::new(root.join("bin/synod")).args(arguments).env("SYNOD_CLUSTER", cluster))
    };
    synod(&["admin", "form"]);
    synod(&["put", "greeting", "hello"]);
    assert_eq!(synod(&["get", "greeting"]), "hello");
    drop(running);

    // The same archive, as the README uses it.
    let unpack = README.split('`').find(|code| code.starts_with("tar ")).unwrap().replace("/usr/local", "~");
    from_nothing("readme-archive", &format!("ln -s '{}'/*.gz .\n{unpack}", root.display()));
}

#[test]
fn a_release_has_the_licences_of_what_it_links() {
    let licences = unpacked().join("share/synod/licenses");
    let index = std::fs::read_to_string(licences.join("INDEX")).unwrap();
    let version_of =
        |name| index.lines().find_map(|line| line.strip_prefix(&format!("{name} v"))?.split(' ').next());

    for (name, file, words) in [
        ("tokio", "LICENSE", "Permission is hereby granted"),
        ("imbl", "LICENCE.md", "Mozilla Public License"),
        ("aws-lc-sys", "aws-lc/LICENSE", "OpenSSL"),
    ] {
        let path = licences.join(format!("{name}-{}/{file}", version_of(name).unwrap()));
        assert!(std::fs::read_to_string(path).unwrap().contains(words), "{name}");
    }
    assert_eq!(version_of("bolero"), None, "only tests link it");
}

/// The object in `document`, which has no field that Kubernetes doesn't know.
fn object<T: DeserializeOwned + Serialize>(document: &Value) -> T {
    let object: T = serde_json::from_value(document.clone()).unwrap();
    assert_eq!(serde_json::to_value(&object).unwrap(), *document);
    object
}

#[test]
fn kubernetes_knows_every_field_and_synod_every_flag() {
    let text = std::fs::read_to_string(project("deploy/kubernetes/synod.yaml")).unwrap();
    let documents: Vec<Value> = serde_saphyr::from_multiple(&text).unwrap();
    let (mut pods, mut gateways) = (Vec::new(), None);
    for document in &documents {
        match document["kind"].as_str().unwrap() {
            "Service" if document["metadata"]["name"] == "etcd" => {
                gateways = object::<Service>(document).spec.unwrap().selector;
            }
            "Service" => drop(object::<Service>(document)),
            "PodDisruptionBudget" => drop(object::<PodDisruptionBudget>(document)),
            "StatefulSet" => pods.push(object::<StatefulSet>(document).spec.unwrap().template),
            "Deployment" => pods.push(object::<Deployment>(document).spec.unwrap().template),
            other => panic!("{other} isn't looked at"),
        }
    }
    let mut commands = BTreeSet::new();
    for pod in pods {
        let is_in_service = pod.metadata.unwrap().labels == gateways;
        for container in pod.spec.unwrap().containers {
            assert_eq!(is_in_service, container.name == "gateway", "only gateways decide on their Service");
            let requests = container.resources.unwrap().requests.unwrap();
            assert!(requests.keys().eq(["cpu", "memory"]), "{}", container.name);
            commands.insert(container.command.unwrap());
        }
    }
    assert_eq!(commands.len(), 4);
    for words in commands {
        // Flags before --help are read.
        succeeds(command(&words[0]).args(&words[1..]).arg("--help").stdin(Stdio::null()));
    }

    let certificates = new_folder("kubernetes").join("keys");
    let cluster = project("deploy/kubernetes/cluster.toml");
    let mut make = command("synod");
    succeeds(make.args(["admin", "certificates"]).arg(&certificates).arg("--cluster").arg(cluster));
    let files = std::fs::read_dir(&certificates).unwrap().map(|file| file.unwrap().file_name());
    let made: BTreeSet<String> = files.map(|name| format!("keys/{}", name.into_string().unwrap())).collect();
    let text = std::fs::read_to_string(project("deploy/kubernetes/kustomization.yaml")).unwrap();
    let shared: Value = serde_saphyr::from_str(&text).unwrap();
    let shared = shared["secretGenerator"][0]["files"].as_array().unwrap().iter();
    let mut shared: BTreeSet<String> = shared.map(|file| file.as_str().unwrap().into()).collect();
    assert!(
        shared.remove("cluster.toml") && shared.insert("keys/ca.key".into()),
        "the authority's key stays"
    );
    assert_eq!(shared, made);
}
