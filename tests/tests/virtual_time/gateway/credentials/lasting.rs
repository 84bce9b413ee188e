//! Calls and streams that began with a valid token, and go on after it has ended.

use std::process::Command;
use std::time::Duration;

use futures::stream;
use serde_json::json;
use synod_client::Consistency;
use synod_client::rights::{ROOT, RightsChange};
use synod_gateway::api::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use synod_import::etcd_client::{ConnectOptions, EtcdClient};
use synod_tests::DEADLINE;

use super::callers::{Callers, OPERATOR, PASSWORD, USERS, key};
use crate::for_seeds;

#[derive(Clone, Copy, Debug)]
enum End {
    Password,
    AddedAgain,
    LoginsOffAndOn,
    NewCluster,
    LoginsOff,
}

#[test]
fn a7_watches_renewals_and_unfinished_requests_end_with_their_token() {
    for_seeds(async || {
        let (mut callers, [user, other]) = (Callers::start("tokens-lasting").await, USERS);
        let keys = callers.daemons.folder.join("keys");
        for (end, certificate) in [
            (End::NewCluster, OPERATOR),
            (End::Password, OPERATOR),
            (End::Password, other),
            (End::AddedAgain, other),
            (End::LoginsOffAndOn, OPERATOR),
            (End::LoginsOff, other),
        ] {
            let token = callers.log_in(user, PASSWORD).await.unwrap();
            let [mut watch, mut put] =
                [callers.connect(0, certificate).await, callers.connect(1, certificate).await];
            watch.send(&token, "watch", &json!({"create_request": key(user)})).await;
            assert_eq!(watch.next().await["result"]["created"], true);
            put.begin(&token, "kv/put", &key(user)).await;
            let access = ConnectOptions {
                cacert: Some(keys.join("ca.pem")),
                cert: Some(keys.join(certificate).join("client.pem")),
                user: Some(format!("{user}:{PASSWORD}")),
                ..ConnectOptions::default()
            };
            let etcd = EtcdClient::connect(callers.gateways[0].address(), &access).await.unwrap();
            let (renew, mut renewals) = tokio::sync::mpsc::unbounded_channel();
            let renewals = stream::poll_fn(move |context| renewals.poll_recv(context));
            let renewed =
                etcd.stream::<_, LeaseKeepAliveResponse>("/etcdserverpb.Lease/LeaseKeepAlive", renewals);
            let mut renewed = renewed.await.unwrap();
            renew.send(LeaseKeepAliveRequest { id: 1 }).unwrap();
            renewed.message().await.unwrap().unwrap();
            match end {
                End::Password => callers.set_password(user).await,
                End::AddedAgain => {
                    callers.change(RightsChange::RemoveUser { user: user.into() }).await;
                    callers.add_user(user).await;
                    callers.change(RightsChange::ReuseName { user: user.into() }).await;
                    callers.change(RightsChange::Give { user: user.into(), role: user.into() }).await;
                }
                End::LoginsOffAndOn => {
                    callers.operator.require_login(false).await.unwrap();
                    callers.operator.require_login(true).await.unwrap();
                }
                End::NewCluster => {
                    callers.wipe().await;
                    callers.add_users().await;
                }
                End::LoginsOff => callers.operator.require_login(false).await.unwrap(),
            }
            let lease = callers.operator.grant(Duration::from_secs(600)).await.unwrap();
            callers.operator.put_leased(user, "secret", lease).await.unwrap();
            let heard = watch.next().await;
            assert!(
                heard["result"]["canceled"] == true || heard["error"].is_object(),
                "A7: {end:?}: {heard}"
            );
            put.write(&key(user).to_string()).await;
            assert_eq!(put.next().await["code"], 16, "A7: a put after {end:?}");
            let _may_have_ended = renew.send(LeaseKeepAliveRequest { id: lease.0.get().cast_signed() });
            let answer = renewed.message().await;
            assert!(answer.is_err(), "A7: a renewal after {end:?} gets {answer:?}");
        }
    });
}

#[test]
fn a7_a_token_stays_ended_when_all_disks_are_rolled_back_and_a_counter_repeats() {
    for_seeds(async || {
        let mut callers = Callers::start("tokens-rolled-back").await;
        let mut token = None;
        for script in ["mkdir copy && cp -a a1 l1 copy", "rm -r a1 l1 && mv copy/* ."] {
            // After the rollback, the id of its session would be that of the next client.
            callers.operator.clone().close().await.unwrap();
            callers.daemons.kill_all();
            let copied =
                Command::new("sh").args(["-c", script]).current_dir(&callers.daemons.folder).status();
            assert!(copied.unwrap().success());
            callers.daemons.start_all();
            callers.connect_again().await;
            callers.set_password(ROOT).await;
            let expected = token.as_ref().map(|_| 16);
            if token.is_none() {
                token = callers.log_in(ROOT, PASSWORD).await;
            }
            let token = token.as_ref().unwrap();
            let answer = callers.ask(OPERATOR, token, "kv/range", &key(ROOT)).await;
            assert_eq!(answer["code"].as_i64(), expected, "A7: {answer}");
        }
    });
}

async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(DEADLINE, wait).await.unwrap_or_else(|_| panic!("waited too long for {what}"));
}

#[test]
fn a7_waiters_whose_token_ends_leave_no_key() {
    for_seeds(async || {
        let (mut callers, ttl) = (Callers::start("tokens-waiting").await, Duration::from_secs(3_600));
        let (token, client) = (callers.log_in(ROOT, PASSWORD).await.unwrap(), callers.operator.clone());
        let (holder, lease) = (client.lock("m", ttl).await.unwrap(), client.grant(ttl).await.unwrap());
        let ticket = client.wait_queue("m").key(lease);
        let is_queued = async || {
            client.record(ticket.clone(), Consistency::Linearizable).await.unwrap().value.record.is_some()
        };
        // The first call creates the key, and the second adopts it.
        let ask = json!({"name": key("m")["key"], "lease": lease.0.to_string()});
        let [mut creator, mut adopter] =
            [callers.connect(0, USERS[0]).await, callers.connect(1, USERS[0]).await];
        creator.send(&token, "lock/lock", &ask).await;
        until("the waiter's key", is_queued).await;
        adopter.send(&token, "election/campaign", &ask).await;
        callers.set_password(ROOT).await;
        holder.unlock().await.unwrap();
        assert_eq!([&creator.next().await["code"], &adopter.next().await["code"]], [16, 16]);
        until("the key's removal", async || !is_queued().await).await;
    });
}
