//! The administrative methods of `Client`, which read or change the cluster's version, roster and
//! limits.

use synod_protocol::command::{AdminCommand, Operation};
use synod_protocol::message::RangeQuery;

use crate::client::Client;
use crate::outcome::{At, CallError, Failure, Response};

impl Client {
    /// Runs an administrative command. Fails with `Refusal::Unsound` if the command requires a
    /// higher cluster version than the current one.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_protocol::ClusterVersion;
    /// use synod_protocol::command::AdminCommand;
    ///
    /// client.administer(&AdminCommand::ConfirmVersion(ClusterVersion::V3)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn administer(&self, command: &AdminCommand) -> Result<(), CallError> {
        self.driver().write(command.operation()).await.map(drop)
    }

    /// Runs an administrative command, and returns its numeric result.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let command = synod_protocol::command::AdminCommand::Prolong(Vec::new());
    /// assert_eq!(client.administer_for_number(&command).await?.value, 0);
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn administer_for_number(&self, command: &AdminCommand) -> Result<At<u64>, CallError> {
        let At { value, slot } = self.driver().write(command.operation()).await?;
        Ok(At { value: value.as_number().unwrap_or(0), slot })
    }

    /// Returns the number of the current roster, which rises with membership changes. This uses a
    /// quorum read, and requires cluster version 4 or later.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let has_changed = client.roster_number().await? > 1;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn roster_number(&self) -> Result<u64, CallError> {
        match self.driver().query(RangeQuery::roster_number(0)).await? {
            Response::Part(page) => Ok(page.count),
            _ => Err(Failure::Closed.into()),
        }
    }

    /// Returns the maximum size of a value in bytes, using a quorum read. Requires no permissions.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// println!("values may have {} bytes", client.value_limit().await?);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn value_limit(&self) -> Result<u64, CallError> {
        let configured = self.cluster().limits.value_bytes;
        match self.driver().query(RangeQuery::raised_value_limit()).await {
            Ok(Response::Part(page)) => Ok(configured.max(page.count)),
            Ok(_) => Err(Failure::Closed.into()),
            Err(error) => Err(error),
        }
    }

    /// Raises the maximum size of a value to `value_bytes`, which may be up to 4 MiB. Returns the
    /// resulting limit, which never decreases. Below cluster version 6, this fails with
    /// `Refusal::Unsound`.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// assert!(client.raise_value_limit(3 << 20).await? >= 3 << 20);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn raise_value_limit(&self, value_bytes: u64) -> Result<u64, CallError> {
        Ok(self.administer_for_number(&AdminCommand::RaiseValueLimit(value_bytes)).await?.value)
    }

    /// Sets the storage quota, which limits the total size of all keys and values in bytes. A quota
    /// of 0 means no limit. Puts that exceed the quota fail with `Refusal::FULL`. This method
    /// returns once the cluster has added up the sizes of all existing keys.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// client.limit_total_bytes(8 << 30).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn limit_total_bytes(&self, total_bytes: u64) -> Result<(), CallError> {
        while self.driver().write(Operation::Limit { total_bytes }).await?.value.is_limit_counting() {}
        Ok(())
    }
}
