//! etcd's Auth service: users, roles and their permissions.
//!
//! The cluster stores the rights and enforces them (A7). The gateway only translates the requests,
//! hashes passwords and issues tokens; see [`crate::authentication`].

use synod_client::rights::{Access, Rights, RightsChange, Secret};
use synod_client::{CallError, Client, Consistency, Failure, Refusal};
use synod_protocol::cluster::OpenPort;
use synod_protocol::command::Operation;
use synod_protocol::wire;
use tonic::{Code, Status};

use crate::api::authpb::Permission;
use crate::api::authpb::permission::Type;
use crate::api::etcdserverpb as api;
use crate::api::etcdserverpb::ResponseHeader;
use crate::authentication::password;
use crate::authentication::{TokenPolicy, token};
use crate::context::CallContext;
use crate::convert::{key_range, parse_enum, permission};
use crate::error::EtcdError;

impl CallContext {
    async fn change_rights(&self, change: RightsChange) -> Result<Option<ResponseHeader>, EtcdError> {
        self.check_subject().await?;
        self.write(Operation::Rights { change: wire::encode_opaque(&change) }).await
    }

    /// The hash to store for a request's `password` and `hashedPassword`. As in etcd, the first
    /// wins if both are given.
    ///
    /// Hashing is expensive, so the caller is authorized first, with an invalid change: root is
    /// told that the change is invalid, and every other caller is denied.
    async fn password_hash(&self, password: String, hashed_password: &str) -> Result<Secret, EtcdError> {
        self.check_subject().await?;
        match self.client.change_rights(RightsChange::AddRole { role: String::new() }).await {
            Ok(()) | Err(CallError::Failed(Failure::Refused(Refusal::Unfit(_)))) => {
                if password.is_empty() && !hashed_password.is_empty() {
                    return password::from_hashed(hashed_password);
                }
                password::hash(password).await
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) async fn auth_enable(
        &self,
        api::AuthEnableRequest {}: api::AuthEnableRequest,
    ) -> Result<api::AuthEnableResponse, EtcdError> {
        // Enabling it again changes nothing, and the setup scripts of running clusters do that.
        let allowed = std::env::var_os(OpenPort::VARIABLE);
        if let Err(refusal) = OpenPort::check(self.admin_client.cluster(), allowed.as_deref())
            && !self.admin_client.rights_of("", Consistency::Linearizable).await?.login
        {
            let text = format!(
                "{refusal}; set `tls` in the cluster file, or accept that risk by starting this server or \
                 gateway with {}=1",
                OpenPort::VARIABLE
            );
            return Err(EtcdError::new(Code::FailedPrecondition, &text));
        }

        Ok(api::AuthEnableResponse { header: self.change_rights(Client::login_switch(true)).await? })
    }

    pub(crate) async fn auth_disable(
        &self,
        api::AuthDisableRequest {}: api::AuthDisableRequest,
    ) -> Result<api::AuthDisableResponse, EtcdError> {
        Ok(api::AuthDisableResponse { header: self.change_rights(Client::login_switch(false)).await? })
    }

    pub(crate) async fn auth_status(
        &self,
        api::AuthStatusRequest {}: api::AuthStatusRequest,
    ) -> Result<api::AuthStatusResponse, EtcdError> {
        let Rights { login: enabled, changes, .. } =
            self.admin_client.rights_of("", Consistency::Linearizable).await?;
        let header = self.header(self.current_revision().await?);
        // etcd's auth revision starts at 1.
        Ok(api::AuthStatusResponse { header, enabled, auth_revision: changes + 1 })
    }

    pub(crate) async fn authenticate(
        &self,
        request: api::AuthenticateRequest,
    ) -> Result<api::AuthenticateResponse, EtcdError> {
        let rights = self.admin_client.rights_of(&request.name, Consistency::Linearizable).await?;
        if !rights.login {
            return Err(EtcdError::new(Code::FailedPrecondition, "authentication is not enabled"));
        }

        let api::AuthenticateRequest { name, password } = request;
        let auth_failed = || EtcdError::invalid("authentication failed, invalid user ID or password");
        let stored = rights.users.get(&name).and_then(|user| user.password.clone());
        let verify = password::verify(password.clone(), stored.clone());
        if !self
            .logins
            .rate_limiter()
            .check_password(&self.limiter, &name, (&password, &stored), verify)
            .await?
        {
            return Err(auth_failed());
        }
        if self.logins.policy() == TokenPolicy::VerifyOnly {
            return Err(EtcdError::Other(Status::unknown(
                "auth: token signing attempted with verify-only key",
            )));
        }
        self.logins.bcrypt_cache().record(&self.admin_client, &name, stored, password).await;

        // A gateway that has just started must learn the others' keys, and publish its own.
        let poller = self.membership.poller();
        poller.refresh().await;
        let cluster = poller.cluster().await?;
        let has_end = self.logins.policy() == TokenPolicy::Fixed;
        let fixed_ttl_s = has_end.then(|| self.membership.settings().auth_token_ttl);
        let token = token::issue(&name, &rights, cluster, &poller.key_ring().keys()[0], fixed_ttl_s)
            .ok_or_else(auth_failed)?;
        Ok(api::AuthenticateResponse { header: self.header(self.current_revision().await?), token })
    }

    pub(crate) async fn user_add(
        &self,
        request: api::AuthUserAddRequest,
    ) -> Result<api::AuthUserAddResponse, EtcdError> {
        let api::AuthUserAddRequest { name: user, password, options, hashed_password } = request;
        let plaintext = password.clone();
        let password = match options.is_some_and(|options| options.no_password) {
            true => None,
            false => Some(self.password_hash(password, &hashed_password).await?),
        };
        let header = self
            .change_rights(RightsChange::AddUser { user: user.clone(), password: password.clone() })
            .await?;
        self.logins.bcrypt_cache().record(&self.admin_client, &user, password, plaintext).await;
        Ok(api::AuthUserAddResponse { header })
    }

    pub(crate) async fn user_get(
        &self,
        request: api::AuthUserGetRequest,
    ) -> Result<api::AuthUserGetResponse, EtcdError> {
        let (mut rights, is_root) = self.rights().await?;
        let Some(user) = rights.users.remove(&request.name) else {
            return Err(if is_root { EtcdError::no_user() } else { EtcdError::Denied });
        };
        let header = self.header(self.current_revision().await?);
        Ok(api::AuthUserGetResponse { header, roles: user.roles.into_iter().collect() })
    }

    pub(crate) async fn user_list(
        &self,
        api::AuthUserListRequest {}: api::AuthUserListRequest,
    ) -> Result<api::AuthUserListResponse, EtcdError> {
        let users = self.check_root().await?.users.into_keys().collect();
        Ok(api::AuthUserListResponse { header: self.header(self.current_revision().await?), users })
    }

    pub(crate) async fn user_delete(
        &self,
        request: api::AuthUserDeleteRequest,
    ) -> Result<api::AuthUserDeleteResponse, EtcdError> {
        let header = self.change_rights(RightsChange::RemoveUser { user: request.name }).await?;
        Ok(api::AuthUserDeleteResponse { header })
    }

    pub(crate) async fn user_change_password(
        &self,
        request: api::AuthUserChangePasswordRequest,
    ) -> Result<api::AuthUserChangePasswordResponse, EtcdError> {
        let api::AuthUserChangePasswordRequest { name: user, password: plaintext, hashed_password } = request;
        // As in etcd, a change without a password leaves the user unable to log in.
        let password = if plaintext.is_empty() && hashed_password.is_empty() {
            None
        } else {
            Some(self.password_hash(plaintext.clone(), &hashed_password).await?)
        };

        let change = RightsChange::SetPassword { user: user.clone(), password: password.clone() };
        let header = self.change_rights(change).await?;
        self.logins.bcrypt_cache().record(&self.admin_client, &user, password, plaintext).await;
        Ok(api::AuthUserChangePasswordResponse { header })
    }

    pub(crate) async fn user_grant_role(
        &self,
        api::AuthUserGrantRoleRequest { user, role }: api::AuthUserGrantRoleRequest,
    ) -> Result<api::AuthUserGrantRoleResponse, EtcdError> {
        Ok(api::AuthUserGrantRoleResponse {
            header: self.change_rights(RightsChange::Give { user, role }).await?,
        })
    }

    pub(crate) async fn user_revoke_role(
        &self,
        api::AuthUserRevokeRoleRequest { name: user, role }: api::AuthUserRevokeRoleRequest,
    ) -> Result<api::AuthUserRevokeRoleResponse, EtcdError> {
        Ok(api::AuthUserRevokeRoleResponse {
            header: self.change_rights(RightsChange::Take { user, role }).await?,
        })
    }

    pub(crate) async fn role_add(
        &self,
        request: api::AuthRoleAddRequest,
    ) -> Result<api::AuthRoleAddResponse, EtcdError> {
        Ok(api::AuthRoleAddResponse {
            header: self.change_rights(RightsChange::AddRole { role: request.name }).await?,
        })
    }

    pub(crate) async fn role_get(
        &self,
        request: api::AuthRoleGetRequest,
    ) -> Result<api::AuthRoleGetResponse, EtcdError> {
        let (mut rights, is_root) = self.rights().await?;
        let Some(grants) = rights.roles.remove(&request.role) else {
            return Err(if is_root { EtcdError::no_role() } else { EtcdError::Denied });
        };
        let perm = grants.iter().map(|(keys, access)| permission(keys, *access)).collect();
        Ok(api::AuthRoleGetResponse { header: self.header(self.current_revision().await?), perm })
    }

    pub(crate) async fn role_list(
        &self,
        api::AuthRoleListRequest {}: api::AuthRoleListRequest,
    ) -> Result<api::AuthRoleListResponse, EtcdError> {
        let roles = self.check_root().await?.roles.into_keys().collect();
        Ok(api::AuthRoleListResponse { header: self.header(self.current_revision().await?), roles })
    }

    pub(crate) async fn role_delete(
        &self,
        request: api::AuthRoleDeleteRequest,
    ) -> Result<api::AuthRoleDeleteResponse, EtcdError> {
        let header = self.change_rights(RightsChange::RemoveRole { role: request.role }).await?;
        Ok(api::AuthRoleDeleteResponse { header })
    }

    pub(crate) async fn role_grant_permission(
        &self,
        request: api::AuthRoleGrantPermissionRequest,
    ) -> Result<api::AuthRoleGrantPermissionResponse, EtcdError> {
        let perm = request.perm.ok_or_else(|| EtcdError::invalid("permission not given"))?;
        let access = match parse_enum("permType", perm.perm_type)? {
            Type::Read => Access::Read,
            Type::Write => Access::Write,
            Type::Readwrite => Access::ReadWrite,
        };
        let Permission { key, range_end, .. } = perm;
        let change = RightsChange::Grant { role: request.name, keys: key_range(&key, &range_end), access };
        Ok(api::AuthRoleGrantPermissionResponse { header: self.change_rights(change).await? })
    }

    pub(crate) async fn role_revoke_permission(
        &self,
        request: api::AuthRoleRevokePermissionRequest,
    ) -> Result<api::AuthRoleRevokePermissionResponse, EtcdError> {
        let api::AuthRoleRevokePermissionRequest { role, key, range_end } = request;
        let change = RightsChange::Revoke { role, keys: key_range(&key, &range_end) };
        Ok(api::AuthRoleRevokePermissionResponse { header: self.change_rights(change).await? })
    }
}
