//! Dispatches the operator's administrative commands (`AdminCommand`) to their handlers. Each
//! command is available only from the cluster version that introduced it.

use synod_protocol::command::{AdminCommand, Outcome, Refusal};

use super::ApplyContext;
use crate::storage::Storage;

impl<S: Storage> ApplyContext<'_, S> {
    pub(super) fn administer(&mut self, command: &AdminCommand) -> Result<Outcome, Refusal> {
        match command {
            // This command only confirms that the cluster has reached a version, and
            // `AdminCommand::decode` has already checked that.
            AdminCommand::ConfirmVersion(_) => Ok(Outcome::RightsChanged),
            AdminCommand::BeginLoad(lineage) => self.begin_load(*lineage),
            AdminCommand::BeginImport(lineage) => self.begin_import(*lineage),
            AdminCommand::Follow { after, steps } => self.follow(*after, steps),
            AdminCommand::Prolong(leases) => self.prolong(leases),
            AdminCommand::SkipTo(revision) => self.skip_to(*revision),
            AdminCommand::KeepEtcdPasswords(passwords) => Ok(self.keep_etcd_passwords(passwords)),
            AdminCommand::RaiseValueLimit(bytes) => self.raise_value_limit(*bytes),
            AdminCommand::IsRetired(name) => {
                Ok(Outcome::number(self.authorizer.rights().retired.contains(name).into()))
            }
            _ => Err(Refusal::Unsound),
        }
    }
}
