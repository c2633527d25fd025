//! The Raft RPC client, with deadlines.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use ::bytes::Bytes;
use async_trait::async_trait;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{AsyncRuntime, BasicNode};

use super::rpc::{Answer, Appended, Piece, Request, Transfer};
use super::runtime::{Runtime, now};
use super::{LogId, Machine, Signals, Snapshot, Types, Vote, broker_id};
use crate::ids::BrokerId;

/// Carries Raft requests between brokers.
#[async_trait]
pub trait Transport: fmt::Debug + Send + Sync + 'static {
    /// Returns the result of [`MetaLog::receive`](crate::MetaLog::receive) on broker `to`. Requests may
    /// be delayed, duplicated or lost. The caller drops the future at its deadline.
    ///
    /// # Errors
    /// Any delivery or remote failure.
    async fn call(&self, to: BrokerId, request: Bytes) -> io::Result<Bytes>;
}

/// Heartbeats that a request may take, plus [`TIME_PER_BYTE`] for its size.
const REQUEST_TIMEOUT: u32 = 4;
/// A lost append is simply resent, but a vote that times out costs an election, and a piece of a
/// snapshot may wait for its installation.
const LONG_TIMEOUT: u32 = 30;
/// The slowest supported link: 100 kB/s.
const TIME_PER_BYTE: Duration = Duration::from_micros(10);
const PIECE_BYTES: usize = 1 << 20;
#[derive(Clone, Debug)]
pub(super) struct Network {
    /// `None` for a standalone node.
    pub(super) transport: Option<Arc<dyn Transport>>,
    pub(super) heartbeat: Duration,
    pub(super) signals: Arc<Signals>,
    pub(super) machine: Machine,
}

impl Network {
    pub(super) fn peer(&self, id: u64) -> Peer {
        Peer {
            network: self.clone(),
            id,
        }
    }
}

/// The client for one other node.
#[derive(Debug)]
pub(super) struct Peer {
    network: Network,
    id: u64,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _node: &BasicNode) -> Peer {
        self.peer(target)
    }
}

impl Peer {
    /// Asks a few times, because voters notice a lost leader at slightly different moments.
    pub(super) async fn pre_vote(&self, last_log_id: Option<LogId>) -> bool {
        for _ in 0..4 {
            match self.try_call(&Request::PreVote(last_log_id)).await {
                Ok(Answer::PreVote(true)) => return true,
                Ok(_) => Runtime::sleep(self.network.heartbeat / 4).await,
                Err(_) => break,
            }
        }
        false
    }

    /// The leader's side of a [transfer](super::transfer).
    async fn send_snapshot(&self, vote: Vote, snapshot: Snapshot) -> Result<Answer, NetworkError> {
        let (meta, bytes) = (snapshot.meta, snapshot.snapshot);
        if bytes.len() > PIECE_BYTES {
            let transfer = Transfer {
                vote,
                meta: meta.clone(),
                len: bytes.len() as u64,
            };
            return self.send_pieces(transfer, &bytes).await;
        }
        self.call(&Request::Snapshot(vote, meta, bytes)).await
    }

    async fn send_pieces(&self, transfer: Transfer, bytes: &Bytes) -> Result<Answer, NetworkError> {
        let mut range = 0..0;
        loop {
            let piece = Piece {
                transfer: transfer.clone(),
                offset: range.start as u64,
                bytes: bytes.slice(range),
            };
            let start = match self.call(&Request::Piece(piece)).await? {
                Answer::Received(len) => usize::try_from(len).ok(),
                answer => return Ok(answer),
            };
            let Some(start) = start.filter(|start| *start <= bytes.len()) else {
                return Err(self.mismatched().await);
            };
            self.network.machine.postpone_snapshot();
            range = start..bytes.len().min(start + PIECE_BYTES);
        }
    }

    async fn call(&self, request: &Request) -> Result<Answer, NetworkError> {
        let answer = self.try_call(request).await;
        match &answer {
            Ok(
                Answer::Append(Appended::HigherVote(_))
                | Answer::Vote(VoteResponse {
                    vote_granted: false,
                    ..
                }),
            ) => {}
            Ok(_) => self
                .network
                .signals
                .leadership
                .lock()
                .accepted_by(self.id, now()),
            Err(_) => self.pause().await,
        }
        answer.map_err(|error| NetworkError::new(&error))
    }

    /// Follows each failure. It replaces openraft's backoff, and paces heartbeats and votes too.
    async fn pause(&self) {
        Runtime::sleep(self.network.heartbeat / 2).await;
    }

    async fn mismatched(&self) -> NetworkError {
        self.pause().await;
        NetworkError::new(&io::Error::other("the response does not match the request"))
    }

    async fn try_call(&self, request: &Request) -> io::Result<Answer> {
        let route = self.network.transport.as_ref().zip(broker_id(self.id));
        let (transport, to) = route.ok_or(io::ErrorKind::NotFound)?;
        let heartbeats = if matches!(request, Request::Vote(_) | Request::Piece(_)) {
            LONG_TIMEOUT
        } else {
            REQUEST_TIMEOUT
        };
        let request = request.encode();
        let limit = self.network.heartbeat * heartbeats
            + TIME_PER_BYTE * u32::try_from(request.len()).unwrap_or(u32::MAX);
        let answer = tokio::time::timeout(limit, transport.call(to, request)).await??;
        Answer::decode(&answer).map_err(io::Error::other)
    }
}

type NetworkError = openraft::errors::NetworkError<Types>;
type Failed = RPCError<Types>;

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Bytes;

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(Duration::ZERO)))
    }

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendResult<Types>, Failed> {
        let (previous, last) = (request.prev_log_id, request.last_log_id());
        let request = if self.network.signals.leadership.lock().is_yielding {
            Request::YieldingAppend(request)
        } else {
            Request::Append(request)
        };
        match (self.call(&request).await?, previous) {
            (Answer::Append(Appended::Success), _) => Ok(Ok(last)),
            (Answer::Append(Appended::Conflict), Some(log_id)) => {
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            (Answer::Append(Appended::HigherVote(vote)), _) => {
                Ok(Err(AppendError::HigherVote(vote)))
            }
            _ => Err(self.mismatched().await.into()),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, Failed> {
        let mut retries = 0..3;
        loop {
            let Answer::Vote(answer) = self.call(&Request::Vote(request.clone())).await? else {
                return Err(self.mismatched().await.into());
            };
            // A lease refuses it if the voter's vote has just changed, or for 1 ms on release 0.1.4.
            let is_leased = answer.vote < request.vote && answer.last_log_id <= request.last_log_id;
            if !is_leased || retries.next().is_none() {
                return Ok(answer);
            }
            Runtime::sleep(Duration::from_millis(2)).await;
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            answer = self.send_snapshot(vote, snapshot) => match answer? {
                Answer::Snapshot(answer) => Ok(answer),
                _ => Err(self.mismatched().await.into()),
            },
        }
    }
}
