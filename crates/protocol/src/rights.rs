//! Role-based access control, as in etcd: users, their roles, and each role's permissions on key
//! ranges.
//!
//! All of it is replicated state. Commands change it, the state machine checks each call against
//! it, and learners check each read. A client either acts for an [`Actor`] or is unrestricted: it
//! has the cluster's own client certificate, or is on the same host as a cluster without
//! certificates. Gateways verify passwords, and the store makes the permission checks.

mod etcd_password;
mod retired_names;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::keys::KeyRange;
use crate::version::ClusterVersion;
#[doc(hidden)]
pub use etcd_password::EtcdPassword;
pub use retired_names::RetiredNames;

/// The name of the superuser, who must exist before logins can be required, and of the role that
/// may do everything.
pub const ROOT: &str = "root";

/// The identity on whose behalf a restricted client acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Actor<N = String> {
    /// A user who was authenticated by certificate.
    User(N),
    /// A user who has logged in at a gateway. Restricted only while logins are required.
    Login {
        /// The user.
        user: N,
        /// The number of the change that created this user or set the password. The next such
        /// change ends the login. `None` if an etcd client certificate replaced the password.
        since: Option<u64>,
    },
    /// An anonymous client of a gateway.
    Nobody,
}

impl Actor {
    /// The same actor with a borrowed name.
    pub fn borrowed(&self) -> Actor<&str> {
        match self {
            Actor::User(user) => Actor::User(user),
            Actor::Login { user, since } => Actor::Login { user, since: *since },
            Actor::Nobody => Actor::Nobody,
        }
    }
}

impl<'a> Actor<&'a str> {
    /// The user's name; empty for an anonymous client.
    pub fn name(self) -> &'a str {
        match self {
            Actor::User(user) | Actor::Login { user, .. } => user,
            Actor::Nobody => "",
        }
    }

    /// The same actor with an owned name.
    pub fn owned(self) -> Actor {
        match self {
            Actor::User(user) => Actor::User(user.into()),
            Actor::Login { user, since } => Actor::Login { user: user.into(), since },
            Actor::Nobody => Actor::Nobody,
        }
    }
}

/// The kind of permission on a key range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Access {
    /// Read the keys.
    Read,
    /// Set and delete the keys.
    Write,
    /// Both.
    ReadWrite,
}

impl Access {
    /// Whether this permission implies `other`.
    pub fn includes(self, other: Access) -> bool {
        self == other || self == Access::ReadWrite
    }
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Access::Read => "read",
            Access::Write => "write",
            Access::ReadWrite => "read-write",
        })
    }
}

/// A string that `Debug` redacts, so that it never reaches a log.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a secret")
    }
}

/// A user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct User {
    /// A hash of the password. A user without one has a certificate.
    pub password: Option<Secret>,
    /// The number of the change that created the user or set the password.
    pub since: u64,
    /// The user's roles.
    pub roles: BTreeSet<String>,
}

/// A role's permissions, by key range.
pub type Grants = BTreeMap<KeyRange, Access>;

/// Every user and role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Rights {
    /// The number of changes so far, like etcd's auth revision.
    pub changes: u64,
    /// Whether clients of gateways must log in.
    pub login: bool,
    /// The key with which gateways sign login tokens. `None` until logins are first required.
    pub seal: Option<Secret>,
    /// The users, by name.
    pub users: BTreeMap<String, User>,
    /// The roles, by name.
    pub roles: BTreeMap<String, Grants>,
    /// The names that no certificate may use. They aren't part of this type's encoding, which all
    /// releases share. Snapshots store them separately, and clients don't receive them.
    #[serde(skip)]
    pub retired: RetiredNames,
}

/// A change of users or roles.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RightsChange {
    /// Adds a user, who has no role yet.
    AddUser {
        /// The user.
        user: String,
        /// A hash of the password.
        password: Option<Secret>,
    },
    /// Removes a user.
    RemoveUser {
        /// The user.
        user: String,
    },
    /// Sets or removes a password. Logins with the old password end.
    SetPassword {
        /// The user.
        user: String,
        /// A hash of the password.
        password: Option<Secret>,
    },
    /// Adds a role, which has no permissions yet.
    AddRole {
        /// The role.
        role: String,
    },
    /// Removes a role, also from its users.
    RemoveRole {
        /// The role.
        role: String,
    },
    /// Gives a user a role.
    Give {
        /// The user.
        user: String,
        /// The role.
        role: String,
    },
    /// Takes a role from a user.
    Take {
        /// The user.
        user: String,
        /// The role.
        role: String,
    },
    /// Grants a role a permission on a key range. It replaces any on exactly that range.
    Grant {
        /// The role.
        role: String,
        /// The keys.
        keys: KeyRange,
        /// The permission.
        access: Access,
    },
    /// Revokes a role's permission on a key range.
    Revoke {
        /// The role.
        role: String,
        /// The keys, as they were granted.
        keys: KeyRange,
    },
    /// Enables authentication: clients of gateways must log in.
    RequireLogin {
        /// The key with which gateways sign login tokens. It is used if there is none yet, and from
        /// cluster version 3 on whenever logins were off.
        seal: Secret,
    },
    /// Disables authentication.
    RequireNoLogin,
    /// Replaces all users and roles with those of a backup. Retired names stay retired.
    Restore(Rights),
    /// Removes a user, and [retires](RetiredNames) its name. From cluster version 7 on, the cluster
    /// applies and archives this change in place of `RemoveUser`.
    RetireUser {
        /// The user.
        user: String,
    },
    /// Retires the names that were retired in a backup.
    RetireNames {
        /// The names, oldest first.
        users: Vec<String>,
    },
    /// Lets certificates use a retired name again, including those of the removed user.
    ReuseName {
        /// The name.
        user: String,
    },
}

impl RightsChange {
    /// The first cluster version that has this change.
    pub fn since(&self) -> ClusterVersion {
        match self {
            RightsChange::RetireUser { .. }
            | RightsChange::RetireNames { .. }
            | RightsChange::ReuseName { .. } => ClusterVersion::V7,
            _ => ClusterVersion::V1,
        }
    }
}

/// Why a [`RightsChange`] is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum RightsError {
    /// The user exists already.
    #[error("the user already exists")]
    UserExists,
    /// There is no such user.
    #[error("there is no such user")]
    NoUser,
    /// The role exists already.
    #[error("the role already exists")]
    RoleExists,
    /// There is no such role.
    #[error("there is no such role")]
    NoRole,
    /// The user doesn't have the role.
    #[error("the user doesn't have that role")]
    NotGiven,
    /// The role has no permission on exactly this range.
    #[error("the role has no permission for exactly this key range")]
    NotGranted,
    /// A user without a name.
    #[error("the user name is empty")]
    UnnamedUser,
    /// A role without a name.
    #[error("the role name is empty")]
    UnnamedRole,
    /// Logins can't be required without the user `root`.
    #[error("the user `root` must exist before authentication is enabled")]
    NoRoot,
    /// Logins can't be required while the user `root` lacks the role `root`.
    #[error("the user `root` must have the role `root` before authentication is enabled")]
    RootWithoutRole,
    /// The user `root` and its role can't be removed while logins are required.
    #[error("the user `root` and its role `root` can't be removed while authentication is enabled")]
    RootStays,
    /// Users, roles and permissions together would exceed their size limit.
    #[error("users, roles and permissions would exceed their combined size limit of 1 MiB")]
    TooMuch,
}

impl RightsError {
    /// All variants, in an order that never changes.
    pub const ALL: [RightsError; 12] = [
        RightsError::UserExists,
        RightsError::NoUser,
        RightsError::RoleExists,
        RightsError::NoRole,
        RightsError::NotGiven,
        RightsError::NotGranted,
        RightsError::UnnamedUser,
        RightsError::UnnamedRole,
        RightsError::NoRoot,
        RightsError::RootWithoutRole,
        RightsError::RootStays,
        RightsError::TooMuch,
    ];
}

impl Rights {
    /// Applies a change. A refused change has no effect.
    pub fn apply(&mut self, change: RightsChange) -> Result<(), RightsError> {
        let count = self.changes + 1;
        match change {
            RightsChange::AddUser { user, password } => {
                check_new_name(&self.users, &user, [RightsError::UnnamedUser, RightsError::UserExists])?;
                self.users.insert(user, User { password, since: count, roles: BTreeSet::new() });
            }
            RightsChange::RemoveUser { user } => {
                self.check_root_stays(user == ROOT)?;
                self.users.remove(&user).ok_or(RightsError::NoUser)?;
            }
            RightsChange::SetPassword { user, password } => {
                let user = self.user(&user)?;
                (user.password, user.since) = (password, count);
            }
            RightsChange::AddRole { role } => {
                check_new_name(&self.roles, &role, [RightsError::UnnamedRole, RightsError::RoleExists])?;
                self.roles.insert(role, Grants::new());
            }
            RightsChange::RemoveRole { role } => {
                self.check_root_stays(role == ROOT)?;
                self.roles.remove(&role).ok_or(RightsError::NoRole)?;
                for user in self.users.values_mut() {
                    user.roles.remove(&role);
                }
            }
            RightsChange::Give { user, role } => {
                let role_exists = role == ROOT || self.roles.contains_key(&role);
                let user = self.user(&user)?;
                if !role_exists {
                    return Err(RightsError::NoRole);
                }
                user.roles.insert(role);
            }
            RightsChange::Take { user, role } => {
                self.check_root_stays(user == ROOT && role == ROOT)?;
                if !self.user(&user)?.roles.remove(&role) {
                    return Err(RightsError::NotGiven);
                }
            }
            RightsChange::Grant { role, keys, access } => {
                self.role(&role)?.insert(keys, access);
            }
            RightsChange::Revoke { role, keys } => {
                self.role(&role)?.remove(&keys).ok_or(RightsError::NotGranted)?;
            }
            RightsChange::RequireLogin { seal } => {
                let root = self.users.get(ROOT).ok_or(RightsError::NoRoot)?;
                if !root.roles.contains(ROOT) {
                    return Err(RightsError::RootWithoutRole);
                }
                self.login = true;
                self.seal.get_or_insert(seal);
            }
            RightsChange::RequireNoLogin => self.login = false,
            RightsChange::Restore(rights) => {
                *self = Rights { retired: std::mem::take(&mut self.retired), ..rights };
            }
            RightsChange::RetireUser { user } => {
                self.apply(RightsChange::RemoveUser { user: user.clone() })?;
                self.retired.extend([user]);
            }
            RightsChange::RetireNames { users } => self.retired.extend(users),
            RightsChange::ReuseName { user } => self.retired.remove(&user),
        }
        self.changes = self.changes.max(count);
        Ok(())
    }

    fn user(&mut self, name: &str) -> Result<&mut User, RightsError> {
        self.users.get_mut(name).ok_or(RightsError::NoUser)
    }

    fn role(&mut self, name: &str) -> Result<&mut Grants, RightsError> {
        self.roles.get_mut(name).ok_or(RightsError::NoRole)
    }

    fn check_root_stays(&self, is_root: bool) -> Result<(), RightsError> {
        if is_root && self.login { Err(RightsError::RootStays) } else { Ok(()) }
    }

    /// The part that `actor` may see. Users see themselves and their roles; root sees all. Password
    /// hashes and the signing key are never included.
    #[must_use]
    pub fn visible_to(&self, actor: &Actor) -> Rights {
        let (own, name) = match actor {
            Actor::User(user) => (self.users.get(user), user.as_str()),
            Actor::Login { user, .. } if self.login => (self.users.get(user), user.as_str()),
            Actor::Login { .. } | Actor::Nobody => (None, ""),
        };
        // While logins aren't required, clients without a user certificate are unrestricted.
        let is_root = match own {
            Some(own) => own.roles.contains(ROOT),
            None => !self.login && !matches!(actor, Actor::User(_)),
        };
        let users = self.users.iter().filter(|(user, _)| is_root || *user == name);
        let users = users.map(|(user, known)| (user.clone(), User { password: None, ..known.clone() }));
        let is_own = |role: &String| own.is_some_and(|own| own.roles.contains(role));
        let roles = self.roles.iter().filter(|(role, _)| is_root || is_own(role));
        Rights {
            seal: None,
            users: users.collect(),
            roles: roles.map(|(role, grants)| (role.clone(), grants.clone())).collect(),
            retired: RetiredNames::default(),
            ..*self
        }
    }
}

fn check_new_name<T>(
    known: &BTreeMap<String, T>,
    name: &str,
    [unnamed, exists]: [RightsError; 2],
) -> Result<(), RightsError> {
    match name {
        "" => Err(unnamed),
        name if known.contains_key(name) => Err(exists),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
