//! A7: a certificate of the same authority that isn't one of this cluster's clients gives no
//! rights.

use std::fs;
use std::time::SystemTime;

use serde_json::json;
use synod_admin::certificates;
use synod_protocol::Cluster;

use super::callers::{Callers, PASSWORD, USERS, key};
use crate::for_seeds;

#[test]
fn a7_a_foreign_certificate_gives_no_rights_beside_those_of_a_token() {
    for_seeds(async || {
        let mut callers = Callers::start("foreign-certificates").await;
        let keys = callers.daemons.folder.join("keys");
        let other = keys.join("other");
        for directory in [&other, &keys.join("process")] {
            fs::create_dir(directory).unwrap();
        }
        fs::copy(keys.join("a1.pem"), keys.join("process/client.pem")).unwrap();
        for name in ["ca.key", "ca.pem"] {
            fs::copy(keys.join(name), other.join(name)).unwrap();
        }
        let cluster = Cluster { name: "other".into(), ..callers.daemons.cluster.clone() };
        certificates::make(&cluster, &other, SystemTime::now()).unwrap();
        certificates::make_for_user(&cluster, &other, USERS[0], SystemTime::now()).unwrap();

        let login = json!({"name": USERS[0], "password": PASSWORD});
        let token = callers.ask("other", "", "auth/authenticate", &login).await["token"].take();
        let token = token.as_str().unwrap();
        for requires_login in [true, false] {
            callers.operator.require_login(requires_login).await.unwrap();
            for certificate in ["other", "other/ann", "process"] {
                let mut code = async |token, call, name| {
                    callers.ask(certificate, token, call, &key(name)).await["code"].as_u64()
                };
                for call in ["kv/range", "kv/put", "auth/user/list", "maintenance/status"] {
                    assert_eq!(code("", call, USERS[0]).await, Some(7), "A7: {call} with {certificate}");
                }
                assert!(code("nonsense", "kv/range", USERS[0]).await.is_some(), "A7: {certificate}");
                assert_eq!(
                    code(token, "kv/range", USERS[0]).await.is_none(),
                    requires_login,
                    "A7: {certificate}"
                );
                assert_eq!(code(token, "kv/range", USERS[1]).await, Some(7), "A7: {certificate}");
            }
        }
    });
}
