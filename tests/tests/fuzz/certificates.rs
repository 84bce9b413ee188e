//! Certificates and revocation lists, as strangers send them in a handshake.

use bolero::check;
use rcgen::{BasicConstraints, CertificateParams, CustomExtension, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::CertificateDer;
use synod_link::walk_der;

use crate::corpus::fuzz;
use crate::{RANDOM_INPUTS, within};

/// A client's certificate, an intermediate, and their authority. Stand-ins
/// leave out some bytes of each.
fn chain() -> [CertificateDer<'static>; 3] {
    let params = |name: &str, is_ca| {
        let mut params = CertificateParams::new(["*.etcd".to_string()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.custom_extensions.push(CustomExtension::from_oid_content(&[2, 5, 29, 54], vec![2, 1, 0]));
        params.is_ca = is_ca;
        (params, KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap())
    };
    let root = params("root", IsCa::Ca(BasicConstraints::Unconstrained));
    let middle = params("middle", IsCa::Ca(BasicConstraints::Constrained(0)));
    let client = params("client", IsCa::ExplicitNoCa);
    [(&client, &middle), (&middle, &root), (&root, &root)].map(|((own, key), (issuer, issuers_key))| {
        own.signed_by(key, &Issuer::from_params(issuer, issuers_key)).unwrap().into()
    })
}

/// No bytes can take the place of a certificate in a chain. No two sound ones meet, since
/// checking their signature would take most of the time.
#[test]
fn of_any_bytes() {
    let [client, middle, root] = chain();
    fuzz!("certificates__of_any_bytes", |bytes: &[u8]| {
        let any = CertificateDer::from(bytes);
        within((64 << 10) + 256 * bytes.len(), || {
            assert!(!walk_der(&[any.clone(), middle.clone()], &root));
            assert!(!walk_der(&[client.clone(), any.clone()], &root));
            assert!(!walk_der(std::slice::from_ref(&middle), &any));
        });
    });
}

/// A signature covers the bytes that a stand-in leaves out too, even if the sound certificate is
/// sent along.
#[test]
fn with_a_changed_byte() {
    let [client, middle, root] = chain();
    assert!(walk_der(&[client.clone(), middle.clone()], &root));
    check!().with_iterations(2 * RANDOM_INPUTS).with_type::<(u16, u8)>().for_each(|(offset, bits)| {
        let damage = |sound: &[u8]| {
            let mut bytes = sound.to_vec();
            bytes[usize::from(*offset) % sound.len()] ^= (*bits).max(1);
            CertificateDer::from(bytes)
        };
        assert!(!walk_der(&[damage(&client), client.clone(), middle.clone()], &root), "a forgery passes");
        assert!(!walk_der(&[client.clone(), damage(&middle)], &root), "a forgery passes");
        assert!(walk_der(&[client.clone(), damage(&middle), middle.clone()], &root), "a namesake hides it");
    });
}
