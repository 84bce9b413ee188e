//! Etcd's auth service: users, roles and their rights, which the cluster itself keeps.

use synod_client::rights::{Access, Change, ROOT, Rights, Secret};
use synod_client::{CallError, Failure, Refusal};
use tonic::Code;

use crate::Gateway;
use crate::api::authpb::Permission;
use crate::api::authpb::permission::Type;
use crate::api::etcdserverpb as api;
use crate::api::etcdserverpb::ResponseHeader;
use crate::convert::{keys, permission};
use crate::failed::Failed;
use crate::login::{give, with_password};

impl Gateway {
    async fn change_rights(&self, change: Change) -> Result<Option<ResponseHeader>, Failed> {
        self.client.change_rights(change).await?;
        Ok(self.header(self.now().await?))
    }

    /// Hashes a new password. That takes long, so the caller's right is checked first: by a change
    /// that only root is told to be unfit.
    async fn hashed(&self, password: String) -> Result<Secret, Failed> {
        match self.client.change_rights(Change::AddRole { role: String::new() }).await {
            Ok(()) | Err(CallError::Failed(Failure::Refused(Refusal::Unfit(_)))) => {
                with_password(password, |password| password.hash()).await
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Whether this client may perhaps not see everything.
    pub(crate) async fn is_bound(&self) -> Result<bool, Failed> {
        Ok(self.user.is_some() || self.own.rights().await?.login)
    }

    /// Users and roles, and whether the caller may know all of them.
    async fn rights(&self) -> Result<(Rights, bool), Failed> {
        let rights = self.client.rights().await?;
        let own = self.user.as_ref().and_then(|user| rights.users.get(user));
        let is_root = own.map_or(!rights.login, |own| own.roles.contains(ROOT));
        Ok((rights, is_root))
    }

    /// Refuses what only root may do.
    pub(crate) async fn check_root(&self) -> Result<Rights, Failed> {
        let (rights, is_root) = self.rights().await?;
        if is_root { Ok(rights) } else { Err(Failed::denied()) }
    }

    pub(crate) async fn auth_enable(
        &self,
        api::AuthEnableRequest {}: api::AuthEnableRequest,
    ) -> Result<api::AuthEnableResponse, Failed> {
        self.client.require_login(true).await?;
        Ok(api::AuthEnableResponse { header: self.header(self.now().await?) })
    }

    pub(crate) async fn auth_disable(
        &self,
        api::AuthDisableRequest {}: api::AuthDisableRequest,
    ) -> Result<api::AuthDisableResponse, Failed> {
        self.client.require_login(false).await?;
        Ok(api::AuthDisableResponse { header: self.header(self.now().await?) })
    }

    pub(crate) async fn auth_status(
        &self,
        api::AuthStatusRequest {}: api::AuthStatusRequest,
    ) -> Result<api::AuthStatusResponse, Failed> {
        let Rights { login: enabled, changes, .. } = self.own.rights().await?;
        let header = self.header(self.now().await?);
        // An etcd that was never changed is at 1.
        Ok(api::AuthStatusResponse { header, enabled, auth_revision: changes + 1 })
    }

    pub(crate) async fn authenticate(
        &self,
        request: api::AuthenticateRequest,
    ) -> Result<api::AuthenticateResponse, Failed> {
        let mut rights = self.own.rights().await?;
        let Some(seal) = rights.seal.filter(|_| rights.login) else {
            return Err(Failed::new(Code::FailedPrecondition, "authentication is not enabled"));
        };
        let user = rights.users.remove(&request.name).unwrap_or_default();
        let (hash, shown) = (user.password.clone(), request.password.clone());
        let fits = with_password(request.password, move |password| password.fits(user.password.as_ref()));
        if !self.logins.guesses.judge(&self.share, &request.name, fits).await? {
            return Err(Failed::invalid("authentication failed, invalid user ID or password"));
        }
        self.logins.for_etcd.note(&request.name, hash, shown).await;
        let token = give(&request.name, user.since, &seal);
        Ok(api::AuthenticateResponse { header: self.header(self.now().await?), token })
    }

    pub(crate) async fn user_add(
        &self,
        request: api::AuthUserAddRequest,
    ) -> Result<api::AuthUserAddResponse, Failed> {
        let api::AuthUserAddRequest { name: user, password, options } = request;
        let shown = password.clone();
        let password = match options.is_some_and(|options| options.no_password) {
            true => None,
            false => Some(self.hashed(password).await?),
        };
        let header =
            self.change_rights(Change::AddUser { user: user.clone(), password: password.clone() }).await?;
        self.logins.for_etcd.note(&user, password, shown).await;
        Ok(api::AuthUserAddResponse { header })
    }

    pub(crate) async fn user_get(
        &self,
        request: api::AuthUserGetRequest,
    ) -> Result<api::AuthUserGetResponse, Failed> {
        let (mut rights, is_root) = self.rights().await?;
        let Some(user) = rights.users.remove(&request.name) else {
            return Err(if is_root { Failed::no_user() } else { Failed::denied() });
        };
        let header = self.header(self.now().await?);
        Ok(api::AuthUserGetResponse { header, roles: user.roles.into_iter().collect() })
    }

    pub(crate) async fn user_list(
        &self,
        api::AuthUserListRequest {}: api::AuthUserListRequest,
    ) -> Result<api::AuthUserListResponse, Failed> {
        let users = self.check_root().await?.users.into_keys().collect();
        Ok(api::AuthUserListResponse { header: self.header(self.now().await?), users })
    }

    pub(crate) async fn user_delete(
        &self,
        request: api::AuthUserDeleteRequest,
    ) -> Result<api::AuthUserDeleteResponse, Failed> {
        let header = self.change_rights(Change::RemoveUser { user: request.name }).await?;
        Ok(api::AuthUserDeleteResponse { header })
    }

    pub(crate) async fn user_change_password(
        &self,
        request: api::AuthUserChangePasswordRequest,
    ) -> Result<api::AuthUserChangePasswordResponse, Failed> {
        let (user, shown) = (request.name.clone(), request.password.clone());
        let password = Some(self.hashed(request.password).await?);
        let header = self.change_rights(Change::SetPassword { user, password: password.clone() }).await?;
        self.logins.for_etcd.note(&request.name, password, shown).await;
        Ok(api::AuthUserChangePasswordResponse { header })
    }

    pub(crate) async fn user_grant_role(
        &self,
        api::AuthUserGrantRoleRequest { user, role }: api::AuthUserGrantRoleRequest,
    ) -> Result<api::AuthUserGrantRoleResponse, Failed> {
        Ok(api::AuthUserGrantRoleResponse { header: self.change_rights(Change::Give { user, role }).await? })
    }

    pub(crate) async fn user_revoke_role(
        &self,
        api::AuthUserRevokeRoleRequest { name: user, role }: api::AuthUserRevokeRoleRequest,
    ) -> Result<api::AuthUserRevokeRoleResponse, Failed> {
        Ok(api::AuthUserRevokeRoleResponse { header: self.change_rights(Change::Take { user, role }).await? })
    }

    pub(crate) async fn role_add(
        &self,
        request: api::AuthRoleAddRequest,
    ) -> Result<api::AuthRoleAddResponse, Failed> {
        Ok(api::AuthRoleAddResponse {
            header: self.change_rights(Change::AddRole { role: request.name }).await?,
        })
    }

    pub(crate) async fn role_get(
        &self,
        request: api::AuthRoleGetRequest,
    ) -> Result<api::AuthRoleGetResponse, Failed> {
        let (mut rights, is_root) = self.rights().await?;
        let Some(grants) = rights.roles.remove(&request.role) else {
            return Err(if is_root { Failed::no_role() } else { Failed::denied() });
        };
        let perm = grants.iter().map(|(keys, access)| permission(keys, *access)).collect();
        Ok(api::AuthRoleGetResponse { header: self.header(self.now().await?), perm })
    }

    pub(crate) async fn role_list(
        &self,
        api::AuthRoleListRequest {}: api::AuthRoleListRequest,
    ) -> Result<api::AuthRoleListResponse, Failed> {
        let roles = self.check_root().await?.roles.into_keys().collect();
        Ok(api::AuthRoleListResponse { header: self.header(self.now().await?), roles })
    }

    pub(crate) async fn role_delete(
        &self,
        request: api::AuthRoleDeleteRequest,
    ) -> Result<api::AuthRoleDeleteResponse, Failed> {
        let header = self.change_rights(Change::RemoveRole { role: request.role }).await?;
        Ok(api::AuthRoleDeleteResponse { header })
    }

    pub(crate) async fn role_grant_permission(
        &self,
        request: api::AuthRoleGrantPermissionRequest,
    ) -> Result<api::AuthRoleGrantPermissionResponse, Failed> {
        let perm = request.perm.ok_or_else(|| Failed::invalid("permission not given"))?;
        let access = match perm.perm_type() {
            Type::Read => Access::Read,
            Type::Write => Access::Write,
            Type::Readwrite => Access::ReadWrite,
        };
        let Permission { key, range_end, .. } = perm;
        let change = Change::Grant { role: request.name, keys: keys(&key, &range_end), access };
        Ok(api::AuthRoleGrantPermissionResponse { header: self.change_rights(change).await? })
    }

    pub(crate) async fn role_revoke_permission(
        &self,
        request: api::AuthRoleRevokePermissionRequest,
    ) -> Result<api::AuthRoleRevokePermissionResponse, Failed> {
        let api::AuthRoleRevokePermissionRequest { role, key, range_end } = request;
        let change = Change::Revoke { role, keys: keys(&key, &range_end) };
        Ok(api::AuthRoleRevokePermissionResponse { header: self.change_rights(change).await? })
    }
}
