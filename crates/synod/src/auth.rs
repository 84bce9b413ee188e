//! `synod user` and `synod role`, which manage users, roles and permissions.

use std::io::{BufRead, IsTerminal, Read, stdin};

use anyhow::{Context, bail, ensure};
use clap::{Subcommand, ValueEnum};
use serde_json::json;
use synod_admin::text;
use synod_client::rights::{Access, Rights, RightsChange, Secret};
use synod_client::{CallError, Client, Failure, KeyRange, Password, Refusal};
use synod_console::eprintln;
use synod_protocol::advice::LIKE_ETCD;
use synod_protocol::cluster::{OpenPort, Protection};
use synod_protocol::command::AdminCommand;
use synod_protocol::rights::EtcdPassword;

use crate::exit::{Exit, Usage};
use crate::input::key_range::{self, KeyRangeArgs};
use crate::invocation::Invocation;
use crate::output::{Format, print_json};

/// Manage users: users have roles, and a role may read or write certain keys
///
/// Users authenticate with their own certificate (`synod admin certificates --user`), or log in at
/// a gateway with their password. The cluster's `client.pem` grants all permissions.
#[derive(Debug, Subcommand)]
pub(crate) enum User {
    /// Print the users and their roles
    List {
        /// Output format
        #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
        output: Format,
    },
    /// Add a user, initially without permissions
    Add {
        user: String,
        /// Ask for a password, with which the user logs in at a gateway; or read it from standard
        /// input
        #[arg(long)]
        password: bool,
        /// Let certificates use the name of a removed user. The removed user's certificates become
        /// valid again too
        #[arg(long)]
        reuse_name: bool,
    },
    /// Remove a user. Its certificates stay invalid, even if the name is added again
    Remove { user: String },
    /// Ask for a new password, or read it from standard input. This ends logins made with the old
    /// one
    Password { user: String },
    /// Give a user a role. The role `root` may do everything
    Give { user: String, role: String },
    /// Revoke a role from a user
    Take { user: String, role: String },
    /// Set whether clients of gateways must log in
    ///
    /// While this is off, every client that a gateway admits without a user's certificate has all
    /// permissions. First add the user `root` with a password, and give it the role `root`.
    ///
    /// Without TLS, the members' own ports still admit everybody, so `on` is refused unless
    /// SYNOD_ALLOW_OPEN_PORT=1 is set.
    Login { required: Switch },
}

/// Manage roles and the keys that they may read and write
///
/// A new role has no permissions. Add them with `grant`, and give the role to users with
/// `synod user give`.
#[derive(Debug, Subcommand)]
pub(crate) enum Role {
    /// Print the roles and their permissions
    List {
        /// Output format
        #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
        output: Format,
    },
    /// Add a role
    Add { role: String },
    /// Remove a role, also from its users
    Remove { role: String },
    /// Let a role read or write keys
    Grant {
        role: String,
        access: Allowed,
        #[command(flatten)]
        keys: KeyRangeArgs,
    },
    /// Revoke a permission. Name the keys as they were granted, or as `synod role list` shows them
    Revoke {
        role: String,
        #[command(flatten)]
        keys: KeyRangeArgs,
        /// The keys, if the word before them is the access.
        #[arg(hide = true)]
        listed: Option<String>,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Switch {
    On,
    Off,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Allowed {
    Read,
    Write,
    ReadWrite,
}

impl User {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let change = match self {
            User::List { output } => {
                for (user, known) in rights(invocation).await?.users {
                    let roles = Vec::from_iter(known.roles);
                    match output {
                        Format::Json => print_json(&json!({ "user": user, "roles": roles })),
                        format => format.line(&[user.as_bytes(), roles.join(", ").as_bytes()]),
                    }
                }
                return Ok(Exit::Ok);
            }
            User::Add { user, password, reuse_name } => {
                return NewUser { user, password, reuse_name }.add(invocation).await;
            }
            User::Remove { user } => return remove_user(invocation, user).await,
            User::Password { user } => {
                set_password(invocation, user, |user, password| RightsChange::SetPassword { user, password })
                    .await?;
                eprintln!("done");
                return Ok(Exit::Ok);
            }
            User::Give { user, role } => RightsChange::Give { user, role },
            User::Take { user, role } => RightsChange::Take { user, role },
            User::Login { required: Switch::Off } => Client::login_switch(false),
            User::Login { required: Switch::On } => {
                let allowed = std::env::var_os(OpenPort::VARIABLE);
                if let Err(refusal) = OpenPort::check(&invocation.cluster, allowed.as_deref())
                    && !rights(invocation).await?.login
                {
                    bail!(
                        "{refusal}\nhint: set `tls` in the cluster file, or accept that risk by running this \
                         command with {}=1",
                        OpenPort::VARIABLE
                    );
                }
                Client::login_switch(true)
            }
        };
        submit(invocation, change).await
    }
}

/// What the cluster knows about earlier users with a certain name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Name {
    Free,
    /// A user with this name was removed, so the cluster refuses certificates for the name.
    Retired,
    /// The cluster version is below 7, so the cluster doesn't record removed users.
    Unrecorded,
}

impl Name {
    async fn of(invocation: &Invocation, user: &str) -> Result<Name, CallError> {
        match invocation.client().administer_for_number(&AdminCommand::IsRetired(user.into())).await {
            Ok(found) if found.value == 0 => Ok(Name::Free),
            Ok(_) => Ok(Name::Retired),
            Err(CallError::Failed(Failure::Refused(Refusal::Unsound))) => Ok(Name::Unrecorded),
            Err(error) => Err(error),
        }
    }
}

/// Whether the cluster's users can have certificates from `synod admin certificates`.
fn has_user_certificates(invocation: &Invocation) -> bool {
    matches!(invocation.cluster.protection, Protection::Tls(_)) && invocation.cluster.name != LIKE_ETCD
}

/// The arguments of `synod user add`.
struct NewUser {
    user: String,
    password: bool,
    reuse_name: bool,
}

impl NewUser {
    /// Adds the user. The cluster itself refuses the certificates of a retired name, so the check
    /// here only keeps the operator from adding a user who can't connect.
    async fn add(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let NewUser { user, password, reuse_name } = self;
        let is_retired = (reuse_name || has_user_certificates(invocation))
            && Name::of(invocation, &user).await? == Name::Retired;
        ensure!(
            !is_retired || password || reuse_name,
            "a user named {user:?} was removed earlier, and the cluster can't tell a new certificate from that \
             user's old ones; nothing was done\n\
             hint: choose another name, or pass --password for a user without a certificate. If none of the \
             old certificates has leaked, pass --reuse-name, which makes them valid again"
        );

        // A retired name may already belong to a new user, for example one that etcdctl has added.
        let client = invocation.client();
        if password {
            set_password(invocation, user.clone(), |user, password| RightsChange::AddUser { user, password })
                .await?;
        } else if !is_retired || !rights(invocation).await?.users.contains_key(&user) {
            client.change_rights(RightsChange::AddUser { user: user.clone(), password: None }).await?;
        }

        if is_retired && reuse_name {
            client.change_rights(RightsChange::ReuseName { user }).await?;
        } else if is_retired {
            eprintln!(
                "a user with this name was removed earlier, so the cluster refuses certificates for it"
            );
        }
        eprintln!("done");
        Ok(Exit::Ok)
    }
}

async fn remove_user(invocation: &Invocation, user: String) -> anyhow::Result<Exit> {
    // Ask first, because a user who removes itself may ask nothing afterwards.
    let is_unprotected =
        has_user_certificates(invocation) && Name::of(invocation, &user).await? == Name::Unrecorded;
    invocation.client().change_rights(RightsChange::RemoveUser { user: user.clone() }).await?;

    if is_unprotected {
        eprintln!(
            "warning: below cluster version 7, the cluster can't protect the name {user:?}: the removed user's \
             certificates become valid again if the name is added again\n\
             hint: to protect it, run `synod admin upgrade`, then add the user without roles and remove it again"
        );
    }
    eprintln!("done");
    Ok(Exit::Ok)
}

impl Role {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let change = match self {
            Role::List { output } => {
                for (role, grants) in rights(invocation).await?.roles {
                    let grants =
                        grants.iter().map(|(keys, access)| (access.to_string(), key_range::typed(keys)));
                    match output {
                        Format::Json => {
                            let may: Vec<_> = grants
                                .map(|(access, keys)| json!({ "access": access, "keys": keys }))
                                .collect();
                            print_json(&json!({ "role": role, "may": may }));
                        }
                        Format::Table | Format::Raw => {
                            let may: Vec<_> =
                                grants.map(|(access, keys)| format!("{access} {keys}")).collect();
                            let role =
                                if output == Format::Raw { role } else { text::escape(role.as_bytes()) };
                            // The keys are already escaped.
                            Format::Raw.line(&[role.as_bytes(), may.join(", ").as_bytes()]);
                        }
                    }
                }
                return Ok(Exit::Ok);
            }
            Role::Add { role } => RightsChange::AddRole { role },
            Role::Remove { role } => RightsChange::RemoveRole { role },
            Role::Grant { role, access, keys } => {
                let access = match access {
                    Allowed::Read => Access::Read,
                    Allowed::Write => Access::Write,
                    Allowed::ReadWrite => Access::ReadWrite,
                };
                RightsChange::Grant { role, keys: keys.named_keys()?, access }
            }
            Role::Revoke { role, keys, listed } => {
                RightsChange::Revoke { keys: revoked_range(invocation, &role, keys, listed).await?, role }
            }
        };
        submit(invocation, change).await
    }
}

/// Determines the key range that `role revoke` refers to.
///
/// Besides a plain range, the user may paste a permission as `role list` prints it. That text
/// begins with the access, such as `read`, and may end with `--exact`. It can arrive in two forms:
///
/// - Quoted as one argument, which is then in `key_args`.
/// - As separate arguments. `key_args` then has the access, and `second` has the keys.
async fn revoked_range(
    invocation: &Invocation,
    role: &str,
    mut key_args: KeyRangeArgs,
    second: Option<String>,
) -> anyhow::Result<KeyRange> {
    let typed = key_args.keys.clone().unwrap_or_default();
    if second.is_none() && !typed.contains(' ') {
        return key_args.named_keys();
    }

    let grants = rights(invocation).await?.roles.remove(role).unwrap_or_default();
    if let Some(second) = second {
        key_args.keys = Some(second);
        let keys = key_args.named_keys()?;
        ensure!(
            grants.get(&keys).is_none_or(|access| access.to_string() == typed),
            Usage(format!(
                "the role {role} has the permission `{}` for these keys, not `{typed}`; nothing was done",
                grants[&keys]
            ))
        );
        return Ok(keys);
    }

    // There is a single argument, and it contains a space. Either the space is part of a key, or
    // the argument was pasted from `role list`. Try these two readings in that order.
    let named = key_args.named_keys();
    if named.as_ref().is_ok_and(|keys| grants.contains_key(keys)) {
        return named;
    }
    let listed = grants.into_iter().find(|(keys, access)| {
        typed.strip_prefix(&format!("{access} ")).unwrap_or(&typed) == key_range::typed(keys)
    });
    listed.map_or(named, |(keys, _)| Ok(keys))
}

async fn rights(invocation: &Invocation) -> anyhow::Result<Rights> {
    Ok(invocation.client().rights().await?)
}

/// Submits a change of users, roles or permissions, and reports whether it had any effect.
async fn submit(invocation: &Invocation, change: RightsChange) -> anyhow::Result<Exit> {
    // The cluster accepts the following changes even if they have no effect. To be able to print
    // "nothing to do", read the current users and roles first. The cluster itself refuses other
    // changes that have no effect.
    let before = async || invocation.probing_client().rights().await.ok();
    let no_effect = match &change {
        RightsChange::Give { user, role } => before().await.and_then(|rights| {
            rights.users.get(user)?.roles.contains(role).then_some("the user already has this role")
        }),
        RightsChange::Grant { role, keys, access } => before().await.and_then(|rights| {
            (rights.roles.get(role)?.get(keys)? == access).then_some("the role already has this permission")
        }),
        RightsChange::RequireLogin { .. } => {
            before().await.and_then(|rights| rights.login.then_some("authentication is already on"))
        }
        RightsChange::RequireNoLogin => {
            before().await.and_then(|rights| (!rights.login).then_some("authentication is already off"))
        }
        _ => None,
    };

    invocation.client().change_rights(change).await?;
    match no_effect {
        Some(why) => eprintln!("nothing to do: {why}"),
        None => eprintln!("done"),
    }
    Ok(Exit::Ok)
}

/// Prompts for a password, and submits it. `change` builds the command from the user's name and the
/// password's hash.
async fn set_password(
    invocation: &Invocation,
    user: String,
    change: fn(String, Option<Secret>) -> RightsChange,
) -> anyhow::Result<()> {
    let typed = ask_password(invocation, &user)?;
    let first = Password::new(&typed).hash();
    let second = EtcdPassword {
        id: EtcdPassword::id_of(&first),
        hash: Secret(bcrypt::hash(typed, EtcdPassword::COST).unwrap_or_default()),
    };

    let client = invocation.client();
    client.change_rights(change(user, Some(first))).await?;

    // The first hash (Argon2) serves for logins. Also store the second hash (bcrypt), which is
    // needed to export a snapshot in etcd's format. Ignore an error: clusters below cluster version
    // 5 refuse this command, and a gateway stores a missing bcrypt hash at the user's next login.
    let _ = client.administer(&AdminCommand::KeepEtcdPasswords(vec![second])).await;
    Ok(())
}

/// The size limit of the line from which a password is read.
const MAX_PASSWORD_BYTES: u64 = 64 << 10;

/// Reads a new password. On a terminal, it prompts twice without echo. Otherwise, it reads the
/// first line of standard input.
fn ask_password(invocation: &Invocation, user: &str) -> anyhow::Result<String> {
    let typed = if stdin().is_terminal() {
        let typed = rpassword::prompt_password(format!("new password for {user}: "))?;
        let again = rpassword::prompt_password("once more: ")?;
        ensure!(typed == again, "the passwords don't match; nothing was done");
        typed
    } else {
        invocation.input()?;
        let mut line = String::new();
        let read = stdin().lock().take(MAX_PASSWORD_BYTES + 1).read_line(&mut line);
        ensure!(
            read.context("cannot read the password; nothing was done")? as u64 <= MAX_PASSWORD_BYTES,
            "the first line of standard input exceeds {MAX_PASSWORD_BYTES} bytes; nothing was done\n\
             hint: that line must contain only the password"
        );
        line.trim_end_matches(['\r', '\n']).to_string()
    };
    ensure!(!typed.is_empty(), "a password can't be empty; nothing was done");
    Ok(typed)
}
