//! A gRPC request ends at its deadline, even if its client never cancels it.

use std::time::Duration;

use prost::Message;
use serde_json::json;
use synod_gateway::api::etcdserverpb::watch_request::RequestUnion;
use synod_gateway::api::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use synod_gateway::api::v3electionpb::CampaignRequest;
use synod_gateway::api::v3lockpb::{LockRequest, LockResponse};
use synod_import::etcd_client::EtcdClient;
use synod_tests::DEADLINE;
use tokio::time::{sleep, timeout};

use super::server::Gateway;
use crate::frames::{Call, Connection};
use crate::{Daemons, for_seeds};

const LOCK: &str = "/v3lockpb.Lock/Lock";
const DEADLINE_EXCEEDED: &str = "4";

async fn begin(connection: &Connection, path: &str, deadline: &str, request: &impl Message) -> Call {
    let mut call = connection.call(path, &[("grpc-timeout", deadline)]).await;
    call.send(request);
    call.finish();
    call
}

#[test]
fn a_waiter_leaves_the_queue_at_its_deadline_and_a_patient_one_gets_the_lock() {
    for_seeds(async || {
        let daemons = Daemons::formed("gateway-lock-deadline", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        let connection = Connection::open(gateway.address()).await;
        for lease in 1..=4 {
            gateway.ask("lease/grant", json!({"ID": lease, "TTL": 3_600})).await;
        }
        let lock = |lease| LockRequest { name: "job".into(), lease };
        begin(&connection, LOCK, "1M", &lock(1)).await.next::<LockResponse>().await.unwrap().unwrap();

        let campaign = CampaignRequest { name: "job".into(), lease: 3, value: "me".into() };
        let hasty = [
            begin(&connection, LOCK, "2S", &lock(2)).await,
            begin(&connection, "/v3electionpb.Election/Campaign", "2000m", &campaign).await,
        ];
        for call in hasty {
            assert_eq!(
                timeout(DEADLINE, call.code()).await.expect("it outlives its deadline"),
                DEADLINE_EXCEEDED
            );
        }

        let mut patient = begin(&connection, LOCK, "99999999H", &lock(4)).await;
        sleep(Duration::from_secs(10)).await;
        gateway.ask("lock/unlock", json!({"key": "job/1"})).await;
        let held =
            timeout(DEADLINE, patient.next::<LockResponse>()).await.expect("an expired request has the lock");
        assert_eq!(held.unwrap().unwrap().key, "job/4");
    });
}

#[test]
fn streams_and_unfinished_requests_end_at_their_deadlines() {
    for_seeds(async || {
        let daemons = Daemons::formed("gateway-stream-deadline", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        let connection = Connection::open(gateway.address()).await;
        let watch = async |key: &'static str| {
            let create = WatchCreateRequest { key: key.into(), ..Default::default() };
            let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let mut call = begin(&connection, "/etcdserverpb.Watch/Watch", "20S", &request).await;
            assert!(call.next::<WatchResponse>().await.unwrap().unwrap().created);
            call
        };
        let idle = watch("idle").await;
        let mut unread = watch("large").await;
        let unfinished = connection.call("/etcdserverpb.KV/Put", &[("grpc-timeout", "20S")]).await;

        // This event exceeds the stream's window.
        let put = PutRequest { key: "large".into(), value: vec![0; 200_000].into(), ..Default::default() };
        let etcd = EtcdClient::connect(gateway.address(), &Default::default()).await.unwrap();
        etcd.unary::<_, ()>("/etcdserverpb.KV/Put", put).await.unwrap();

        sleep(Duration::from_secs(30)).await;
        for call in [idle, unfinished] {
            assert_eq!(
                timeout(DEADLINE, call.code()).await.expect("it outlives its deadline"),
                DEADLINE_EXCEEDED
            );
        }
        assert_eq!(unread.next::<WatchResponse>().await.unwrap_err().reason(), Some(h2::Reason::CANCEL));
    });
}
