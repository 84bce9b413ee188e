//! Members with the operator's certificates, where one authority signs clients and peers.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod,
    KeyPair, RevokedCertParams, date_time_ymd,
};
use rustls::crypto::aws_lc_rs::{cipher_suite, default_provider};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedCipherSuite};
use synod_tests::{Block, DEADLINE, command, new_folder};

use super::{Process, run, until};

struct Authority {
    folder: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new(folder: &Path) -> Authority {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        std::fs::write(folder.join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        Authority { folder: folder.into(), issuer: Issuer::new(params, key) }
    }

    /// Writes a certificate and its key into one file.
    fn issue(&self, file: &str, serial: u64, common_name: &str, host: &str) {
        let mut params = CertificateParams::new([host.to_string()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.serial_number = Some(serial.into());
        let key = KeyPair::generate().unwrap();
        let text = params.signed_by(&key, &self.issuer).unwrap().pem() + &key.serialize_pem();
        std::fs::write(self.folder.join(file), text).unwrap();
    }

    fn revoke(&self, serial: u64) {
        let revoked = RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: serial.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        std::fs::write(self.folder.join("crl.pem"), list.signed_by(&self.issuer).unwrap().pem().unwrap())
            .unwrap();
    }

    /// Whether a port answers a probe from a caller with this certificate and only this suite.
    fn answers(&self, address: &str, file: &str, suite: SupportedCipherSuite) -> bool {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.folder.join("ca.pem")).unwrap()).unwrap();
        let own = self.folder.join(file);
        let provider = rustls::crypto::CryptoProvider { cipher_suites: vec![suite], ..default_provider() };
        let mut config = ClientConfig::builder_with_provider(provider.into())
            .with_protocol_versions(&[suite.version()])
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(
                vec![CertificateDer::from_pem_file(&own).unwrap()],
                PrivateKeyDer::from_pem_file(&own).unwrap(),
            )
            .unwrap();
        config.alpn_protocols = vec![b"http/1.1".into()];
        let socket = TcpStream::connect(address).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        let session = ClientConnection::new(Arc::new(config), socket.peer_addr().unwrap().ip().into());
        let mut stream = StreamOwned::new(session.unwrap(), socket);
        let mut status = [0; 12];
        stream
            .write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
            .and_then(|()| stream.read_exact(&mut status))
            .is_ok()
    }

    /// Whether the `synod` command may write with this certificate.
    fn is_operator(&self, file: &str) -> bool {
        let keys = self.folder.join(format!("{file}.keys"));
        std::fs::create_dir_all(&keys).unwrap();
        std::fs::write(
            keys.join("external.toml"),
            format!("identity = ['{file}', '{file}']\nauthority = 'ca.pem'"),
        )
        .unwrap();
        let put = format!("put a b --cluster m1/member/cluster.toml --tls {file}.keys --deadline-ms 3s");
        run(command("synod"), &self.folder, &put).0
    }
}

#[test]
fn a_peer_must_name_its_host_and_no_flag_of_tls_is_ignored() {
    let folder = new_folder("peer-certificates");
    let ports = Block::claim();
    let addresses = Vec::from_iter(ports.addresses());
    let authority = Authority::new(&folder);
    authority.issue("m1.pem", 1, "peer", "127.0.0.1");
    authority.issue("m2.pem", 2, "peer", "127.0.0.1");
    authority.issue("client.pem", 3, "peer", "app.example");
    authority.issue("namesake.pem", 4, "other", "127.0.0.1");
    authority.issue("spare.pem", 200, "peer", "127.0.0.1");
    authority.revoke(99);
    let on_host = |address: &str, number| address.replace("127.0.0.1", &format!("127.0.0.{number}"));
    let start = |number| {
        let files = |prefix| {
            format!(
                "--{prefix}cert-file m{number}.pem --{prefix}key-file m{number}.pem --{prefix}trusted-ca-file ca.pem"
            )
        };
        let flags = format!(
            "--initial-cluster m1=https://{},m2=https://{} --listen-client-urls https://{} {} {} --peer-cert-allowed-cn peer \
             --client-crl-file crl.pem --peer-crl-file crl.pem --tls-max-version TLS1.2 \
             --cipher-suites TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305,TLS_RSA_WITH_AES_128_GCM_SHA256",
            addresses[0],
            on_host(&addresses[0], 2),
            on_host(&addresses[1], number),
            files(""),
            files("peer-"),
        );
        Process::like_etcd(&folder, &format!("m{number}"), &flags)
    };
    let members = [1, 2].map(start);
    members[0].wait_for("doesn't name the host 127.0.0.2");
    authority.issue("m2.pem", 5, "peer", "127.0.0.2");
    members.iter().for_each(Process::ready);

    let allowed = cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256;
    let at_both = |file, suite| [0, 1].map(|port| authority.answers(&addresses[port], file, suite));
    assert_eq!(at_both("spare.pem", allowed), [true, true]);
    assert_eq!(at_both("client.pem", allowed), [false, true], "a client has a peer's rights");
    assert_eq!(at_both("namesake.pem", allowed), [false, true]);
    assert_eq!(at_both("spare.pem", cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256), [false, false]);
    assert_eq!(at_both("spare.pem", cipher_suite::TLS13_AES_128_GCM_SHA256), [false, false]);
    until("an operator's put", || authority.is_operator("spare.pem"));
    assert!(!authority.is_operator("client.pem"), "a client has an operator's rights");
    authority.revoke(200);
    assert_eq!(at_both("spare.pem", allowed), [false, false]);
    assert!(run(command("synod"), &folder, "backup copy --cluster m2/member/cluster.toml").0);
    drop(members);
    std::fs::remove_dir_all(folder).unwrap();
}
