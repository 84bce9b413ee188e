//! Random Auth, Lease, Lock and Election requests, the same for etcd and the gateway. Each field
//! that the gateway's protos name is drawn, present and absent.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use synod_tests::Daemons;

use super::program::Gateway;
use crate::etcd::Etcd;
use crate::json::HASHED;
use crate::json_client::JsonClient;

const CALLS: usize = 300;
const PROTOS: &str = concat!(
    include_str!("../../../../crates/gateway/proto/rpc.proto"),
    include_str!("../../../../crates/gateway/proto/auth.proto"),
    include_str!("../../../../crates/gateway/proto/lock.proto"),
    include_str!("../../../../crates/gateway/proto/election.proto"),
);
/// Routes, their requests, and how often each is drawn.
const ROUTES: &[(&str, &str, u32)] = &[
    ("auth/enable", "AuthEnableRequest", 3),
    ("auth/disable", "AuthDisableRequest", 1),
    ("auth/authenticate", "AuthenticateRequest", 4),
    ("auth/user/add", "AuthUserAddRequest", 3),
    ("auth/user/get", "AuthUserGetRequest", 2),
    ("auth/user/list", "AuthUserListRequest", 1),
    ("auth/user/delete", "AuthUserDeleteRequest", 1),
    ("auth/user/changepw", "AuthUserChangePasswordRequest", 2),
    ("auth/user/grant", "AuthUserGrantRoleRequest", 3),
    ("auth/user/revoke", "AuthUserRevokeRoleRequest", 2),
    ("auth/role/add", "AuthRoleAddRequest", 3),
    ("auth/role/get", "AuthRoleGetRequest", 3),
    ("auth/role/list", "AuthRoleListRequest", 1),
    ("auth/role/delete", "AuthRoleDeleteRequest", 1),
    ("auth/role/grant", "AuthRoleGrantPermissionRequest", 4),
    ("auth/role/revoke", "AuthRoleRevokePermissionRequest", 3),
    ("lease/grant", "LeaseGrantRequest", 5),
    ("lease/revoke", "LeaseRevokeRequest", 1),
    ("lease/keepalive", "LeaseKeepAliveRequest", 2),
    ("lease/timetolive", "LeaseTimeToLiveRequest", 3),
    ("lease/leases", "LeaseLeasesRequest", 1),
    ("lock/lock", "LockRequest", 4),
    ("lock/unlock", "UnlockRequest", 2),
    ("election/campaign", "CampaignRequest", 4),
    ("election/proclaim", "ProclaimRequest", 4),
    ("election/leader", "LeaderRequest", 2),
    ("election/observe", "LeaderRequest", 2),
    ("election/resign", "ResignRequest", 2),
];

struct Draw {
    random: StdRng,
    /// The key of the latest campaign that was won.
    leader: Value,
}

impl Draw {
    fn message(&mut self, name: &str) -> Value {
        let body = PROTOS.split_once(&format!("message {name} {{")).unwrap().1;
        let body = if body.starts_with('}') { "" } else { body.split_once("\n}").unwrap().0 };
        let mut message = json!({});
        for line in body.lines() {
            let [kind, field, "=", _] = Vec::from_iter(line.split_whitespace())[..] else { continue };
            let is_rare = ["options", "hashedPassword", "range_end"].contains(&field);
            if self.random.random_ratio(if is_rare { 2 } else { 4 }, 5) {
                message[field] = self.field(name, kind.trim_start_matches("authpb."), field);
            }
        }
        message
    }

    fn field(&mut self, message: &str, kind: &str, field: &str) -> Value {
        let values = match (kind, field) {
            ("UserAddOptions" | "Permission" | "LeaderKey", _) => return self.message(kind),
            _ if message == "LeaderKey"
                && !self.leader[field].is_null()
                && self.random.random_ratio(4, 5) =>
            {
                return self.leader[field].clone();
            }
            ("bool", _) => json!([true, false]),
            ("string", "name" | "user" | "role") => json!(["u", "v"]),
            ("bytes", "name") => json!(["m", "n"]),
            (_, "password") => json!(["old", "new"]),
            (_, "hashedPassword") => json!([HASHED]),
            (_, "permType") => json!(["READ", "WRITE", "READWRITE"]),
            (_, "key") => json!(["m/1", "m/2", "n/1"]),
            (_, "range_end") => json!(["o", "\0"]),
            (_, "value") => json!(["1", "2"]),
            (_, "ID" | "lease") => json!([1, 2, 3]),
            (_, "TTL") => json!([-1, 1, 1_000, 2_000, 3_000, 9_000_000_001_i64]),
            (_, "rev") => json!([2, 5]),
            _ => panic!("no values are known for {message}.{field}"),
        };
        values.as_array().unwrap().choose(&mut self.random).unwrap().clone()
    }
}

/// A server, and root's token there.
struct Side<'a> {
    server: &'a JsonClient,
    token: String,
}

impl Side<'_> {
    async fn ask(&mut self, route: &str, ask: &Value) -> Value {
        let mut answer = self.server.open_as(&self.token, route, ask.clone()).await.next().await;
        if (route.starts_with("lock/") || route.starts_with("election/")) && !answer["code"].is_null() {
            // etcd gives every error of locks and elections the code UNKNOWN.
            answer["code"] = 2.into();
        }
        if route == "election/observe" {
            // The gateway names the revision of the leader's key, and etcd the newest one.
            answer["result"]["header"].take();
        }
        if route == "auth/disable" {
            // etcd 3.4 refuses tokens while logins are off.
            self.token.clear();
        }
        if route == "auth/enable" {
            let login = self.server.ask("auth/authenticate", json!({"name": "root", "password": "r"})).await;
            self.token = login["token"].as_str().unwrap().into();
        }
        if let Some(token) = answer.get_mut("token") {
            *token = "some".into();
        }
        if let Some(leases) = answer.get_mut("leases").and_then(Value::as_array_mut) {
            leases.sort_by_key(Value::to_string);
        }
        if let Some(grants) = answer.get_mut("perm").and_then(Value::as_array_mut) {
            grants.sort_by_key(Value::to_string);
        }
        // A lease whose number the server chose, or that would soon expire, is revoked at once.
        let chosen = match route {
            "lease/grant" if ask["ID"].is_null() || answer["TTL"] == "2" => {
                answer["ID"].as_str().map(|id| id.parse())
            }
            "lock/lock" | "election/campaign" if ask["lease"].is_null() => {
                let key = answer["key"].as_str().or(answer["leader"]["key"].as_str());
                key.map(|key| i64::from_str_radix(key.rsplit('/').next().unwrap(), 16))
            }
            _ => None,
        };
        let Some(id) = chosen.map(Result::unwrap) else { return answer };
        self.server.ask_as(&self.token, "lease/revoke", json!({"ID": id.to_string()})).await;
        let text = answer.to_string().replace(&format!("/{id:x}\""), "/ID\"");
        let id = format!("\"{id}\"");
        text.replace(&format!("\"ID\":{id}"), "\"ID\":0")
            .replace(&format!("\"lease\":{id}"), "\"lease\":0")
            .parse()
            .unwrap()
    }
}

/// The request that means the same to every etcd. Version 3.4 has no `hashedPassword` and takes no
/// password for the empty one, and later versions obey the field only when a password is changed.
fn for_etcd(route: &str, ask: &Value) -> Value {
    let mut ask = ask.clone();
    let hashed = ask.as_object_mut().unwrap().remove("hashedPassword");
    if ask["password"].is_null() && (hashed.is_some() || route == "auth/user/changepw") {
        ask["password"] = if hashed.is_some() { "new" } else { "nobody knows it" }.into();
    }
    // etcd would grant a new lease for a leader's key, where the gateway needs none.
    if ask["leader"].is_object() && ask["leader"]["lease"].is_null() {
        ask["leader"]["lease"] = lease_of(&ask["leader"]);
    }
    ask
}

/// The lease whose number ends a leader's key.
fn lease_of(leader: &Value) -> Value {
    leader["key"].as_str().and_then(|key| key.rsplit('/').next()).unwrap_or("1").into()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_field_of_auth_lease_lock_and_election_requests_is_answered_as_by_etcd() {
    let Some(etcd) = Etcd::start("etcd-fields") else { return };
    let daemons = Daemons::formed("gateway-fields", (1, 1, 1)).await;
    let gateway = Gateway::start(&daemons.file);
    let [mut theirs, mut ours] = [&*etcd, &*gateway].map(|server| Side { server, token: String::new() });
    let mut both = async |route: &str, ask: &Value| {
        let (right, answer) = (theirs.ask(route, &for_etcd(route, ask)).await, ours.ask(route, ask).await);
        assert_eq!(answer, right, "{route} {ask}");
        answer
    };
    both("auth/user/add", &json!({"name": "root", "password": "r"})).await;
    both("auth/user/grant", &json!({"user": "root", "role": "root"})).await;
    let mut draw = Draw { random: StdRng::seed_from_u64(daemons.seed), leader: Value::Null };
    let mut without_password = Vec::new();
    for _ in 0..CALLS {
        let (route, message, _) = *ROUTES.choose_weighted(&mut draw.random, |(.., weight)| *weight).unwrap();
        let mut ask = draw.message(message);
        // etcd would move the key to another lease.
        if !ask["leader"]["lease"].is_null() {
            ask["leader"]["lease"] = lease_of(&ask["leader"]);
        }
        let lacks_lease = route == "election/proclaim" && ask["leader"]["lease"].is_null();
        let name = ask["name"].as_str().unwrap_or_default();
        let queue = json!({"key": format!("{name}/"), "range_end": format!("{name}0")});
        match route {
            // These would wait for another lease's key, or for a leader.
            "lock/lock" | "election/campaign" => _ = both("kv/deleterange", &queue).await,
            // etcd would make a key with a lease of its own.
            _ if lacks_lease && ask["leader"].is_object() && ask["leader"]["rev"].is_null() => continue,
            // etcd 3.4 crashes on this.
            "auth/role/grant" if ask["perm"].is_null() => continue,
            // etcd may list a range twice, if another one begins with the same key.
            "auth/role/grant" => {
                let (role, Value::Object(mut range)) = (&ask["name"], ask["perm"].clone()) else { continue };
                let grants = both("auth/role/get", &json!({"role": name})).await["perm"].take();
                let is_beside = |it: &Value| {
                    it["key"] == ask["perm"]["key"] && it["range_end"] != ask["perm"]["range_end"]
                };
                if grants.as_array().is_some_and(|grants| grants.iter().any(is_beside)) {
                    range.remove("permType");
                    range.insert("role".into(), role.clone());
                    both("auth/role/revoke", &range.into()).await;
                }
            }
            "election/observe" if both("kv/range", &queue).await["kvs"].is_null() => continue,
            // The manual lists how users without a password differ.
            "auth/authenticate" | "auth/user/changepw" if without_password.contains(&ask["name"]) => continue,
            _ => {}
        }
        let answer = both(route, &ask).await;
        match route {
            _ if !answer["code"].is_null() => {}
            _ if lacks_lease => _ = both("kv/deleterange", &json!({"key": ask["leader"]["key"]})).await,
            "election/campaign" if !ask["lease"].is_null() => draw.leader = answer["leader"].clone(),
            "auth/user/add" if ask["options"]["no_password"] == true => {
                without_password.push(ask["name"].clone())
            }
            "auth/user/delete" => without_password.retain(|name| *name != ask["name"]),
            _ => {}
        }
    }
}
