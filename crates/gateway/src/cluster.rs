//! Serves etcd's Cluster service, which lists and changes the members.
//!
//! A cluster in etcd mode has a [member list](crate::member_list), which these RPCs change.
//! In any other cluster, the gateways are reported as the members. Requests to change them are
//! rejected before they reach this module, because such a cluster is reconfigured with
//! `synod admin change`.

use std::time::Duration;

use futures::future::try_join3;
use synod_client::Consistency;
use synod_link::host;
use tokio::time::timeout;

use crate::api::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest,
    MemberUpdateResponse, ResponseHeader,
};
use crate::context::{Audience, CallContext};
use crate::error::EtcdError;
use crate::member_list::{Change, Registry, change, checked_urls, reach_moved};
use crate::membership::for_clients;
use crate::settings::REQUEST_TIMEOUT;

/// The timeout of a quorum read if the request can continue without its result. For example, a
/// serializable MemberList waits this long for a newer list, and then returns the known list.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

impl CallContext {
    pub(crate) async fn member_list(
        &self,
        request: MemberListRequest,
    ) -> Result<MemberListResponse, EtcdError> {
        let registry = self.membership.registry();
        let current =
            async { if request.linearizable { self.current_revision().await.map(Some) } else { Ok(None) } };
        let is_current = async {
            let Some(registry) = registry else { return Ok(false) };
            let client = self.admin_client.with_deadline(REFRESH_TIMEOUT);
            Ok(self.membership.poller().has_leader() && registry.is_current(&client).await)
        };

        // Each of these three futures may need a quorum read. Run them concurrently, so that they
        // share one.
        let (known, current, is_current) =
            try_join3(self.refresh_status(Audience::Identified), current, is_current).await?;
        let revision = current.unwrap_or(known.value);

        if !is_current && let Some(registry) = registry {
            if request.linearizable {
                timeout(REQUEST_TIMEOUT, registry.catch_up()).await.map_err(|_| EtcdError::TimedOut)?;
            } else if self.membership.poller().has_leader() {
                // After a timeout, the list that is already known is good enough for a serializable
                // request.
                let _ = timeout(REFRESH_TIMEOUT, registry.catch_up()).await;
            }
        }

        self.membership.look_for_replacements().await;
        Ok(MemberListResponse { header: self.header(revision), members: self.membership.all() })
    }

    pub(crate) async fn member_add(&self, request: MemberAddRequest) -> Result<MemberAddResponse, EtcdError> {
        let id = host::random::<u64>().max(1);
        let add =
            Change::Add { id, peer_urls: checked_urls(&request.peer_ur_ls)?, is_learner: request.is_learner };
        let (header, members) = self.change_members(add).await?;
        Ok(MemberAddResponse {
            header,
            member: members.iter().find(|member| member.id == id).cloned(),
            members,
        })
    }

    pub(crate) async fn member_remove(
        &self,
        request: MemberRemoveRequest,
    ) -> Result<MemberRemoveResponse, EtcdError> {
        let (header, members) = self.change_members(Change::Remove(request.id)).await?;
        Ok(MemberRemoveResponse { header, members })
    }

    async fn lacks_quorum(&self) -> bool {
        self.admin_client.with_deadline(REFRESH_TIMEOUT).record("", Consistency::Linearizable).await.is_err()
    }

    pub(crate) async fn member_update(
        &self,
        request: MemberUpdateRequest,
    ) -> Result<MemberUpdateResponse, EtcdError> {
        let peer_urls = checked_urls(&request.peer_ur_ls)?;

        // Changing the list needs a quorum, and the quorum may need the very member whose URL is
        // wrong. So if there is no quorum, first give the new URLs to the cluster's processes, so
        // that they can reach that member. This step is allowed in two cases:
        //
        // - The request only repeats the peer URLs in this member's own command-line flags.
        // - The user has root's permissions according to a stale read, which needs no quorum.
        //
        // The change of the list itself always requires root.
        let repeats_flags = |registry: &Registry| {
            registry.own().is_some_and(|own| own.id == request.id)
                && peer_urls.iter().all(|url| registry.unlisted_urls().contains(url))
        };
        if let Some(registry) = self.membership.registry()
            && self.lacks_quorum().await
            && (repeats_flags(registry) || self.rights_with(Consistency::Stale).await?.1)
        {
            reach_moved(registry, request.id, &peer_urls).await;
        }

        let update = Change::Update { id: request.id, peer_urls };
        let (header, members) = self.change_members(update).await?;
        Ok(MemberUpdateResponse { header, members })
    }

    pub(crate) async fn member_promote(
        &self,
        request: MemberPromoteRequest,
    ) -> Result<MemberPromoteResponse, EtcdError> {
        let (header, members) = self.change_members(Change::Promote(request.id)).await?;
        Ok(MemberPromoteResponse { header, members })
    }

    async fn change_members(
        &self,
        wanted: Change,
    ) -> Result<(Option<ResponseHeader>, Vec<Member>), EtcdError> {
        self.check_root().await?;
        let registry = self
            .membership
            .registry()
            .ok_or_else(|| EtcdError::internal("can't change members without a member list"))?;

        // Read the revision first, because a member that removes itself can't read afterwards.
        let revision = self.current_revision().await?;
        let list = change(registry, &wanted).await?;
        Ok((self.header(revision), for_clients(list)))
    }
}
