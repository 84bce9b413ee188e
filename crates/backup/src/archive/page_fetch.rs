//! The request with which the archiver fetches one page (a block of consecutive changes) from a
//! learner's history.

use synod_admin::chunk_fetcher::{ChunkRequest, Pipeline};
use synod_admin::rpc::RpcError;
use synod_protocol::message::{HistoryReply, HistoryRequest, Message, ToClient, ToLearner};
use synod_store::history::{EntryOffset, Page, PageHeader};

/// The request for the next page.
pub(super) struct PageFetch {
    pub(super) from: EntryOffset,
    /// Whether more pages probably follow. If so, the requests for them are pipelined.
    pub(super) is_behind: bool,
}

impl ChunkRequest for PageFetch {
    type Chunk = HistoryReply;

    async fn send(&mut self, learner: &mut Pipeline) -> Result<HistoryReply, RpcError> {
        let message = |request| Message::Learner(ToLearner::Recall(request));
        let request = message(HistoryRequest::Page { from: self.from });
        // Use the reply to an earlier, pipelined request only if it begins at `from` and has
        // changes. An empty page shows only that there were no changes when the learner sent it, so
        // the request is then sent again.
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

/// The page in `reply`, if there is one and it is intact.
pub(super) fn page_of(reply: &HistoryReply) -> Option<Page> {
    let HistoryReply::Page(bytes) = reply else { return None };
    Page::read(bytes)
}
