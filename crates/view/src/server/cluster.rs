//! The routes for a live cluster. They require the token that was printed with the address. Other
//! users of this machine don't know it.

use std::sync::Arc;

use futures::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{Method, Request, StatusCode};
use tokio::time::{Duration, sleep};

use super::{Answer, Site, body, json, parse, refuse, respond};
use crate::live::Live;
use crate::play;

/// Between two pictures of a live cluster.
const FRAME_INTERVAL: Duration = Duration::from_millis(250);

impl Site {
    /// Shows a live cluster too.
    pub fn watching(mut self, live: Live) -> Site {
        (self.live, self.contents.live) = (Some(Arc::new(live)), true);
        self.token = format!("{:032x}", rand::random::<u128>());
        self
    }

    fn has_token(&self, request: &Request<Incoming>) -> bool {
        // A browser's stream of events can't set headers.
        let in_address = request
            .uri()
            .query()
            .and_then(|query| query.split('&').find_map(|pair| pair.strip_prefix("token=")));
        let given = request
            .headers()
            .get("x-token")
            .and_then(|token| token.to_str().ok())
            .or(in_address)
            .unwrap_or_default();
        // A constant-time comparison.
        let differs =
            given.bytes().zip(self.token.bytes()).fold(0, |differs, (one, other)| differs | (one ^ other));
        given.len() == self.token.len() && differs == 0
    }

    pub(super) async fn about_cluster(&self, request: Request<Incoming>, path: &str) -> Answer {
        let is_post = request.method() == Method::POST;
        // A saved minute needs no cluster.
        if is_post && path == "/minute" {
            return json(StatusCode::BAD_REQUEST, body(request).await.and_then(|file| play::open(&file)));
        }
        let Some(live) = self.live.clone() else {
            return refuse(
                StatusCode::NOT_FOUND,
                "this server isn't watching a cluster; use `synod-view \
                live` or `synod-view demo`",
            );
        };
        if !self.has_token(&request) {
            return refuse(StatusCode::FORBIDDEN, "open the address that synod-view printed, with its token");
        }
        match path {
            "/journey" => json(StatusCode::NOT_FOUND, live.journey().await),
            "/minute" => json(StatusCode::NOT_FOUND, live.minute().await),
            _ if is_post => match body(request).await.and_then(|bytes| parse(&bytes)) {
                Ok(action) => json(StatusCode::CONFLICT, live.perform(action).await),
                Err(why) => refuse(StatusCode::BAD_REQUEST, why),
            },
            _ => pictures(live),
        }
    }
}

/// A stream of pictures of the live cluster, as server-sent events.
fn pictures(live: Arc<Live>) -> Answer {
    let pictures = stream::unfold((live, true), async |(live, is_first)| {
        if !is_first {
            sleep(FRAME_INTERVAL).await;
        }
        let picture = serde_json::to_string(&live.frame()).expect("a picture is plain data");
        Some((Ok(Frame::data(format!("data: {picture}\n\n").into())), (live, false)))
    });
    respond(StatusCode::OK, "text/event-stream", StreamBody::new(pictures).boxed_unsync())
}
