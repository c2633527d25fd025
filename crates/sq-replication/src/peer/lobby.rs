//! The peer listener of a **newcomer**, a broker that is not in a cluster yet. It refuses every
//! handshake, and the refusal says whether it may found a cluster. Silence would look like a member
//! that hangs.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use sq_sim::task::timeout;
use sq_sim::{Listener, Stream};

use super::refusal::Refusal;
use super::server::{ACCEPT_BACKOFF, MAX_HANDSHAKES};
use super::{Local, handshake};

/// What a newcomer is going to do. The numbers are part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intent {
    /// It was not asked to bootstrap.
    OnlyJoins = 1,
    /// It founds a cluster if the answers of its seeds allow that.
    MayFound = 2,
    /// They allow it so far.
    Founds = 3,
    /// It has seen a cluster, and joins that.
    HasSeenCluster = 4,
}

impl Intent {
    pub(super) const ALL: [Self; 4] = [
        Self::OnlyJoins,
        Self::MayFound,
        Self::Founds,
        Self::HasSeenCluster,
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Newcomer {
    pub(crate) incarnation: u64,
    pub(crate) intent: Intent,
}

#[derive(Debug)]
pub(crate) struct Lobby {
    pub(crate) own: Mutex<Newcomer>,
    /// The cluster id and address of the last member that called, expecting a member here.
    pub(crate) caller: Mutex<Option<(String, String)>>,
}

impl Lobby {
    pub(crate) fn new(own: Newcomer) -> Self {
        Self {
            own: Mutex::new(own),
            caller: Mutex::default(),
        }
    }

    /// Runs until it is dropped. The listener can then be used again.
    pub(crate) async fn serve(&self, local: &Local, listener: &mut dyn Listener) -> ! {
        let mut handshakes = FuturesUnordered::new();
        loop {
            let has_room = handshakes.len() < MAX_HANDSHAKES;
            let accepted = tokio::select! {
                biased;
                Some(()) = handshakes.next() => continue,
                accepted = listener.accept(), if has_room => accepted,
            };
            match accepted {
                Ok((stream, _)) => handshakes.push(self.refuse(local, stream)),
                Err(_) => local.clock.sleep(ACCEPT_BACKOFF).await,
            }
        }
    }

    async fn refuse(&self, local: &Local, mut stream: Box<dyn Stream>) {
        let refusing = handshake::answer(local, &mut stream, |hello, _| {
            if !hello.cluster_id.is_empty() {
                *self.caller.lock() = Some((hello.cluster_id.clone(), hello.address.clone()));
            }
            Err::<(), _>(Refusal::newcomer(&local.address, *self.own.lock()))
        });
        timeout(&*local.clock, handshake::TIMEOUT, refusing).await;
    }
}
