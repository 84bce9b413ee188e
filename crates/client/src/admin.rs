//! Administrative calls that concern the whole cluster: its version, roster and storage quota.

use synod_protocol::command::{AdminCommand, Operation};
use synod_protocol::message::RangeQuery;

use crate::client::Client;
use crate::outcome::{At, CallError, Failure, Response};

impl Client {
    /// Runs an administrative command. If the cluster version is below the command's, it fails with
    /// [`Refusal::Unsound`](crate::Refusal::Unsound).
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

    /// Runs an administrative command that has a number for its result.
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

    /// The number of the roster in force, from a quorum read. It needs cluster version 4.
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

    /// Sets the storage quota: the limit on the bytes of all keys and values together, or 0 for
    /// none. Beyond it, puts fail with [`Refusal::FULL`](crate::Refusal::FULL). Returns once the
    /// sizes of all existing keys are counted.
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
