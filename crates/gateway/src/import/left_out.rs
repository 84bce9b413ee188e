//! An import from etcd neither copies nor compares users and roles. This module warns the operator
//! about that. The warning is omitted if etcd has no users, and authentication is disabled in both
//! stores.

use synod_client::Client;
use synod_console::println;

use super::source;
use crate::api::etcdserverpb::{
    AuthStatusRequest, AuthStatusResponse, AuthUserListRequest, AuthUserListResponse, AuthenticateRequest,
    AuthenticateResponse,
};
use crate::etcd_client::EtcdClient;

/// Whether authentication is enabled in etcd.
async fn has_logins(source: &EtcdClient) -> bool {
    if let Ok(AuthStatusResponse { enabled, .. }) =
        source.read("/etcdserverpb.Auth/AuthStatus", AuthStatusRequest {}).await
    {
        return enabled;
    }

    // etcd 3.4 lacks `AuthStatus`, and later versions may allow it only for root. Try an empty
    // login instead, whose error shows whether authentication is enabled.
    let login = source
        .unary::<_, AuthenticateResponse>("/etcdserverpb.Auth/Authenticate", AuthenticateRequest::default());
    login.await.is_err_and(|error| {
        source::status(&error).is_some_and(|(_, text)| text.contains("authentication failed"))
    })
}

/// Prints a warning if access control differs, or may differ, between the two stores.
pub(super) async fn warn(client: &Client, source: &EtcdClient) {
    // A cluster that is still loading has no users, so an error is treated as an empty list.
    let own = client.rights().await.unwrap_or_default();
    let listed = source.read("/etcdserverpb.Auth/UserList", AuthUserListRequest {}).await;
    let AuthUserListResponse { users, .. } = listed.unwrap_or_default();

    let logins = match (has_logins(source).await, own.login) {
        (true, false) => {
            "Authentication is enabled in etcd but disabled in Synod, so EVERY CLIENT THAT CAN CONNECT TO \
             A GATEWAY CAN READ ALL KEYS"
        }
        (false, true) => "Authentication is disabled in etcd but enabled in Synod",
        (true, true) => "Authentication is enabled in both",
        (false, false) if users.is_empty() => return,
        (false, false) => "Authentication is disabled in both",
    };

    let missing = users.iter().filter(|user| !own.users.contains_key(*user)).count();
    let missing =
        if missing > 0 { format!("; Synod lacks {missing} of etcd's users") } else { String::new() };
    println!(
        "WARNING: users, passwords and roles are neither copied nor compared. {logins}{missing}. Create \
         them with `synod user` and `synod role` before clients move, or migrate with a snapshot, which \
         includes them"
    );
}
