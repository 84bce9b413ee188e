//! Three users of an encrypted site, and callers with a certificate each.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use synod_client::rights::{Access, ROOT, RightsChange};
use synod_client::{KeyRange, Password};

use super::connection::Connection;
use crate::Daemons;
use crate::entry_points::Site;

/// Each has a certificate, and a role of its name that may read and write the key of its name.
pub(super) const USERS: [&str; 2] = ["ann", "bob"];
/// The directory of `client.pem`, which names no user.
pub(super) const OPERATOR: &str = ".";
pub(super) const PASSWORD: &str = "open sesame";

pub(super) fn key(name: &str) -> Value {
    json!({"key": BASE64_STANDARD.encode(name)})
}

pub(super) struct Callers {
    site: Site,
    /// By gateway and certificate.
    connections: BTreeMap<(usize, &'static str), Connection>,
}

impl Deref for Callers {
    type Target = Site;

    fn deref(&self) -> &Site {
        &self.site
    }
}

impl DerefMut for Callers {
    fn deref_mut(&mut self) -> &mut Site {
        &mut self.site
    }
}

impl Callers {
    pub(super) async fn start(name: &str) -> Callers {
        let mut daemons = Daemons::prepare(name, (1, 1, 1), "");
        daemons.encrypt();
        let site = Site::without_gateways(daemons, USERS).await;
        let mut callers = Callers { site, connections: BTreeMap::new() };
        callers.add_users().await;
        callers.restart_gateways(0).await;
        callers
    }

    /// Forms a new cluster at the same addresses. The gateways go on running.
    pub(super) async fn wipe(&mut self) {
        self.daemons.nodes().into_iter().for_each(|node| self.daemons.hosts.wipe(node));
        self.daemons.start_all();
        self.daemons.form().await;
        self.connect_again().await;
    }

    pub(super) async fn connect_again(&mut self) {
        self.daemons.wait_until_serving().await;
        self.operator = self.daemons.client();
    }

    pub(super) async fn restart_gateways(&mut self, count: usize) {
        self.connections.clear();
        self.gateways.drain(..count);
        // Its requests to the learners must not displace the signing keys.
        synod_admin::status::status(&self.daemons.cluster).await;
        self.start_gateways().await;
    }

    pub(super) async fn change(&self, change: RightsChange) {
        self.operator.change_rights(change).await.unwrap();
    }

    pub(super) async fn add_user(&self, user: &str) {
        self.change(RightsChange::AddUser {
            user: user.into(),
            password: Some(Password::new(PASSWORD).hash()),
        })
        .await;
    }

    pub(super) async fn set_password(&self, user: &str) {
        self.change(RightsChange::SetPassword {
            user: user.into(),
            password: Some(Password::new(PASSWORD).hash()),
        })
        .await;
    }

    /// Adds root and [`USERS`], and switches logins on.
    pub(super) async fn add_users(&self) {
        for name in [ROOT, USERS[0], USERS[1]] {
            self.add_user(name).await;
            self.change(RightsChange::AddRole { role: name.into() }).await;
            self.change(RightsChange::Grant {
                role: name.into(),
                keys: KeyRange::one(name),
                access: Access::ReadWrite,
            })
            .await;
            self.change(RightsChange::Give { user: name.into(), role: name.into() }).await;
        }
        self.operator.require_login(true).await.unwrap();
    }

    pub(super) async fn log_in(&mut self, name: &str, password: &str) -> Option<String> {
        let ask = json!({"name": name, "password": password});
        self.ask(OPERATOR, "", "auth/authenticate", &ask).await["token"].as_str().map(Into::into)
    }

    /// A call at the first gateway.
    pub(super) async fn ask(
        &mut self,
        certificate: &'static str,
        token: &str,
        call: &str,
        ask: &Value,
    ) -> Value {
        self.connection(0, certificate).await.ask(token, call, ask).await
    }

    /// A connection that stays open between calls.
    pub(super) async fn connection(&mut self, gateway: usize, certificate: &'static str) -> &mut Connection {
        let connection = match self.connections.remove(&(gateway, certificate)) {
            Some(known) => known,
            None => self.connect(gateway, certificate).await,
        };
        self.connections.entry((gateway, certificate)).or_insert(connection)
    }

    pub(super) async fn connect(&self, gateway: usize, certificate: &str) -> Connection {
        Connection::open(self.gateways[gateway].address(), &self.daemons.folder.join("keys"), certificate)
            .await
    }
}
