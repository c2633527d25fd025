//! Charges the response to a listing before it is sent. Its size is known only once it is built.
//!
//! 1. The **writer** of the connection waits for a turn, and has the response built.
//! 2. A small response is sent as it is. A large one takes its size from the listing's pool.
//! 3. If the pool is short, the writer drops the response, waits for the memory, and builds it again.
//!
//! Invariant: whoever waits for memory or for a client holds neither a turn nor an uncharged response.

use std::time::Duration;

use sq_protocol::message::RequestFrame;
use sq_util::budget::MemoryPermit;
use sq_util::listing_memory::Listing;
use sq_util::request_memory::SMALL_BYTES;

use super::connection::{Connection, ConnectionError};
use super::reply::{PendingResponse, Reply};

/// How long a listing goes on after the end of its connection's input, or after the broker began to
/// stop. A client that has closed only its own side still gets a prompt response.
const GRACE: Duration = Duration::from_secs(5);

/// A listing, and the request from which it can be built again.
pub(super) type Repeatable = (Listing, RequestFrame);

impl Connection {
    pub(super) async fn list(
        &self,
        pending: PendingResponse,
        request: Repeatable,
    ) -> Result<Option<Reply>, ConnectionError> {
        let abandoned = async {
            // The connection holds the sender.
            let _ = self.respond_now.subscribe().wait_for(|now| *now).await;
            self.broker.clock.sleep(GRACE).await;
        };
        tokio::select! {
            biased;
            reply = self.build(pending, request) => reply,
            () = abandoned => Err(ConnectionError::Abandoned),
        }
    }

    async fn build(
        &self,
        mut pending: PendingResponse,
        (listing, frame): Repeatable,
    ) -> Result<Option<Reply>, ConnectionError> {
        let memory = self.node_memory.listings();
        let (pool, mut held) = (memory.pool(listing), MemoryPermit::nothing());
        loop {
            let turn = memory.turn(listing).await;
            let Some(reply) = pending.reply(&self.produce_timer).await? else {
                return Ok(None);
            };
            let bytes = reply.encoded.len();
            if bytes <= SMALL_BYTES {
                return Ok(Some(reply));
            }
            if pool.try_resize(&mut held, bytes) {
                return Ok(Some(reply.charged_to(pool, held)));
            }
            drop((reply, turn, held));
            // The state may grow meanwhile.
            held = pool.take(bytes + bytes / 8).await;
            let (nothing, mut stop) = (MemoryPermit::nothing(), self.respond_now.subscribe());
            (pending, _) = Box::pin(self.begin(frame.clone(), nothing, &mut stop)).await?;
        }
    }
}
