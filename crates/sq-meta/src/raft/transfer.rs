//! Moves a snapshot of any size from the **leader** to a **follower** that lacks purged entries.
//!
//! 1. The leader sends an empty piece. The follower answers each piece with the number of bytes
//!    that it has of that snapshot, so a failed transfer resumes.
//! 2. The leader sends the piece that begins there, each under its own timeout.
//! 3. With the last byte, the follower begins to check and install the snapshot. The leader sends
//!    empty pieces until one is answered with the result.
//!
//! A snapshot that fits one piece travels in one message, as does that for a release without pieces.
//! This file is the follower's side, and `network.rs` has the leader's.
//!
//! Invariant: only a complete snapshot with a valid checksum is installed.

use std::time::Duration;

use ::bytes::{Bytes, BytesMut};
use openraft::AsyncRuntime;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::SnapshotResponse;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

use super::rpc::{Answer, Piece, Transfer};
use super::runtime::Runtime;
use super::{Machine, Raft, ReceiveError, Snapshot, SnapshotMeta, Vote};

enum Stage {
    /// Grows with the bytes that arrive, never by the announced length.
    Receiving(BytesMut),
    Installing(JoinHandle<Result<Vote, ReceiveError>>),
    /// Kept in case the answer is lost.
    Installed(Vote),
}

/// Receives one snapshot at a time.
pub(super) struct Receiver {
    raft: Raft,
    machine: Machine,
    /// How long a piece waits for an installation.
    wait: Duration,
    current: Mutex<Option<(Transfer, Stage)>>,
}

impl Receiver {
    pub(super) fn new(raft: Raft, machine: Machine, wait: Duration) -> Self {
        Self {
            raft,
            machine,
            wait,
            current: Mutex::default(),
        }
    }

    pub(super) async fn receive(&self, piece: Piece) -> Result<Answer, ReceiveError> {
        let Piece {
            transfer,
            offset,
            bytes,
        } = piece;
        let own_vote = self.raft.server_metrics().borrow_watched().vote;
        if own_vote > transfer.vote {
            return Ok(Answer::Snapshot(SnapshotResponse::new(own_vote)));
        }
        let mut current = self.current.lock().await;
        if let Some((known, stage)) = &mut *current
            && let Stage::Installing(task) = stage
        {
            let Ok(ended) = tokio::time::timeout(self.wait, task).await else {
                let received = if *known == transfer { known.len } else { 0 };
                return Ok(Answer::Received(received));
            };
            match ended.unwrap_or_else(|error| Err(ReceiveError::Stopped(error.to_string()))) {
                Ok(vote) => *stage = Stage::Installed(vote),
                Err(error) => {
                    tracing::warn!(%error, "cannot install the metadata snapshot; will retry");
                    *current = None;
                    return Err(error);
                }
            }
        }
        current.take_if(|(known, _)| *known != transfer);
        let (transfer, stage) = current.get_or_insert_with(|| {
            tracing::info!(bytes = transfer.len, "receiving a metadata snapshot");
            (transfer, Stage::Receiving(BytesMut::new()))
        });
        Ok(match stage {
            Stage::Receiving(buffer) => {
                if offset == buffer.len() as u64 {
                    buffer.extend_from_slice(&bytes);
                }
                let received = buffer.len() as u64;
                if received == transfer.len {
                    let whole = std::mem::take(buffer).freeze();
                    let install = self.install(transfer.vote, transfer.meta.clone(), whole);
                    *stage = Stage::Installing(Runtime::spawn(install));
                }
                Answer::Received(received)
            }
            Stage::Installing(_) => Answer::Received(transfer.len),
            Stage::Installed(vote) => Answer::Snapshot(SnapshotResponse::new(*vote)),
        })
    }

    /// Installs a complete snapshot, and returns this node's vote.
    pub(super) fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        snapshot: Bytes,
    ) -> impl Future<Output = Result<Vote, ReceiveError>> + use<> {
        let (raft, machine) = (self.raft.clone(), self.machine.clone());
        async move {
            // An unreadable snapshot would stop the node.
            let _decoded = machine.decode(&snapshot).await?;
            let answer = raft
                .install_full_snapshot(vote, Snapshot { meta, snapshot })
                .await;
            let answer = answer.map_err(|error| ReceiveError::Stopped(error.to_string()))?;
            Ok(answer.vote)
        }
    }

    /// Frees the pieces of a deposed leader, whose successor may need to send no snapshot.
    pub(super) fn discard_before(&self, vote: Vote) {
        if let Ok(mut current) = self.current.try_lock() {
            current.take_if(|(known, stage)| {
                known.vote < vote && matches!(stage, Stage::Receiving(_))
            });
        }
    }
}
