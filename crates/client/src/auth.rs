//! Authentication and authorization: users, roles and passwords, as in etcd's Auth service.

use std::sync::LazyLock;

use argon2::password_hash::phc::{Output, ParamsString, Salt};
use argon2::password_hash::{self, CustomizedPasswordHasher};
use argon2::{Algorithm, Argon2, Block, Params, PasswordHash, PasswordVerifier, Version};
use synod_protocol::command::Operation;
use synod_protocol::message::{Consistency, RangeQuery};
use synod_protocol::rights::{Rights, RightsChange, Secret};
use synod_protocol::wire;

use crate::client::Client;
use crate::outcome::{CallError, Failure, Response};

/// A user's password in plain text. Only its hash is ever sent.
#[derive(Debug)]
pub struct Password(Secret);

impl Password {
    /// Wraps a password as the user typed it.
    pub fn new(text: impl Into<String>) -> Password {
        Password(Secret(text.into()))
    }

    /// Computes the salted Argon2 hash that the cluster stores. Hashing takes tens of milliseconds
    /// and 19 MiB of memory, which makes guessing passwords expensive.
    pub fn hash(&self) -> Secret {
        let salt: [u8; argon2::RECOMMENDED_SALT_LEN] = rand::random();
        let hashed = Hasher.hash_password_with_params(self.0.0.as_bytes(), &salt, Params::default());
        Secret(hashed.expect("Argon2's default parameters are valid").to_string())
    }

    /// Whether this password matches the hash. The check takes as long as [`Password::hash`] even
    /// if there is no hash, so that its timing doesn't reveal which users exist.
    pub fn verify(&self, hashed: Option<&Secret>) -> bool {
        static DUMMY_HASH: LazyLock<Secret> = LazyLock::new(|| Password::new("").hash());
        let hash = hashed.unwrap_or_else(|| &DUMMY_HASH).0.as_str();
        let matches = |hash| Hasher.verify_password(self.0.0.as_bytes(), &hash).is_ok();
        PasswordHash::new(hash).is_ok_and(matches) && hashed.is_some()
    }
}

/// glibc allocates blocks above this size directly from the kernel, and returns them to the kernel
/// when they are freed.
const MAPPED_BYTES: usize = 32 << 20;

/// An Argon2 hasher that returns its working memory to the operating system after each hash.
///
/// The default hasher would waste memory. It allocates its 19 MiB on the heap, where freed memory
/// stays with the process. And because that block must be aligned, the allocator doesn't reuse it
/// for the next hash.
struct Hasher;

impl CustomizedPasswordHasher<PasswordHash> for Hasher {
    type Params = Params;

    fn hash_password_customized(
        &self,
        password: &[u8],
        salt: &[u8],
        algorithm: Option<&str>,
        version: Option<u32>,
        params: Params,
    ) -> password_hash::Result<PasswordHash> {
        let algorithm = algorithm.map(Algorithm::try_from).transpose()?.unwrap_or_default();
        let version = version.map(Version::try_from).transpose()?.unwrap_or_default();

        // Reserve more than `MAPPED_BYTES`, so that freeing the vector returns its memory to the
        // kernel. The spare capacity is never touched, so it uses no physical memory.
        let mut memory: Vec<Block> = Vec::new();
        let capacity = params.block_count().max(MAPPED_BYTES / Block::SIZE + 1);
        memory.try_reserve_exact(capacity).map_err(|_| argon2::Error::OutOfMemory)?;
        memory.resize(params.block_count(), Block::default());

        let mut output = vec![0; params.output_len().unwrap_or(Params::DEFAULT_OUTPUT_LEN)];
        let argon2 = Argon2::new(algorithm, version, params);
        argon2.hash_password_into_with_memory(password, salt, &mut output, &mut memory)?;
        Ok(PasswordHash {
            algorithm: algorithm.ident(),
            version: Some(version.into()),
            params: ParamsString::try_from(argon2.params())?,
            salt: Some(Salt::new(salt)?),
            hash: Some(Output::new(&output)?),
        })
    }
}

impl Client {
    /// Changes a user, a role, or a role's permissions.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    /// use synod_client::rights::{Access, RightsChange};
    ///
    /// let (user, role) = ("app".to_string(), "config-reader".to_string());
    /// client.change_rights(RightsChange::AddRole { role: role.clone() }).await?;
    /// let (keys, access) = (KeyRange::prefix("config/"), Access::Read);
    /// client.change_rights(RightsChange::Grant { role: role.clone(), keys, access }).await?;
    /// client.change_rights(RightsChange::AddUser { user: user.clone(), password: None }).await?;
    /// client.change_rights(RightsChange::Give { user, role }).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn change_rights(&self, change: RightsChange) -> Result<(), CallError> {
        self.driver().write(Operation::Rights { change: wire::encode_opaque(&change) }).await.map(|_| ())
    }

    /// Enables or disables authentication for the clients of gateways. It can be enabled only once
    /// the user `root` has the role `root`, since otherwise no user could administer the cluster.
    ///
    /// Without TLS, the members' own ports still admit everybody. Unlike `synod user login on`,
    /// this method doesn't [check](synod_protocol::cluster::OpenPort::check) for that.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::Password;
    /// use synod_client::rights::{RightsChange, ROOT};
    ///
    /// let (user, role) = (ROOT.to_string(), ROOT.to_string());
    /// let password = Some(Password::new("open sesame").hash());
    /// client.change_rights(RightsChange::AddUser { user: user.clone(), password }).await?;
    /// client.change_rights(RightsChange::Give { user, role }).await?;
    /// client.require_login(true).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn require_login(&self, is_required: bool) -> Result<(), CallError> {
        self.change_rights(Client::login_switch(is_required)).await
    }

    /// Returns the change that [`Client::require_login`] applies to enable or disable
    /// authentication.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// client.change_rights(synod_client::Client::login_switch(true)).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub fn login_switch(is_required: bool) -> RightsChange {
        let signing_key =
            || Secret(format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>()));
        if is_required {
            RightsChange::RequireLogin { seal: signing_key() }
        } else {
            RightsChange::RequireNoLogin
        }
    }

    /// Reads all users and roles, with their permissions. A client that acts on behalf of a user
    /// sees only that user and that user's roles, unless the user has the role `root`.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// for (name, user) in client.rights().await?.users {
    ///     println!("{name} has the roles {:?}", user.roles);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn rights(&self) -> Result<Rights, CallError> {
        self.rights_with(Consistency::Linearizable).await
    }

    /// Like [`Client::rights`], with a choice of consistency. A stale read needs no quorum.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let rights = client.rights_with(synod_client::Consistency::Stale).await?;
    /// println!("logins are required: {}", rights.login);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn rights_with(&self, consistency: Consistency) -> Result<Rights, CallError> {
        self.query_rights(RangeQuery::rights(consistency)).await
    }

    /// Like [`Client::rights_with`], but for one user. The result may omit all roles and all other
    /// users.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let rights = client.rights_of("app", synod_client::Consistency::Linearizable).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn rights_of(&self, user: &str, consistency: Consistency) -> Result<Rights, CallError> {
        self.query_rights(RangeQuery::user(user, consistency)).await
    }

    /// Reads one user, or all users if `user` is `None`. Besides its own Argon2 hash of a password,
    /// the cluster stores a bcrypt hash, which is etcd's format. The result has these bcrypt
    /// hashes. Below cluster version 5, it has the Argon2 hashes instead.
    ///
    /// ```no_run
    /// # use synod_client::{CallError, Client, Consistency};
    /// # async fn example(client: Client) -> Result<(), CallError> {
    /// let all = client.etcd_passwords(None, Consistency::Stale).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn etcd_passwords(
        &self,
        user: Option<&str>,
        consistency: Consistency,
    ) -> Result<Rights, CallError> {
        let query = user.map_or(RangeQuery::rights(consistency), |user| RangeQuery::user(user, consistency));
        self.query_rights(query.with_etcd_passwords()).await
    }

    async fn query_rights(&self, query: RangeQuery) -> Result<Rights, CallError> {
        match self.driver().query(query).await? {
            Response::Rights(rights) => Ok(*rights),
            _ => Err(Failure::Closed.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_matches_only_its_own_hash_and_is_never_printed() {
        let (right, wrong) = (Password::new("open sesame"), Password::new("open barley"));
        let hash = right.hash();
        assert!(right.verify(Some(&hash)) && !wrong.verify(Some(&hash)));
        assert!(
            !right.verify(None) && !Password::new("").verify(None),
            "nobody without a password can log in"
        );
        let earlier = argon2::PasswordHasher::hash_password(&Argon2::default(), b"open sesame").unwrap();
        assert!(right.verify(Some(&Secret(earlier.to_string()))), "a hash of an earlier release");
        assert!(Argon2::default().verify_password(b"open sesame", hash.0.as_str()).is_ok());
        assert_ne!(hash, right.hash(), "equal passwords must not look equal");
        assert!(!format!("{right:?} {hash:?}").contains("sesame"));
    }
}
