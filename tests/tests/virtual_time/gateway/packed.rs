//! A8: limits count the unpacked bytes of a request in gzip, in JSON and in gRPC.

use std::io::Write;

use flate2::write::GzEncoder;
use hyper::Request;
use prost::Message;
use synod_gateway::api::etcdserverpb::PutRequest;

use super::server::Gateway;
use crate::{Daemons, for_seeds, http};

fn packed(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Default::default());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn a8_a_packed_request_is_refused_while_it_is_unpacked() {
    for_seeds(async || {
        let daemons =
            Daemons::prepare("packed", (1, 1, 1), "[tuning]\nheld_bytes = 400000\n").serving().await;
        let gateway = Gateway::start(&daemons).await;
        let (root, nobody) = (gateway.log_in().await, String::new());
        // A damaged request has a wrong checksum, which is found only if all of it is unpacked.
        for (token, bytes, is_damaged, expected) in [
            (&root, 60_000, false, ""),
            (&root, 60_000, true, "not valid gzip"),
            (&nobody, 120_000, true, "user name is empty"),
            (&root, 600_000, true, "too many requests"),
        ] {
            let pack = |plain: &[u8]| {
                let mut packed = packed(plain);
                let checksum = packed.len() - 8;
                packed[checksum] ^= u8::from(is_damaged);
                packed
            };
            let post = |path: &str| {
                let call = Request::post(format!("/{path}"));
                if token.is_empty() { call } else { call.header("authorization", token) }
            };
            let json = pack(format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(bytes)).as_bytes());
            let answer =
                http::send(gateway.address(), post("v3/kv/put").header("content-encoding", "gzip"), json);
            let answer: serde_json::Value = http::text(answer.await).await.parse().unwrap();
            let put = PutRequest { key: "a".into(), value: vec![0; bytes].into(), ..Default::default() };
            let put = pack(&put.encode_to_vec());
            let call = post("etcdserverpb.KV/Put")
                .header("content-type", "application/grpc")
                .header("grpc-encoding", "gzip");
            let status = http::send(
                gateway.address(),
                call,
                [&[1], &(put.len() as u32).to_be_bytes()[..], &put].concat(),
            )
            .await;
            let status = tonic::Status::from_header_map(status.headers());
            for said in [answer["message"].as_str(), status.as_ref().map(tonic::Status::message)] {
                let is_right =
                    said.map_or(expected.is_empty(), |said| !expected.is_empty() && said.contains(expected));
                assert!(is_right, "A8: {bytes} bytes get {said:?}, not {expected:?}");
            }
        }
    });
}
