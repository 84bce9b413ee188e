//! The files that a fleet's processes have on disk: cluster files and certificates.

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use synod_protocol::Cluster;
use synod_protocol::cluster::Protection;

use crate::seeds::folder;

/// The text of a cluster file with the members and the certificates of `cluster`.
pub(super) fn text_of(cluster: &Cluster) -> String {
    let mut text = format!("name = {:?}\ngateways = {:?}\n", cluster.name, cluster.gateways);
    if let Protection::Tls(directory) = &cluster.protection {
        writeln!(text, "tls = {directory:?}").unwrap();
    }
    writeln!(text, "[tuning]\nsegment_bytes = {}", cluster.tuning.segment_bytes).unwrap();

    for (node, address) in cluster.nodes() {
        let name = node.to_string();
        let table = match &name[..1] {
            "a" => "acceptors",
            "p" => "proposers",
            _ => "learners",
        };
        writeln!(text, "[[{table}]]\nid = {}\naddress = {address:?}", &name[1..]).unwrap();
    }
    text
}

fn issued_by(authority: &str) -> PathBuf {
    folder().join(format!("{authority}-ca"))
}

/// Makes two sets of certificates for `cluster`, from the old CA and from the new one.
pub(super) fn make_authorities(cluster: &Cluster) {
    for authority in ["old", "new"] {
        synod_admin::certificates::make(cluster, &issued_by(authority), SystemTime::now()).unwrap();
    }
}

/// A new directory with the certificates of the old CA.
pub(super) fn install_certificates(owner: &str) -> Protection {
    let directory = folder().join(format!("keys-{owner}"));
    fs::create_dir_all(&directory).unwrap();
    for file in issued_by("old").read_dir().unwrap().map(Result::unwrap) {
        fs::copy(file.path(), directory.join(file.file_name())).unwrap();
    }
    Protection::Tls(directory)
}

fn keys_of(cluster: &Cluster) -> &Path {
    let Protection::Tls(directory) = &cluster.protection else { panic!("the fleet isn't encrypted") };
    directory
}

/// The first step of a change of the CA: the owner of this cluster file trusts both.
pub(super) fn trust_both(cluster: &Cluster) {
    let both = ["old", "new"].map(|it| fs::read_to_string(issued_by(it).join("ca.pem")).unwrap());
    let staged = keys_of(cluster).join("ca.staged");
    fs::write(&staged, both.concat()).unwrap();
    fs::rename(staged, keys_of(cluster).join("ca.pem")).unwrap();
}

/// The second step, which is safe only once everybody trusts both.
pub(super) fn renew(cluster: &Cluster, holder: &str) {
    let name = format!("{holder}.pem");
    let staged = keys_of(cluster).join("certificate.staged");
    fs::copy(issued_by("new").join(&name), &staged).unwrap();
    fs::rename(staged, keys_of(cluster).join(name)).unwrap();
}
