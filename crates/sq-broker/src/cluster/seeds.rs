//! Lets a broker join or find its cluster through another broker's client address.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::{Buf, BytesMut};
use kafka_protocol::messages::RequestHeader;
use kafka_protocol::protocol::{Decodable, Encodable};
use sq_protocol::admin::cluster::{AdminCommand, ClusterAdminRequest, ClusterAdminResponse, KEY};
use sq_protocol::read_frame;
use sq_sim::{Listener, Network, Resolver, Stream};
use tokio::io::AsyncWriteExt;

const MAX_RESPONSE_BYTES: usize = 4096;

/// Connects to the peer listener of the broker at an address, whichever of its listeners that is.
#[derive(Debug)]
pub(super) struct SeedNetwork(pub(super) Arc<dyn Network>);

#[async_trait]
impl Network for SeedNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.0.listen(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let Ok(response) = ask_for_peer_address(self.0.connect(address).await?).await else {
            return self.0.connect(address).await;
        };
        let peer: String = response
            .result()
            .map_err(|error| io::Error::new(io::ErrorKind::Unsupported, error))?;
        let connected = self.0.connect(&peer).await;
        connected.map_err(|error| io::Error::other(format!("its peer listener {peer:?}: {error}")))
    }

    fn resolver(&self) -> Option<&Resolver> {
        self.0.resolver()
    }
}

async fn ask_for_peer_address(mut stream: Box<dyn Stream>) -> anyhow::Result<ClusterAdminResponse> {
    let mut request = BytesMut::new();
    RequestHeader::default()
        .with_request_api_key(KEY)
        .encode(&mut request, 1)?;
    ClusterAdminRequest::of(&AdminCommand::PeerAddress).encode(&mut request, 0)?;
    stream.write_u32(request.len().try_into()?).await?;
    stream.write_all(&request).await?;
    stream.flush().await?;
    let response = read_frame(&mut stream, &mut BytesMut::new(), MAX_RESPONSE_BYTES).await?;
    let mut response = response.unwrap_or_default();
    let _correlation_id = response.try_get_i32()?;
    ClusterAdminResponse::decode(&mut response, 0)
}
