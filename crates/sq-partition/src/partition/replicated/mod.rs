//! A partition of a cluster: Kafka batches and producer state on top of a [`ReplicatedLog`].
//!
//! Every broker has one for every partition. A candidate reports [`Unavailable::Opening`] and a
//! follower [`Unavailable::Closed`]; clients see `NOT_LEADER_OR_FOLLOWER` for both.

mod state;

use std::sync::Arc;
use std::time::Duration;

use sq_meta::placement::ReplicaCount;
use sq_replication::{Entry, LogConfig, LogError, ReplicatedLog, Replicator, Role, Status};
use sq_storage::{Retention, WalConfig};
use sq_util::log_throttle::LogThrottle;

use super::archive::ArchiveView;
use super::env::{roll_limits, roll_settings};
use super::state::SharedState;
use super::state::leader_epochs::EpochEnd;
use super::{
    AppendError, Committed, DeleteError, DeleteTo, NewBatch, PartitionEnv, PartitionId, Unavailable,
};
use state::ReplicatedState;

#[derive(Debug)]
pub(super) struct ReplicatedPartition {
    pub(super) id: PartitionId,
    pub(super) log: ReplicatedLog,
    pub(super) state: Arc<ReplicatedState>,
    pub(super) read_errors: LogThrottle,
    /// Set while consumers in this rack read it from this broker, although another one leads.
    pub(super) followed: parking_lot::Mutex<Option<super::followed::Followed>>,
}

impl ReplicatedPartition {
    pub(super) fn start(
        env: &PartitionEnv,
        replicator: &Replicator,
        id: PartitionId,
        meta_id: sq_meta::PartitionId,
        config: &WalConfig,
        replicas: ReplicaCount,
    ) -> Self {
        let mut state = ReplicatedState::new(
            Arc::clone(&env.clock),
            env.expiry_clock().clone(),
            env.limits.producers,
        );
        state.archive = Some(ArchiveView::new(replicator.cluster().watch(), meta_id));
        state.id = Some(id.clone());
        let state = Arc::new(state);
        let config = LogConfig::new(replicas, roll_settings(&env.roll, config));
        let log = replicator.log(id.topic.clone(), meta_id, config, state.clone());
        Self {
            id,
            log,
            state,
            read_errors: LogThrottle::default(),
            followed: None.into(),
        }
    }

    pub(super) fn reconfigure(&self, wal: &WalConfig) {
        let mut config = self.log.config();
        config.roll.limits = roll_limits(wal);
        self.log.reconfigure(config);
    }

    pub(super) fn set_replicas(&self, replicas: ReplicaCount) {
        let mut config = self.log.config();
        if std::mem::replace(&mut config.replicas, replicas) != replicas {
            self.log.reconfigure(config);
        }
    }

    pub(super) fn set_sync_interval(&self, interval: Option<Duration>) {
        let mut config = self.log.config();
        if std::mem::replace(&mut config.sync_interval, interval) != interval {
            self.log.reconfigure(config);
        }
    }

    pub(super) async fn sync(&self) -> Result<(), AppendError> {
        self.log.sync().await.map_err(|error| match error {
            LogError::NotLeader => AppendError::NotLeader,
            error => AppendError::Storage(error.to_string().into()),
        })
    }

    /// The status, if this broker serves the partition. A candidate's offsets may be too low.
    pub(super) fn leading(&self) -> Result<Status, Unavailable> {
        let status = self.log.status();
        match status.role {
            _ if self.state.is_closed() => Err(Unavailable::Closed),
            Role::Leader => Ok(status),
            Role::Candidate => Err(Unavailable::Opening),
            Role::Follower => Err(Unavailable::Closed),
        }
    }

    /// The leader's own state, or on another broker one that is rebuilt from the replicas.
    pub(super) async fn current_state(&self) -> Result<SharedState, Unavailable> {
        let why = match self.leading() {
            Ok(_) => return Ok(Arc::clone(&self.state.state)),
            Err(why) if self.state.is_closed() => return Err(why),
            Err(why) => why,
        };
        let scratch = self.state.scratch();
        if let Err(error) = self.log.replay_into(&scratch).await {
            tracing::debug!(id = %self.id, %error, "cannot rebuild the producer state");
            return Err(why);
        }
        Ok(scratch.state)
    }

    pub(super) fn end_of_epoch(&self, epoch: i32) -> Result<Option<EpochEnd>, Unavailable> {
        // Locked first: the state is complete for as long as the role is leader.
        let state = self.state.lock();
        let status = self.leading()?;
        Ok(state.epochs.end_of(
            epoch,
            &(self.state.visible_start(&status)..status.high_watermark),
        ))
    }

    /// Queues in any role, so that the log rejects a producer's batches in order.
    pub(super) async fn submit(
        self: &Arc<Self>,
        batch: NewBatch,
    ) -> Result<ReplicatedAppend, AppendError> {
        if self.state.is_closed() {
            return Err(AppendError::Closed);
        }
        let now_ms = self.state.clock.wall_ms();
        let (payload, max_timestamp_ms) = batch.stamped(now_ms);
        let entry = Entry::new(payload, batch.record_count, max_timestamp_ms);
        Ok(ReplicatedAppend {
            // An idempotent batch may turn out to duplicate one with an earlier time.
            append_time_ms: batch.producer.is_none().then_some(now_ms),
            pending: self
                .log
                .append(entry, batch.expected_offset, batch.memory)
                .await,
            partition: Arc::clone(self),
        })
    }

    pub(super) async fn delete_records(&self, to: DeleteTo) -> Result<u64, DeleteError> {
        self.log.settled().await;
        let offset = to.within(self.leading()?.high_watermark)?;
        self.log
            .delete_before(offset)
            .await
            .map_err(|error| match error {
                LogError::NotLeader => Unavailable::Closed.into(),
                error => DeleteError::Storage(error.to_string().into()),
            })
    }

    pub(super) async fn retain(&self, retention: Retention) {
        match self.log.retain(retention).await {
            Ok(()) | Err(LogError::NotLeader) => {}
            Err(error) => {
                tracing::warn!(id = %self.id, %error, "retention failed; the next check retries");
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct ReplicatedAppend {
    pending: sq_replication::PendingAppend,
    partition: Arc<ReplicatedPartition>,
    append_time_ms: Option<u64>,
}

impl ReplicatedAppend {
    pub(super) async fn committed(self) -> Result<Committed, AppendError> {
        Ok(Committed {
            base_offset: self.pending.committed().await.map_err(write_error)?,
            log_start_offset: self
                .partition
                .state
                .visible_start(&self.partition.log.published()),
            append_time_ms: self.append_time_ms,
        })
    }
}

fn write_error(error: sq_replication::AppendError) -> AppendError {
    use sq_replication::AppendError as E;
    match error {
        E::NotLeader => AppendError::NotLeader,
        E::NotEnoughReplicas {
            required,
            available,
        } => AppendError::NotEnoughReplicas {
            required,
            available,
        },
        E::NoSegment => AppendError::NoSegment(error.to_string().into()),
        E::Rejected(why) => why
            .downcast::<AppendError>()
            .map_or(AppendError::InvalidBatch, |why| *why),
        E::DiskFull => AppendError::Storage(error.to_string().into()),
    }
}
