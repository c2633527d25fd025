//! The peer services of a broker, on the wire.

use sq_replication::peer::Lane;

use super::*;

#[tokio::test(start_paused = true)]
async fn each_service_keeps_its_tag_and_encoding() {
    let cluster = Cluster::start().await;
    let _inspector = crate::http::Inspector::start(&cluster.brokers[&2]);
    let exchanges: [(&str, &[u8], &[u8]); 8] = [
        ("console", b"\x42\x0d{\"Groups\":[]}", b"[]"),
        ("no transaction markers", b"\x4a\x02\x12\x00", b"\x00"),
        ("a rack subscription", b"\x52\x02\x12\x00", b"\x08\x01"),
        ("no share probes", b"\x5a\x00", b"\x00"),
        (
            "dead letters",
            b"\xc2\x02\x00",
            b"\x24\x0a\x22its leader does not know the topic",
        ),
        ("no connections to check", b"\x82\x03\x00", b"\x00"),
        ("the lag in no topics", b"\x82\x04\x00", b"\x00"),
        ("mirrors", b"\x82\x02\x09\"CatchUp\"", b"null"),
    ];
    for (name, field, response) in exchanges {
        let request = vec![[b"\x0a\x00", field].concat().into()];
        let call = cluster.brokers[&1]
            .cluster()
            .unwrap()
            .call(BrokerId(2), Lane::Control, request);
        assert_eq!(call.await.unwrap(), response, "{name}");
    }
}
