//! etcd's JSON as tests write it: with text in place of base64, and without what varies.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

/// The bcrypt hash of "new", in base64.
pub(crate) const HASHED: &str =
    "JDJiJDA0JDkwaVR2M04wVjN0dlBHSGUvOFJFQnV0LkVLYXlMeU01aWV3WUZ5M282RzZIUTh3ZW5HdUFH";

/// The body of a request.
pub(crate) fn request_text(call: &str, mut ask: Value) -> String {
    // Users and roles have names in letters.
    let name = ask.get("name").filter(|_| call.starts_with("auth/")).cloned();
    bytes(&mut ask, &|text| BASE64_STANDARD.encode(text));
    if let Some(name) = name {
        ask["name"] = name;
    }
    // A list stands for several requests in one stream.
    ask.as_array().map_or_else(|| ask.to_string(), |all| all.iter().map(Value::to_string).collect())
}

/// Rewrites all fields that hold bytes: between text and base64.
fn bytes(json: &mut Value, rewrite: &dyn Fn(&str) -> String) {
    match json {
        Value::Object(fields) => {
            for (name, field) in fields {
                match field {
                    Value::String(text)
                        if ["key", "range_end", "rangeEnd", "value", "name"].contains(&&name[..]) =>
                    {
                        *text = rewrite(text);
                    }
                    Value::Array(all) if name == "keys" => all.iter_mut().for_each(|key| {
                        *key = rewrite(key.as_str().unwrap()).into();
                    }),
                    // Their names are in letters.
                    _ if name == "members" || name == "member" => {}
                    field => bytes(field, rewrite),
                }
            }
        }
        Value::Array(all) => all.iter_mut().for_each(|one| bytes(one, rewrite)),
        _ => {}
    }
}

/// Removes what differs from cluster to cluster, and from second to second.
pub(crate) fn strip(json: &mut Value) {
    bytes(json, &|text| String::from_utf8(BASE64_STANDARD.decode(text).unwrap()).unwrap());
    let json = if json["result"].is_object() { &mut json["result"] } else { json };
    if let Some(header) = json["header"].as_object_mut() {
        ["cluster_id", "member_id", "raft_term"].iter().for_each(|id| drop(header.remove(*id)));
    }
    // Etcd lists the keys of a lease in any order.
    if let Some(keys) = json.get_mut("keys").and_then(Value::as_array_mut) {
        keys.sort_by_key(Value::to_string);
    }
    if !json["grantedTTL"].is_null() && json["TTL"] != "-1" {
        json["TTL"] = json!("some");
    }
    if json.is_object() && json["grantedTTL"].is_null() {
        let fields = json.as_object_mut().unwrap();
        ["header", "grantedTTL", "TTL", "result"].iter().for_each(|name| {
            if fields.get(*name).is_some_and(Value::is_null) {
                fields.remove(*name);
            }
        });
    }
}
