//! A7: a certificate of the same authority that isn't one of this cluster's clients gives no
//! rights.

use std::fs;

use serde_json::json;

use super::site::{PASSWORD, Site, USERS, key};

#[tokio::test(flavor = "multi_thread")]
async fn a7_a_foreign_certificate_gives_no_rights_beside_those_of_a_token() {
    let mut site = Site::start("foreign-certificates").await;
    let keys = site.daemons.folder.join("keys");
    let (other, file) = (keys.join("other"), site.daemons.folder.join("other.toml"));
    for directory in [&other, &keys.join("process")] {
        fs::create_dir(directory).unwrap();
    }
    fs::copy(keys.join("a1.pem"), keys.join("process/client.pem")).unwrap();
    for name in ["ca.key", "ca.pem"] {
        fs::copy(keys.join(name), other.join(name)).unwrap();
    }
    let text = fs::read_to_string(&site.daemons.file).unwrap();
    fs::write(&file, text.replace(&format!("\"{}\"", site.daemons.cluster.name), "\"other\"")).unwrap();
    for user in [&[][..], &["--user", USERS[0]]] {
        let arguments = [&["admin", "certificates", other.to_str().unwrap()], user].concat();
        assert!(crate::command::synod(&file, &arguments, b"").await.status.success());
    }

    let login = json!({"name": USERS[0], "password": PASSWORD});
    let token = site.connection(0, "other").ask("", "auth/authenticate", &login)["token"].take();
    let token = token.as_str().unwrap();
    for requires_login in [true, false] {
        site.client.require_login(requires_login).await.unwrap();
        for certificate in ["other", "other/ann", "process"] {
            let connection = site.connection(0, certificate);
            let mut code = |token, call, name| connection.ask(token, call, &key(name))["code"].as_u64();
            for call in ["kv/range", "kv/put", "auth/user/list", "maintenance/status"] {
                assert_eq!(code("", call, USERS[0]), Some(7), "A7: {call} with {certificate}");
            }
            assert!(code("nonsense", "kv/range", USERS[0]).is_some(), "A7: {certificate}");
            assert_eq!(code(token, "kv/range", USERS[0]).is_none(), requires_login, "A7: {certificate}");
            assert_eq!(code(token, "kv/range", USERS[1]), Some(7), "A7: {certificate}");
        }
    }
}
