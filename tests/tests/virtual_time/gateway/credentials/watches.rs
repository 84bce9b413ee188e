//! An idle watch that loses its permission is told so, without waiting for its next event.

use serde_json::json;
use synod_client::rights::{Access, Actor, RightsChange};
use synod_client::{CallError, Client, Failure, KeyRange, Options, Refusal};
use synod_tests::DEADLINE;
use tokio::time::{sleep, timeout};

use super::callers::{Callers, OPERATOR, PASSWORD, USERS, key};
use super::connection::Connection;
use crate::for_seeds;

/// Long enough for a watch to reach its learner, and to wait there.
const SETTLING_TIME: std::time::Duration = std::time::Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
enum Loss {
    Password,
    UserRemoved,
    RoleRemoved,
    RoleTaken,
    PermissionRevoked,
    PermissionReplaced,
    LoginsOffAndOn,
}

impl Loss {
    async fn inflict(self, callers: &Callers, name: &str) {
        let user = name.to_string();
        let role = name.to_string();
        let keys = KeyRange::one(name.to_string());
        let change = match self {
            Loss::Password => return callers.set_password(name).await,
            Loss::UserRemoved => RightsChange::RemoveUser { user },
            Loss::RoleRemoved => RightsChange::RemoveRole { role },
            Loss::RoleTaken => RightsChange::Take { user, role },
            Loss::PermissionRevoked => RightsChange::Revoke { role, keys },
            Loss::PermissionReplaced => RightsChange::Grant { role, keys, access: Access::Write },
            Loss::LoginsOffAndOn => {
                callers.operator.require_login(false).await.unwrap();
                return callers.operator.require_login(true).await.unwrap();
            }
        };
        callers.change(change).await;
    }
}

async fn open_watch(callers: &Callers, certificate: &str, token: &str, name: &str) -> Connection {
    let mut watch = callers.connect(0, certificate).await;
    watch.send(token, "watch", &json!({"create_request": key(name)})).await;
    assert_eq!(watch.next().await["result"]["created"], true);
    watch
}

async fn assert_ends(watch: &mut Connection, why: impl std::fmt::Debug) {
    let heard = watch.next().await;
    assert!(heard["result"]["canceled"] == true || heard["error"].is_object(), "{why:?}: {heard}");
}

#[test]
fn a7_an_idle_watch_is_told_of_every_loss_of_its_right_and_others_go_on() {
    for loss in [
        Loss::Password,
        Loss::UserRemoved,
        Loss::RoleRemoved,
        Loss::RoleTaken,
        Loss::PermissionRevoked,
        Loss::PermissionReplaced,
        Loss::LoginsOffAndOn,
    ] {
        for_seeds(async || {
            let [user, other] = USERS;
            let mut callers = Callers::start("idle-watches").await;
            let token = callers.log_in(user, PASSWORD).await.unwrap();

            // The first two share a poll. With a user's certificate, the gateway checks the token.
            let mut losers = Vec::new();
            for certificate in [OPERATOR, OPERATOR, other] {
                losers.push(open_watch(&callers, certificate, &token, user).await);
            }
            let mut by_certificate = open_watch(&callers, user, "", user).await;
            let mut bystander = open_watch(&callers, other, "", other).await;
            let actor = Some(Actor::User(user.into()));
            let client = Client::acting_for(actor, callers.daemons.cluster.clone(), Options::default());
            let mut native = client.watch(KeyRange::one(user));
            timeout(SETTLING_TIME, native.next()).await.unwrap_err();

            loss.inflict(&callers, user).await;
            for watch in &mut losers {
                assert_ends(watch, loss).await;
            }

            // A certificate doesn't depend on passwords and tokens.
            if matches!(loss, Loss::Password | Loss::LoginsOffAndOn) {
                callers.operator.put(user, "v").await.unwrap();
                assert!(by_certificate.next().await["result"]["events"].is_array(), "{loss:?}");
                native.next().await.unwrap();
            } else {
                assert_ends(&mut by_certificate, loss).await;
                let error = timeout(DEADLINE, native.next()).await.expect("the watch is told").unwrap_err();
                assert!(matches!(error, CallError::Failed(Failure::Refused(Refusal::Denied))), "{error}");
            }

            callers.operator.put(other, "v").await.unwrap();
            assert!(bystander.next().await["result"]["events"].is_array(), "{loss:?}");
        });
    }
}

#[test]
fn a7_switching_logins_ends_only_the_idle_watches_that_lose_their_right() {
    for_seeds(async || {
        let [user, other] = USERS;
        let mut callers = Callers::start("idle-watches-logins").await;
        let token = callers.log_in(user, PASSWORD).await.unwrap();
        let mut by_token = open_watch(&callers, OPERATOR, &token, user).await;
        let mut certified = open_watch(&callers, other, &token, user).await;
        sleep(SETTLING_TIME).await;

        // Without logins, a token counts for nothing, and the certificate's user may not read this.
        callers.operator.require_login(false).await.unwrap();
        assert_ends(&mut certified, "logins are off").await;
        callers.operator.put(user, "v").await.unwrap();
        assert!(by_token.next().await["result"]["events"].is_array());

        let mut anonymous = open_watch(&callers, OPERATOR, "", user).await;
        sleep(SETTLING_TIME).await;
        callers.operator.require_login(true).await.unwrap();
        assert_ends(&mut anonymous, "logins are on").await;
    });
}
