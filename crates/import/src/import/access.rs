//! Keeps an import from opening keys to everybody. An import doesn't copy users and roles, so if
//! etcd requires credentials, Synod must require them before it gets the first key.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use synod_client::{CallError, Client, Consistency, Failure, KeyRange, Refusal};
use synod_console::println;
use synod_gateway::api::etcdserverpb::{
    AuthUserListRequest, AuthUserListResponse, AuthenticateRequest, AuthenticateResponse,
};
use synod_gateway::convert::etcd_revision;
use synod_link::{CA_FILE, GATEWAY};
use synod_protocol::Cluster;
use synod_protocol::cluster::{OpenPort, Protection};
use tonic::Code;

use super::{destination, source};
use crate::etcd_client::EtcdClient;

/// How long to wait for a cluster that may not be formed yet.
const FORMED_TIMEOUT: Duration = Duration::from_secs(5);
const STEPS: &str = "hint: form the cluster with `synod admin form` if it is new. Then run `synod user add root --password`, \
     `synod user give root root` and `synod user login on`, and create etcd's other users and roles. None of this \
     affects the revisions. If you want an open store, add --without-authentication";

/// Returns why Synod must have authentication enabled to protect its keys as etcd does, if it must.
pub(super) async fn reason_for_login(source: &EtcdClient, cluster: &Cluster) -> Result<Option<&'static str>> {
    // etcd 3.4 lacks `AuthStatus`, and later versions allow it only for root. But every version
    // answers an empty login with an error that shows whether authentication is enabled.
    let path = "/etcdserverpb.Auth/Authenticate";
    let Err(error) = source.read::<_, AuthenticateResponse>(path, AuthenticateRequest::default()).await
    else {
        return Ok(Some("etcd accepts logins"));
    };

    match source::status(&error) {
        Some((_, text)) if text.contains("authentication is not enabled") => {
            let reason = "etcd is read with a client certificate, and Synod admits clients without one";
            Ok((source.has_certificate() && !requires_certificates(cluster)).then_some(reason))
        }
        Some((Code::InvalidArgument, _)) => Ok(Some("etcd has authentication enabled")),
        Some((Code::Unimplemented | Code::PermissionDenied | Code::Unauthenticated, _)) => {
            Ok(Some("etcd doesn't say whether it has authentication enabled"))
        }
        _ => Err(error).context("cannot find out whether etcd has authentication enabled"),
    }
}

/// Whether the members' ports and the gateways require a client certificate, as far as this host's
/// files show.
fn requires_certificates(cluster: &Cluster) -> bool {
    let gateways_do = match &cluster.gateway_tls {
        Some(directory) => {
            directory.join(CA_FILE).exists() || !directory.join(format!("{GATEWAY}.pem")).exists()
        }
        None => matches!(cluster.protection, Protection::Tls(_)),
    };
    gateways_do && !OpenPort::exists_in(cluster)
}

/// Checks that Synod doesn't serve keys without credentials for which etcd requires them.
#[derive(Debug)]
pub(super) struct AccessCheck {
    client: Client,
    /// Whether the user wants an open store.
    is_waived: bool,
    /// Whether Synod had authentication enabled when it was last asked.
    has_login: bool,
}

impl AccessCheck {
    /// Makes the first check.
    pub(super) async fn pass(
        client: &Client,
        source: &EtcdClient,
        keys: &KeyRange,
        is_waived: bool,
    ) -> Result<AccessCheck> {
        let mut check = AccessCheck { client: client.clone(), is_waived, has_login: false };
        let reason = if is_waived { None } else { reason_for_login(source, client.cluster()).await? };
        let asking = if reason.is_some() { client.with_deadline(FORMED_TIMEOUT) } else { client.clone() };

        check.has_login = match (asking.rights_of("", Consistency::Linearizable).await, reason) {
            (Ok(rights), _) => rights.login,
            // A loading cluster neither shows nor changes its users, so the import that began the
            // load has recorded the setting.
            (Err(CallError::Failed(Failure::Refused(Refusal::Restoring))), _) => {
                let id = source::header(source, keys, 0).await?.cluster_id;
                let begun = destination::imported(client).await;
                let has_login = begun.is_some_and(|it| {
                    it.checksum == destination::load_id(id, etcd_revision(it.revision), true)
                });
                if !has_login && let Some(reason) = reason {
                    bail!(
                        "{reason}, but the Synod cluster has an unfinished restore or import, during which \
                         authentication can't be enabled\nhint: import into a new cluster. Or stop the \
                         gateways, import with --without-authentication, and then enable authentication"
                    );
                }
                has_login
            }
            (Err(error), Some(reason)) => {
                bail!(
                    "{reason}, and Synod must have authentication enabled, but didn't answer: {error}\n{STEPS}"
                )
            }
            (Err(error), None) => return Err(error).context("the request to Synod failed"),
        };

        if reason.is_some() {
            check.check_etcd(source).await?;
        }
        Ok(check)
    }

    pub(super) fn has_login(&self) -> bool {
        self.has_login
    }

    /// Checks both stores again. Call it after reading keys from etcd, and before writing them.
    pub(super) async fn check(&mut self, source: &EtcdClient) -> Result<()> {
        if !self.is_waived {
            self.has_login = self.client.rights_of("", Consistency::Linearizable).await?.login;
        }
        self.check_etcd(source).await
    }

    /// Like [`AccessCheck::check`], for a Synod cluster that is loading and can't be asked.
    pub(super) async fn check_etcd(&self, source: &EtcdClient) -> Result<()> {
        if !self.is_waived
            && !self.has_login
            && let Some(reason) = reason_for_login(source, self.client.cluster()).await?
        {
            bail!(
                "{reason}, but authentication is disabled in Synod, so everybody who can reach Synod can \
                 read the keys there\n{STEPS}"
            );
        }
        Ok(())
    }
}

/// Prints how many of etcd's users have yet to be created in Synod.
pub(super) async fn report_missing_users(client: &Client, source: &EtcdClient) {
    // Either list may be unavailable, because it needs the role root.
    let Ok(own) = client.rights().await else { return };
    let listed = source.read("/etcdserverpb.Auth/UserList", AuthUserListRequest {}).await;
    let AuthUserListResponse { users, .. } = listed.unwrap_or_default();

    let missing = users.iter().filter(|user| !own.users.contains_key(*user)).count();
    if missing > 0 {
        println!(
            "Synod lacks {missing} of etcd's users. Create them and their roles with `synod user` and `synod \
             role` before clients move"
        );
    }
}

#[test]
fn every_port_must_require_a_certificate() {
    let members = synod_protocol::cluster::tables((1, 1, 1), |_| "127.0.0.1:1".into());
    let plain = Cluster::parse(&format!("name = 'test'\n{members}"), &[]).unwrap();
    let mut encrypted = plain.clone();
    encrypted.protection = Protection::Tls("keys".into());
    assert_eq!([&plain, &encrypted].map(requires_certificates), [false, true]);

    let directory = tempfile::tempdir().unwrap();
    let mut clusters = [plain, encrypted];
    clusters.iter_mut().for_each(|cluster| cluster.gateway_tls = Some(directory.path().into()));
    for (file, expected) in [("gateway.pem", [false, false]), (CA_FILE, [false, true])] {
        std::fs::write(directory.path().join(file), "").unwrap();
        assert_eq!(clusters.each_ref().map(requires_certificates), expected, "with {file}");
    }
}
