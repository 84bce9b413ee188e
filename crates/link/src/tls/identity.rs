//! Determines the identity of a gateway's client from its certificate.
//!
//! A certificate can identify a Synod user by a special DNS name. Such a name counts only if
//! Synod's own CA issued the certificate. Another CA may sign any DNS name without intending it to
//! identify a user.
//!
//! The members' CA may also sign for other clusters and applications, as a shared issuer of
//! cert-manager does. So a certificate from that CA counts only if it has one of this cluster's
//! names.

use rustls::pki_types::{CertificateDer, UnixTime};
use synod_protocol::advice::LIKE_ETCD;
use synod_protocol::rights::Actor;
use synod_protocol::{ClientId, Cluster};

use super::der::Parts;
use super::restrictions::{host_of, nodes_named};
use super::{
    ALLOW_FOREIGN_CERTIFICATES, GATEWAY, certificates, certified_name, common_name, credentials, dns_names,
    has_name, holder, is_allowed, user,
};

/// The identity that a client has proved in a gateway's TLS handshake.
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
    /// The cluster's CA signed the client's certificate, but the certificate is for a Synod
    /// process, another cluster or another application.
    Foreign,
}

impl ClientIdentity {
    /// The identity of a client with this chain, on an encrypted connection.
    pub(crate) fn of(chain: &[CertificateDer<'_>], cluster: &Cluster) -> ClientIdentity {
        let Some(certificate) = chain.first() else {
            let has_own_directory = cluster.gateway_tls.is_some();
            return if has_own_directory { ClientIdentity::NoCertificate } else { ClientIdentity::Foreign };
        };

        let is_from_shared_ca = is_of_shared_authority(chain, cluster);
        if is_from_shared_ca && is_for_other_namespace(certificate, cluster) {
            return ClientIdentity::Foreign;
        }
        if let Some(user) = user(certificate, &cluster.name)
            && (is_from_shared_ca || is_of_own_authority(chain, cluster))
        {
            return ClientIdentity::User(user);
        }

        let operator = ClientId(0).into();
        let is_operator = has_name(certificate, &certified_name(&holder(operator), &cluster.name));
        if cluster.gateway_tls.is_none() {
            return if is_operator { ClientIdentity::Operator } else { ClientIdentity::Foreign };
        }

        // A certificate that names a member's host has full access at the members' ports anyway.
        if is_from_shared_ca && !is_operator && nodes_named(certificate, cluster, operator).is_empty() {
            return ClientIdentity::Foreign;
        }
        ClientIdentity::Subject(common_name(certificate))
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

/// Whether a verified chain comes from the members' external CA, which may sign for others too. In
/// etcd mode, etcd's flags decide whom that CA admits.
fn is_of_shared_authority(chain: &[CertificateDer<'_>], cluster: &Cluster) -> bool {
    if cluster.name == LIKE_ETCD || is_allowed(ALLOW_FOREIGN_CERTIFICATES) {
        return false;
    }
    let Ok(Some(own)) = credentials(cluster, &holder(ClientId(0).into())) else { return false };
    own.is_external() && own.verify_peer(chain, None, UnixTime::now()).is_ok()
}

/// Whether the Helm chart requested this certificate for a user in another Kubernetes namespace,
/// whose cluster may have the same name. Such a certificate also has the name `user-of.DOMAIN`,
/// where `DOMAIN` is that of its cluster's pods.
fn is_for_other_namespace(certificate: &CertificateDer<'_>, cluster: &Cluster) -> bool {
    let pod = cluster.nodes().map(|(_, address)| host_of(address)).find(|host| host.ends_with(".svc"));
    let Some((_, own)) = pod.and_then(|host| host.split_once('.')) else { return false };
    dns_names(certificate).iter().filter_map(|name| name.strip_prefix("user-of.")).any(|domain| domain != own)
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
    fn a_users_certificate_is_bound_to_the_namespace_that_it_names() {
        let members = synod_protocol::cluster::tables((1, 1, 1), |_| "db-1.db-members.prod.svc:1".into());
        let cluster = Cluster::parse(&format!("name = 'db'\n{members}"), &[]).unwrap();
        let is_foreign = |name: &str| {
            let names = ["app.client.db.synod.internal", name].map(String::from);
            is_for_other_namespace(rcgen::generate_simple_self_signed(names).unwrap().cert.der(), &cluster)
        };
        let names = ["user-of.db-members.staging.svc", "user-of.db-members.prod.svc", "app.staging.svc"];
        assert_eq!(names.map(is_foreign), [true, false, false]);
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
