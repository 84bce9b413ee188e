//! The request for one page of a learner's history.

use synod_protocol::message::{HistoryReply, HistoryRequest, Message, ToClient, ToLearner};
use synod_store::history::{EntryOffset, Page, PageHeader};

use crate::chunk_fetcher::{ChunkRequest, Pipeline};
use crate::rpc::RpcError;

/// The request for the next page.
pub(super) struct PageFetch {
    pub(super) from: EntryOffset,
    /// Whether more pages are known to follow, so that they are asked for ahead.
    pub(super) is_behind: bool,
}

impl ChunkRequest for PageFetch {
    type Chunk = HistoryReply;

    async fn send(&mut self, learner: &mut Pipeline) -> Result<HistoryReply, RpcError> {
        let message = |request| Message::Learner(ToLearner::Recall(request));
        let request = message(HistoryRequest::Page { from: self.from });
        // An empty page that was asked for earlier says nothing about the present.
        let is_wanted = |reply: &ToClient| {
            let ToClient::Recalled(HistoryReply::Page(bytes)) = reply else { return false };
            bytes.len() > PageHeader::BYTES
                && PageHeader::read(bytes).is_some_and(|it| it.from.spot == self.from)
        };
        let ahead = self.is_behind.then(|| message(HistoryRequest::NEXT_PAGE));
        let reply = learner.request(&request, ahead, is_wanted).await?;
        Ok(if let ToClient::Recalled(reply) = reply { reply } else { HistoryReply::Later })
    }
}

/// The page in a reply, if it has an intact one.
pub(super) fn page_of(reply: &HistoryReply) -> Option<Page> {
    let HistoryReply::Page(bytes) = reply else { return None };
    Page::read(bytes)
}
