//! The order of the checks of admission control, for each kind of request.

use synod_protocol::Revision;
use synod_protocol::message::{HistoryRequest, KeyRange, RangeQuery};
use synod_protocol::rights::Actor;

use super::*;
use crate::admission::{Rejection, Request};

#[test]
fn divergence_is_checked_first_then_rights_then_reply_memory() {
    let (keys, consistency) = (KeyRange::one("k"), Consistency::Stale);
    let query = RangeQuery {
        id: 1,
        consistency,
        revision: None,
        keys: keys.clone(),
        limit: 1,
        want: QueryKind::Records,
    };
    let fetch = HistoryRequest::Key { key: "k".into(), after: Revision::ZERO };
    let mut driver = Driver::new();
    driver.receive(C7, ToLearner::ActsFor(Actor::User("unknown".into())));
    let Learner { admission, state, .. } = &mut driver.learner;
    // The client has no rights, and has used up its reply memory.
    admission.reserve_reply_memory(C7, state.config.tuning.peer_queue_bytes);
    for (request, reveals_state, expected) in [
        (Request::ReplySpace, false, "throttled"),
        (Request::Attach, true, "admitted"),
        (Request::Watch(&keys), true, "denied"),
        (Request::HistoryFetch(&fetch), true, "denied"),
        (Request::RangeDeleteResults, true, "throttled"),
        // The gets of a group are checked for divergence together.
        (Request::Gets, true, "admitted"),
        (Request::Get(b"k"), false, "denied"),
        (Request::RangeQuery(&query), true, "denied"),
        (Request::WatchEvents(&keys), true, "denied"),
    ] {
        for suspects_divergence in [false, true] {
            state.suspects_divergence = suspects_divergence;
            let found = match admission.admit(C7, request, state) {
                Ok(()) => "admitted",
                Err(Rejection::SuspectedDivergence) => "diverged",
                Err(Rejection::Loading) => "loading",
                Err(Rejection::Throttled { .. }) => "throttled",
                Err(Rejection::Denied(_)) => "denied",
            };
            let expected = if suspects_divergence && reveals_state { "diverged" } else { expected };
            assert_eq!(found, expected, "{request:?}");
        }
    }
}
