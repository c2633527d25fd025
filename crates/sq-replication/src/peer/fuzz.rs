//! The body of the `peer` fuzz target.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use sq_meta::BrokerId;
use sq_sim::{SystemClock, TcpNetwork};
use sq_storage::SegmentIds;
use tokio::io::{join, sink};

use super::frame::{FrameReader, Keepalive};
use super::refusal::Kind;
use super::{Claim, Local, Secret, batch, handshake};

pub(super) fn local(id: u32) -> Local {
    Local {
        id: BrokerId(id),
        cluster_id: "cluster".to_owned(),
        address: format!("127.0.0.1:{}", id + 1),
        secret: Some(Secret::new("secret")),
        gate: None,
        link_delay: Duration::ZERO,
        network: Arc::new(TcpNetwork),
        clock: Arc::new(SystemClock),
        random: SegmentIds::seeded(id.into()),
    }
}

/// Feeds bytes to both sides of the handshake, the frame reader and the decoders of batches. Opens no socket.
///
/// # Panics
/// If the input authenticates without the secret, or yields more bytes than it has.
pub async fn check_any_bytes(input: &[u8]) {
    let local = local(0);
    assert!(
        handshake::accept(&local, &mut join(input, sink()))
            .await
            .is_err()
    );
    assert!(
        handshake::initiate(
            &local,
            local.keys().0,
            &mut join(input, sink()),
            BrokerId(1),
            true
        )
        .await
        .is_err()
    );
    // These are read only after authentication.
    let _ = Claim::decode_length_delimited(input);
    if let Kind::OtherMember(_, address) = Kind::decode(input) {
        assert!(!address.is_empty());
    }
    if let Ok(requests) = batch::decode(&input.to_vec().into()) {
        assert!(requests.len() <= batch::MAX_REQUESTS && input.ends_with(&requests.concat()));
    }
    if let Ok(runs) = batch::decode_ids(input) {
        assert!(runs.iter().flat_map(|run| [run.start, run.end]).is_sorted());
    }
    let keepalive = Keepalive::default();
    let (mut reader, mut total) = (FrameReader::new(input, &keepalive), 0);
    while let Ok((_, payload)) = reader.next().await {
        total += payload.map_or(0, |payload| payload.len());
    }
    assert!(total <= input.len());
}
