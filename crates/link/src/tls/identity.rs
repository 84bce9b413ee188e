//! Determines the identity of a gateway's client from its certificate.
//!
//! A certificate can identify a Synod user by a special DNS name. Such a name counts only if
//! Synod's own CA issued the certificate. Another CA may sign any DNS name without intending it to
//! identify a user.

use rustls::pki_types::{CertificateDer, UnixTime};
use synod_protocol::rights::Actor;
use synod_protocol::{ClientId, Cluster};

use super::der::Parts;
use super::{GATEWAY, certificates, certified_name, common_name, credentials, has_name, holder, user};

/// The identity that a client has proved in a gateway's TLS handshake.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientIdentity {
    /// The port doesn't require a certificate.
    NoCertificate,
    /// The client has this cluster's `client.pem`, which grants full access.
    Operator,
    /// The client has the certificate of this user of the cluster.
    User(String),
    /// The client's certificate is from the separate CA for etcd clients (the setting
    /// `gateway_tls`), and has this common name.
    Subject(Option<String>),
    /// The cluster's CA signed the client's certificate, but the certificate is for a Synod process
    /// or for another cluster.
    Foreign,
}

impl ClientIdentity {
    /// The identity of a client with this chain, on an encrypted connection.
    pub(crate) fn of(chain: &[CertificateDer<'_>], cluster: &Cluster) -> ClientIdentity {
        let certificate = chain.first();
        if let Some(user) = certificate.and_then(|certificate| user(certificate, &cluster.name))
            && is_of_own_authority(chain, cluster)
        {
            return ClientIdentity::User(user);
        }

        let operator = certified_name(&holder(ClientId(0).into()), &cluster.name);
        match (certificate, &cluster.gateway_tls) {
            (None, Some(_)) => ClientIdentity::NoCertificate,
            (Some(certificate), Some(_)) => ClientIdentity::Subject(common_name(certificate)),
            (Some(certificate), None) if has_name(certificate, &operator) => ClientIdentity::Operator,
            (_, None) => ClientIdentity::Foreign,
        }
    }

    /// The identity under which the client's permissions are checked, if the certificate names a
    /// user. A `Foreign` certificate maps to a user that can't exist, and so has no permissions.
    pub(crate) fn actor(self) -> Option<Actor> {
        match self {
            ClientIdentity::NoCertificate | ClientIdentity::Operator | ClientIdentity::Subject(None) => None,
            ClientIdentity::User(user) => Some(Actor::User(user)),
            ClientIdentity::Subject(Some(user)) => Some(Actor::Login { user, since: None }),
            ClientIdentity::Foreign => Some(Actor::User(String::new())),
        }
    }
}

/// Whether a verified chain comes from a CA that Synod created. That is so in any of these cases:
///
/// - `gateway_tls` isn't set, so the handshake has verified the chain against the cluster's CA.
/// - The cluster's own CA has issued the chain.
/// - The chain has the same issuer as the gateway's certificate, and Synod generated that
///   certificate, as its DNS name shows.
fn is_of_own_authority(chain: &[CertificateDer<'_>], cluster: &Cluster) -> bool {
    let Some(directory) = &cluster.gateway_tls else { return true };
    if let Ok(Some(own)) = credentials(cluster, &holder(ClientId(0).into()))
        && !own.is_external()
        && own.verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()).is_ok()
    {
        return true;
    }

    let issuer = |one: &CertificateDer<'_>| Parts::of(one).map(|one| one.issuer.value().to_vec());
    certificates(&directory.join(GATEWAY).with_extension("pem")).is_ok_and(|own| {
        has_name(&own[0], &certified_name(GATEWAY, &cluster.name)) && issuer(&own[0]) == issuer(&chain[0])
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    /// The actor that a gateway derives from a certificate with this common name and DNS name.
    fn actor_with(subject: &str, name: &str, is_etcds: bool) -> Option<Actor> {
        let mut params = CertificateParams::new([name.to_string()]).unwrap();
        params.distinguished_name = Default::default();
        params.distinguished_name.push(DnType::CommonName, subject);
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let mut cluster = Cluster::parse(
            "name = \"test\"\n[[acceptors]]\nid = 1\naddress = \"127.0.0.1:1\"\n[[proposers]]\nid = 1\naddress = \"127.0.0.1:2\"\n\
             [[learners]]\nid = 1\naddress = \"127.0.0.1:3\"\n",
            &[],
        )
        .unwrap();
        cluster.gateway_tls = is_etcds.then(Default::default);
        ClientIdentity::of(&[certificate.der().clone()], &cluster).actor()
    }

    #[test]
    fn a_common_name_is_a_user_only_where_etcds_certificates_are_trusted() {
        let (own, etcds) = ("app.client.test.synod.internal", "example.com");
        let app = Some(Actor::User("app".into()));
        let ann = Some(Actor::Login { user: "ann".into(), since: None });
        let foreign = Some(Actor::User(String::new()));
        for (name, is_etcds, expected) in [
            (own, false, &app),
            (own, true, &ann),
            (etcds, false, &foreign),
            (etcds, true, &ann),
            ("client.test.synod.internal", false, &None),
            ("app.client.other.synod.internal", false, &foreign),
            ("client.other.synod.internal", false, &foreign),
            ("a1.test.synod.internal", false, &foreign),
        ] {
            assert_eq!(&actor_with("ann", name, is_etcds), expected, "{name}, {is_etcds}");
        }
    }
}
