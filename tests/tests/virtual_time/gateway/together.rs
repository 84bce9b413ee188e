//! What etcd's clients expect to happen together, whatever others do at the same time.

use synod_gateway::api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, WatchCreateRequest,
};
use synod_import::etcd_client::EtcdClient;

use super::server::Gateway;
use crate::{Daemons, for_seeds};

const PUT: &str = "/etcdserverpb.KV/Put";

#[test]
fn the_changes_of_one_revision_come_in_one_answer() {
    for_seeds(async || {
        const KEYS: usize = 40;
        let daemons = Daemons::formed("gateway-whole", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        let etcd = EtcdClient::connect(gateway.address(), &Default::default()).await.unwrap();
        // Learners send so many keys in several pages.
        for number in 0..KEYS {
            let put = PutRequest {
                key: format!("k{number}").into(),
                value: vec![7; 64 << 10].into(),
                ..Default::default()
            };
            etcd.unary::<_, PutResponse>(PUT, put).await.unwrap();
        }
        let (key, range_end) = ("k".into(), "l".into());
        let create = WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
        let mut changes = etcd.watch(create).await.unwrap();
        assert!(changes.next().await.unwrap().unwrap().created);
        let delete = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
        let _deleted: DeleteRangeResponse = etcd.unary("/etcdserverpb.KV/DeleteRange", delete).await.unwrap();
        let reply = changes.next().await.unwrap().unwrap();
        assert_eq!(reply.events.len(), KEYS);
    });
}
