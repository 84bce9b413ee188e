//! A7: credentials. After each step, every token that was ever issued or forged is tried with every
//! certificate, and the result is compared with a small model.

mod callers;
mod connection;
mod foreign;
mod lasting;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use hmac::{Hmac, KeyInit, Mac};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use sha2::Sha256;
use synod_backup::backup::Reader;
use synod_client::rights::{ROOT, RightsChange};

use crate::json::HASHED;
use crate::{for_seeds, seed};
use callers::{Callers, OPERATOR, PASSWORD, USERS, key};

#[derive(Clone, Copy, Debug)]
enum Step {
    LogIn(&'static str),
    /// Sets the same password again.
    SetPassword(&'static str),
    /// Removes the user, or adds it without a role.
    ToggleUser(&'static str),
    ToggleRole(&'static str),
    ToggleLogins,
    /// Makes a backup, and forges tokens from what it has.
    Backup,
    /// Restores the latest backup into the running cluster.
    Restore,
    /// Wipes the cluster, and restores the latest backup.
    RestoreAnew,
    /// Wipes the cluster, and adds the same users in the same order.
    NewCluster,
    /// Kills and starts so many of the two gateways.
    RestartGateways(usize),
}

#[derive(Clone, Debug)]
struct Model {
    requires_login: bool,
    /// Whether each user has the role of its own name.
    users: BTreeMap<&'static str, bool>,
    /// The names of removed users.
    retired: BTreeSet<&'static str>,
}

impl Model {
    fn new() -> Model {
        Model {
            requires_login: true,
            users: [ROOT, USERS[0], USERS[1]].map(|user| (user, true)).into(),
            retired: BTreeSet::new(),
        }
    }

    /// Whether a caller may read each user's key, list the alarms, and list the users.
    fn allows(&self, certificate: &str, token: Option<&Token>) -> [bool; 4] {
        let user = match token.filter(|_| self.requires_login) {
            Some(Token { user: Some(user), .. }) => *user,
            Some(_) => return [false; 4],
            None if certificate == OPERATOR => return [!self.requires_login; 4],
            None => certificate,
        };
        if certificate != OPERATOR && self.retired.contains(user) {
            return [false; 4];
        }
        let Some(has_role) = self.users.get(user) else { return [false; 4] };
        let reads = |key| user == ROOT || (user == key && *has_role);
        [reads(USERS[0]), reads(USERS[1]), true, user == ROOT]
    }
}

#[derive(Debug)]
struct Token {
    text: String,
    /// Absent once the token has ended, and if it is forged.
    user: Option<&'static str>,
}

struct Trial {
    callers: Callers,
    model: Model,
    tokens: Vec<Token>,
    backup: Option<(PathBuf, Model)>,
    steps: Vec<Step>,
}

impl Trial {
    fn end_tokens(&mut self, of: Option<&str>) {
        self.tokens
            .iter_mut()
            .for_each(|token| _ = token.user.take_if(|user| of.is_none_or(|of| of == *user)));
    }

    async fn step(&mut self, step: Step) {
        self.steps.push(step);
        let Trial { callers, model, .. } = self;
        match step {
            Step::LogIn(user) => {
                let token = callers.log_in(user, PASSWORD).await;
                assert_eq!(token.is_some(), model.requires_login && model.users.contains_key(user));
                self.tokens.extend(token.map(|text| Token { text, user: Some(user) }));
            }
            Step::SetPassword(user) if model.users.contains_key(user) => {
                callers.set_password(user).await;
                self.end_tokens(Some(user));
            }
            Step::ToggleUser(user) if model.users.remove(user).is_some() => {
                callers.change(RightsChange::RemoveUser { user: user.into() }).await;
                model.retired.insert(user);
                self.end_tokens(Some(user));
            }
            Step::SetPassword(user) | Step::ToggleUser(user) => {
                callers.add_user(user).await;
                model.users.insert(user, false);
            }
            Step::ToggleRole(name) => {
                let Some(has_role) = model.users.get_mut(name) else { return };
                let (user, role) = (name.into(), name.into());
                *has_role = !*has_role;
                callers
                    .change(if *has_role {
                        RightsChange::Give { user, role }
                    } else {
                        RightsChange::Take { user, role }
                    })
                    .await;
            }
            Step::ToggleLogins => {
                model.requires_login = !model.requires_login;
                callers.operator.require_login(model.requires_login).await.unwrap();
                self.end_tokens(None);
            }
            Step::Backup => {
                let file = callers.daemons.folder.join(format!("backup-{}", self.steps.len()));
                callers.daemons.back_up(&file).await;
                self.tokens.extend(forge(&file).map(|text| Token { text, user: None }));
                self.backup = Some((file, model.clone()));
            }
            Step::Restore | Step::RestoreAnew => {
                let Some((file, mut then)) = self.backup.clone() else { return };
                if matches!(step, Step::RestoreAnew) {
                    callers.wipe().await;
                } else {
                    then.retired.append(&mut model.retired);
                }
                callers.daemons.restore(&file).await;
                // A gateway of release 0.1.0 notices a restore only by this number.
                let since = format!(".{}.", callers.operator.rights().await.unwrap().users[ROOT].since);
                assert!(self.tokens.iter().all(|token| !token.text.contains(&since)), "A7: {since} repeats");
                *model = then;
                self.end_tokens(None);
            }
            Step::NewCluster => {
                callers.wipe().await;
                callers.add_users().await;
                *model = Model::new();
                self.end_tokens(None);
            }
            Step::RestartGateways(count) => callers.restart_gateways(count).await,
        }
    }

    async fn check(&mut self, random: &mut StdRng) {
        let calls = [
            ("kv/range", key(USERS[0])),
            ("kv/range", key(USERS[1])),
            ("maintenance/alarm", json!({})),
            ("auth/user/list", json!({})),
        ];
        for token in self.tokens.iter().map(Some).chain([None]) {
            for certificate in [OPERATOR, USERS[0], USERS[1]] {
                let connection = self.callers.connection(random.random_range(0..2), certificate).await;
                let text = token.map_or("", |token| &token.text);
                let mut answers = [const { Value::Null }; 4];
                for ((call, ask), answer) in calls.iter().zip(&mut answers) {
                    *answer = connection.ask(text, call, ask).await;
                }
                let is_decided =
                    |answer: &Value| answer["code"].as_i64().is_none_or(|code| [3, 7, 16].contains(&code));
                assert!(
                    answers.iter().all(is_decided)
                        && answers.each_ref().map(|it| it["code"].is_null())
                            == self.model.allows(certificate, token),
                    "A7: after {:?}, with {:?}, {certificate} and {token:?} get {answers:?}",
                    self.steps,
                    self.model
                );
            }
        }
    }
}

/// Root's tokens, as well as they can be made from a backup: without a signature, and with one
/// whose key is the seal.
fn forge(backup: &Path) -> [String; 2] {
    let mut reading = Reader::open(backup).unwrap();
    while reading.records().unwrap().is_some() {}
    let rights = reading.rights();
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let sealed = |text: &str| {
        let mac = Hmac::<Sha256>::new_from_slice(rights.seal.as_ref().unwrap().0.as_bytes()).unwrap();
        format!("{text}.{}", hex(&mac.chain_update(text).finalize().into_bytes()))
    };
    let now = synod_link::host::unix_time().as_secs();
    let unsigned = sealed(&format!("{}.{}.{now}", hex(ROOT.as_bytes()), rights.users[ROOT].since));
    [sealed(&unsigned), unsigned]
}

async fn play(name: &str, steps: impl IntoIterator<Item = Step>) {
    let callers = Callers::start(name).await;
    let mut random = StdRng::seed_from_u64(callers.daemons.seed);
    let mut trial =
        Trial { callers, model: Model::new(), tokens: Vec::new(), backup: None, steps: Vec::new() };
    for step in steps {
        trial.step(step).await;
        trial.check(&mut random).await;
    }
}

#[test]
fn a7_every_credential_ever_issued_does_what_the_model_says() {
    for_seeds(async || {
        let mut random = StdRng::seed_from_u64(seed());
        let steps = std::iter::repeat_with(|| {
            let user = *USERS.choose(&mut random).unwrap();
            let anybody = if random.random_ratio(1, 3) { ROOT } else { user };
            let weighted = [
                (Step::LogIn(anybody), 8),
                (Step::SetPassword(anybody), 3),
                (Step::ToggleUser(user), 3),
                (Step::ToggleRole(user), 2),
                (Step::ToggleLogins, 3),
                (Step::Backup, 2),
                (Step::Restore, 1),
                (Step::RestoreAnew, 1),
                (Step::NewCluster, 1),
                (Step::RestartGateways(random.random_range(1..=2)), 2),
            ];
            weighted.choose_weighted(&mut random, |(_, weight)| *weight).unwrap().0
        });
        play("credentials", Vec::from_iter(steps.take(24))).await;
    });
}

#[test]
fn a7_a_token_outlives_all_gateways_but_not_its_cluster() {
    for_seeds(async || {
        play("tokens-wiped", [Step::LogIn(ROOT), Step::RestartGateways(2), Step::NewCluster]).await;
    });
}

#[test]
fn a7_a_backup_neither_makes_tokens_nor_revives_them() {
    for_seeds(async || {
        let (log_in, change) = (Step::LogIn(ROOT), Step::SetPassword(ROOT));
        play(
            "tokens-restored",
            [log_in, Step::Backup, change, log_in, Step::Restore, Step::RestoreAnew, change],
        )
        .await;
    });
}

#[test]
fn a7_a_certificate_binds_beside_an_ended_token() {
    for_seeds(async || {
        let (user, logins) = (USERS[0], Step::ToggleLogins);
        play("tokens-off", [Step::LogIn(user), Step::LogIn(ROOT), logins, Step::ToggleUser(user), logins])
            .await;
    });
}

#[test]
fn a7_a_removed_users_certificate_stays_invalid_when_the_name_is_added_again_and_restored() {
    for_seeds(async || {
        let (toggle, role) = (Step::ToggleUser(USERS[0]), Step::ToggleRole(USERS[0]));
        let log_in = Step::LogIn(USERS[0]);
        play("name-reused", [toggle, toggle, role, log_in, Step::Backup, Step::RestoreAnew, log_in]).await;
    });
}

#[test]
fn a7_no_route_serves_a_caller_without_a_login_or_with_a_removed_users_certificate() {
    for_seeds(async || {
        let callers = Callers::start("routes").await;
        callers.change(RightsChange::RemoveUser { user: USERS[0].into() }).await;
        let routes = include_str!("../../../../crates/gateway/src/server/json.rs").lines();
        let routes = routes.filter_map(|line| line.strip_prefix("    (\"")?.split('"').next());
        // Anybody may log in, and ask whether that is needed.
        let routes =
            Vec::from_iter(routes.filter(|route| !["auth/authenticate", "auth/status"].contains(route)));
        assert!(routes.len() > 40, "{routes:?}");
        // Each request takes the fields that it knows.
        let mut ask =
            json!({"key": "Yg==", "name": "YW5u", "ID": 1, "TTL": 9, "create_request": {"key": "Yg=="}});
        (ask["leader"], ask["perm"]) = (json!({"key": "Yg==", "rev": 2}), json!({"key": "Yg=="}));
        let mut empty_range = ask.clone();
        (empty_range["range_end"], empty_range["serializable"]) = ("YQ==".into(), true.into());
        for route in routes {
            for (certificate, ask) in
                [(OPERATOR, &ask), (USERS[0], &ask), (OPERATOR, &empty_range), (USERS[0], &empty_range)]
            {
                let mut connection = callers.connect(0, certificate).await;
                // These two refuse unknown fields.
                let is_strict = ["auth/user/add", "auth/user/changepw"].contains(&route);
                let ask = if is_strict { &json!({"name": ask["name"]}) } else { ask };
                connection.send("", route, ask).await;
                let answer = connection.next().await.to_string();
                let reasons = [
                    "user name is empty",
                    "permission denied",
                    "members are gateways",
                    "support etcd's Downgrade",
                ];
                assert!(
                    reasons.iter().any(|reason| answer.contains(reason)),
                    "A7: {certificate}: {route} {ask}: {answer}"
                );
            }
        }
    });
}

#[test]
fn a7_a_password_change_without_a_plain_password_sets_no_empty_one() {
    for_seeds(async || {
        let mut callers = Callers::start("hashed").await;
        let (root, hashed) = (callers.log_in(ROOT, PASSWORD).await.unwrap(), HASHED);
        for (call, ask, code, works) in [
            ("changepw", json!({"name": "ann", "hashedPassword": "bm8gaGFzaA=="}), json!(3), Some(PASSWORD)),
            ("changepw", json!({"name": "ann", "hashed_password": hashed}), json!(3), Some(PASSWORD)),
            ("add", json!({"name": "cy", "hashed_password": hashed}), json!(3), None),
            ("add", json!({"name": "cy", "options": {"nopassword": true}}), json!(3), None),
            ("changepw", json!({"name": "ann", "hashedPassword": hashed}), Value::Null, Some("new")),
            ("changepw", json!({"name": "ann"}), Value::Null, None),
            ("add", json!({"name": "cy", "hashedPassword": hashed}), Value::Null, Some("new")),
        ] {
            assert_eq!(
                callers.ask(OPERATOR, &root, &format!("auth/user/{call}"), &ask).await["code"],
                code,
                "{ask}"
            );
            for password in ["", PASSWORD, "new"] {
                let gets_in = callers.log_in(ask["name"].as_str().unwrap(), password).await.is_some();
                assert_eq!(gets_in, works == Some(password), "A7: {password:?} after {ask}");
            }
        }
    });
}
