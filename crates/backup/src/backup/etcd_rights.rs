//! Reads the users and roles from an etcd snapshot or database, and converts them to Synod's
//! `Rights`.

use std::io::{self, ErrorKind};

use bytes::Bytes;
use prost::Message;
use synod_admin::text::escape;
use synod_protocol::message::KeyRange;
use synod_protocol::rights::{Access, Grants, ROOT, Rights, Secret, User};

use super::bbolt::{Database, damaged};
use crate::report::Level;

/// The bcrypt costs that gateways accept. At cost 14, checking a password takes about a second.
const BCRYPT_COSTS: std::ops::RangeInclusive<u32> = 4..=14;

#[derive(Message)]
struct EtcdUser {
    #[prost(bytes = "bytes", tag = "2")]
    password: Bytes,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    roles: Vec<Bytes>,
    #[prost(message, optional, tag = "4")]
    options: Option<UserOptions>,
}

#[derive(Message)]
struct UserOptions {
    #[prost(bool, tag = "1")]
    no_password: bool,
}

#[derive(Message)]
struct EtcdRole {
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<Permission>,
}

#[derive(Message)]
struct Permission {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    range_end: Bytes,
}

/// Reads the users, the roles and whether authentication is enabled. Adds a warning to `notes` for
/// each password that the operator has to set again.
pub(super) fn read(database: &Database, notes: &mut Vec<(Level, String)>) -> io::Result<Rights> {
    let mut rights = Rights::default();
    database.scan("auth", |entry| {
        match &entry.key[..] {
            b"authEnabled" => rights.login = entry.value[..] == [1],
            b"authRevision" => {
                let revision =
                    entry.value[..].try_into().map_err(|_| damaged("its auth revision is invalid"))?;
                rights.changes = u64::from_be_bytes(revision).saturating_sub(1).min(1 << 62);
            }
            _ => {}
        }
        Ok(())
    })?;

    database.scan("authRoles", |entry| {
        let name = name("role", &entry.key)?;
        let role = EtcdRole::decode(entry.value).map_err(damaged)?;
        let grants = grants(&name, role)?;
        rights.roles.insert(name, grants);
        Ok(())
    })?;

    database.scan("authUsers", |entry| {
        let user_name = name("user", &entry.key)?;
        let user = EtcdUser::decode(entry.value).map_err(damaged)?;
        let has_password = !user.options.is_some_and(|options| options.no_password);
        let password = if has_password { bcrypt_hash(&user.password) } else { None };
        if has_password && password.is_none() {
            notes.push((Level::Warning, format!(
                "user \"{}\" has no bcrypt hash of cost {} to {}, so it can't log in until its password is set again",
                escape(&entry.key),
                BCRYPT_COSTS.start(),
                BCRYPT_COSTS.end()
            )));
        }

        let roles = user.roles.iter().map(|role| name("role", role)).collect::<io::Result<_>>()?;
        rights.users.insert(user_name, User { password, since: rights.changes, roles });
        Ok(())
    })?;

    if rights.login && !rights.users.get(ROOT).is_some_and(|root| root.roles.contains(ROOT)) {
        return Err(damaged("authentication is enabled, but there is no user root with the role root"));
    }

    // The key that signs tokens is only a placeholder here. The restore generates a new one.
    rights.seal = rights.login.then(Secret::default);
    Ok(rights)
}

/// The error for a user or role that etcd allows, but that Synod can't represent.
fn unsupported(what: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("{what}; change that in etcd, and save another snapshot"))
}

fn name(kind: &str, bytes: &[u8]) -> io::Result<String> {
    let name = str::from_utf8(bytes).ok().filter(|name| !name.is_empty());
    name.map(String::from).ok_or_else(|| {
        unsupported(format!("the name of {kind} \"{}\" is empty, or isn't UTF-8", escape(bytes)))
    })
}

fn grants(name: &str, role: EtcdRole) -> io::Result<Grants> {
    let mut grants = Grants::new();
    for Permission { kind, key, range_end } in role.permissions {
        let access = match kind {
            0 => Access::Read,
            1 => Access::Write,
            2 => Access::ReadWrite,
            _ => {
                let name = escape(name.as_bytes());
                let key = escape(&key);
                return Err(unsupported(format!(
                    "role \"{name}\" has a permission of unknown type {kind} for \"{key}\""
                )));
            }
        };

        // Copy the key, because a slice would keep the whole database page in memory.
        let first = Bytes::copy_from_slice(&key);
        let keys = match &range_end[..] {
            [] => KeyRange::one(first),
            // In etcd, this range end means all keys from `first` on.
            [0] => KeyRange { first, end: None },
            end => KeyRange::range(first, end.to_vec()),
        };

        // etcd may list a range twice, and then grants the access of both entries.
        let known = grants.entry(keys).or_insert(access);
        if *known != access {
            *known = Access::ReadWrite;
        }
    }
    Ok(grants)
}

/// Returns `bytes` if they are a bcrypt hash with an accepted cost: a prefix such as `$2a$10$`,
/// followed by 53 characters.
fn bcrypt_hash(bytes: &[u8]) -> Option<Secret> {
    let hash = str::from_utf8(bytes).ok()?;
    let ["", "2a" | "2b" | "2x" | "2y", cost, rest] = Vec::from_iter(hash.split('$'))[..] else {
        return None;
    };
    (BCRYPT_COSTS.contains(&cost.parse().ok()?) && rest.len() == 53).then(|| Secret(hash.into()))
}
