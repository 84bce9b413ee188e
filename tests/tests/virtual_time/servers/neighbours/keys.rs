//! The pool's certificates. A run has thousands of handshakes, so the keys are Ed25519, which is
//! the cheapest to sign and verify with.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, PKCS_ED25519};
use synod_link::{CA_FILE, GATEWAY, certified_name, holder};
use synod_protocol::{ClientId, Cluster};

use crate::seeds::folder;
use crate::servers::machine::Machine;

struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn create(file: &Path) -> Authority {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer =
            CertifiedIssuer::self_signed(params, KeyPair::generate_for(&PKCS_ED25519).unwrap()).unwrap();
        fs::write(file, issuer.pem()).unwrap();
        Authority(issuer)
    }

    /// A certificate and its key, as PEM.
    fn issue(&self, name: String) -> [String; 2] {
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let certificate = CertificateParams::new([name]).unwrap().signed_by(&key, &self.0).unwrap();
        [certificate.pem(), key.serialize_pem()]
    }
}

/// Writes the files that etcd's flags name.
pub(super) fn make_for_peers(hosts: &BTreeMap<u16, Machine>) {
    let authority = Authority::create(&folder().join("ca.crt"));
    for (id, machine) in hosts {
        let [certificate, key] = authority.issue(machine.host.address().to_string());
        fs::write(folder().join(format!("{id}.crt")), certificate).unwrap();
        fs::write(folder().join(format!("{id}.key")), key).unwrap();
    }
}

/// Writes the directory `keys` for a cluster file.
pub(super) fn make_for_file(cluster: &Cluster) {
    let directory = folder().join("keys");
    fs::create_dir_all(&directory).unwrap();
    let authority = Authority::create(&directory.join(CA_FILE));

    let nodes = cluster.nodes().map(|(node, _)| node).chain([ClientId(0).into()]);
    for holder in nodes.map(holder).chain([GATEWAY.into()]) {
        let text = authority.issue(certified_name(&holder, &cluster.name)).concat();
        let file = directory.join(format!("{holder}.pem"));
        fs::write(&file, text).unwrap();
        fs::set_permissions(file, Permissions::from_mode(0o600)).unwrap();
    }
}
