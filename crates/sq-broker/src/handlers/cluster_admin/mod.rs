//! `ClusterAdmin`: the commands behind `sq cluster`, `sq topic segments` and `sq topic recover`.

mod damage;
pub(crate) mod erase;
mod local_recovery;
mod pins;
mod recovery;
mod restore;
mod segments;
mod status;
mod undo;
mod upgrade;

use anyhow::{Context, ensure};
use serde::Serialize;
use sq_meta::internal::{Change, PLACEMENT_LEVEL};
use sq_meta::{BrokerId, MemberState, Operation, ProposeError, Rejection};
use sq_protocol::cluster_admin::{
    AdminCommand, ClusterAdminRequest, ClusterAdminResponse, Readiness,
};
use sq_security::{Principal, Resource, Session};
use sq_sim::FileSystem;

use crate::broker::{Broker, Waiting};
use crate::rollout;
use segments::segments;
pub(crate) use segments::{count_segments, describe_chain};
pub(crate) use status::status;
use status::{add_last_voters, describe_brokers};

const STANDALONE: &str = "the broker is standalone; restart it with --bootstrap-cluster to form a cluster, which cannot be undone";
const NO_BUCKET: &str =
    "the broker has no bucket; set remote.url on every broker, and restart them";
const NO_QUORUM: &str = "the broker is waiting for a majority of the voters";
/// How many topics the refusal of a drain names.
const NAMED_TOPICS: usize = 3;
/// A promotion may name a few thousand topics.
const MAX_COMMAND_BYTES: usize = 64 << 10;

pub(crate) async fn handle<F: FileSystem>(
    broker: &Broker<F>,
    by: &Principal,
    request: &ClusterAdminRequest,
) -> ClusterAdminResponse {
    let response = execute(broker, by, request).await;
    response.unwrap_or_else(|error| ClusterAdminResponse::of(&Err::<(), _>(error.to_string())))
}

/// Answers for a member that waits for a quorum. It can only report its status.
pub(crate) async fn handle_waiting(
    this: &Waiting,
    session: &Session,
    request: &ClusterAdminRequest,
) -> ClusterAdminResponse {
    let (cluster, describe) = (&this.cluster, sq_security::Operation::Describe);
    let policy = this.security.policy();
    let refusal = if policy
        .is_some_and(|p| !p.allows(session.subject(), describe, Resource::Cluster))
    {
        this.security
            .record_denial(session, describe, Resource::Cluster);
        "not authorized: requires Describe on the Cluster resource"
    } else if matches!(parse(request), Ok(AdminCommand::PeerAddress)) {
        return success(cluster.peer_address());
    } else if matches!(parse(request), Ok(AdminCommand::Status)) {
        let (id, state) = (cluster.id(), cluster.state());
        let mut status = describe_brokers(cluster.cluster_id(), id, Some(cluster), &state, None);
        drop(state);
        add_last_voters(&mut status, cluster).await;
        upgrade::describe(&mut status, Box::pin(cluster.releases()).await);
        return success(status);
    } else if let Ok(AdminCommand::SafeToStop { broker, .. }) = parse(request) {
        return success(rollout::unknown(BrokerId(broker), NO_QUORUM));
    } else {
        NO_QUORUM
    };
    ClusterAdminResponse::of(&Err::<(), _>(refusal))
}

pub(super) fn parse(request: &ClusterAdminRequest) -> anyhow::Result<AdminCommand> {
    ensure!(
        request.json().len() <= MAX_COMMAND_BYTES,
        "the command exceeds {MAX_COMMAND_BYTES} bytes"
    );
    Ok(serde_json::from_slice(request.json())?)
}

async fn execute<F: FileSystem>(
    this: &Broker<F>,
    by: &Principal,
    request: &ClusterAdminRequest,
) -> anyhow::Result<ClusterAdminResponse> {
    let cluster = || this.cluster().context(STANDALONE);
    let tiering = || this.tiering.as_ref().context(NO_BUCKET);
    let failed = |error| anyhow::anyhow!("broker {}: {error:#}", this.identity.broker_id);
    let (broker, state, force) = match parse(request)? {
        AdminCommand::Status => return Ok(success(status(this).await)),
        AdminCommand::PeerAddress => return Ok(success(cluster()?.peer_address())),
        AdminCommand::Readiness => {
            let reason = this.rollout.readiness().err();
            return Ok(success(Readiness {
                ready: reason.is_none(),
                reason: reason.unwrap_or_default(),
            }));
        }
        AdminCommand::SafeToStop {
            broker,
            ignore_permanent,
        } => {
            let check = this.rollout.check_stop(BrokerId(broker), ignore_permanent);
            return Box::pin(check).await.map(success);
        }
        AdminCommand::Segments { topic, partition } => {
            return segments(&this.meta.state(), topic, partition).map(success);
        }
        AdminCommand::PauseBalancing { paused } => {
            cluster()?.require_feature("balancing", PLACEMENT_LEVEL)?;
            cluster()?
                .propose(Change::PauseBalancing(paused).into())
                .await?;
            tracing::info!(paused, "changed the state of balancing");
            return Ok(success(()));
        }
        AdminCommand::FinalizeUpgrade => {
            return Box::pin(upgrade::finalize(this, by)).await.map(success);
        }
        AdminCommand::Unpin { topic, partitions } => {
            return Box::pin(pins::unpin(this, topic, partitions))
                .await
                .map(success);
        }
        AdminCommand::Upload { request } => return Ok(success(tiering()?.flush(request, false))),
        AdminCommand::Verify { request } => return Ok(success(tiering()?.flush(request, true))),
        AdminCommand::CheckBucket => return Box::pin(tiering()?.status()).await.map(success),
        AdminCommand::WriteManifest { take_over } => {
            let backup = tiering()?.back_up(take_over, &this.identity.cluster_id);
            return Box::pin(backup).await.map(success).map_err(failed);
        }
        AdminCommand::CheckTakeOver => {
            let check = Box::pin(tiering()?.check_take_over()).await;
            return check.map(success).map_err(failed);
        }
        AdminCommand::TakeOver(grounds) => {
            let backup = tiering()?.write_backup(Some(grounds), &this.identity.cluster_id);
            return Box::pin(backup).await.map(success).map_err(failed);
        }
        AdminCommand::Restore(command) => return Box::pin(restore::execute(this, command)).await,
        AdminCommand::Damage(command) => return Box::pin(damage::execute(this, command)).await,
        AdminCommand::Undo(command) => return Box::pin(undo::execute(this, by, command)).await,
        AdminCommand::Mirror(command) => {
            let executed = Box::pin(this.mirrors.execute(command)).await;
            return executed.map_err(|error| anyhow::anyhow!("{error:#}"));
        }
        AdminCommand::OfflinePartitions => {
            return Box::pin(recovery::list(this)).await.map(success);
        }
        AdminCommand::Recover {
            topic,
            partition,
            dry_run,
        } => {
            let recovered = recovery::recover(this, topic, partition, dry_run);
            return Box::pin(recovered).await.map(success);
        }
        AdminCommand::Drain {
            broker,
            cancel: true,
        } => (broker, MemberState::Active, false),
        AdminCommand::Drain { broker, .. } => {
            check_drain(this, BrokerId(broker)).await?;
            (broker, MemberState::Draining, false)
        }
        AdminCommand::Decommission { broker, force } => (broker, MemberState::Removed, force),
    };
    set_member_state(this, BrokerId(broker), state, force).await
}

async fn set_member_state<F: FileSystem>(
    this: &Broker<F>,
    broker: BrokerId,
    state: MemberState,
    force: bool,
) -> anyhow::Result<ClusterAdminResponse> {
    let cluster = this.cluster().context(STANDALONE)?;
    let outcome = cluster
        .propose(Operation::SetMemberState {
            broker,
            state,
            force,
        })
        .await;
    if let Err(error @ ProposeError::Rejected(Rejection::MemberNotEmpty { .. })) = &outcome
        && !this.meta.state().undo().topics.is_empty()
    {
        anyhow::bail!(
            "{error}. The deleted topics that `sq topic undo` lists count too, until `sq topic purge` erases them"
        );
    }
    outcome?;
    tracing::info!(%broker, ?state, force, "changed a broker's state");
    Ok(success(()))
}

/// Refuses to start a drain that would leave too few brokers for a topic's replication factor.
async fn check_drain<F: FileSystem>(this: &Broker<F>, broker: BrokerId) -> anyhow::Result<()> {
    this.topics.catch_up().await;
    let (state, topics) = (this.meta.state(), this.topics.current());
    let is_active = |id| {
        state
            .member(id)
            .is_some_and(|m| m.state == MemberState::Active)
    };
    let others = state
        .brokers()
        .filter(|b| b.id != broker && is_active(b.id));
    let others: Vec<_> = others.map(|other| other.id).collect();
    let alive = this
        .cluster()
        .map(|c| c.liveness().borrow().alive.clone())
        .unwrap_or_default();
    // Draining is how dead brokers are removed, so one of them does not wait for the others.
    let is_down = |id: &&BrokerId| alive.contains(&broker) && !alive.contains(id);
    let down: Vec<_> = others
        .iter()
        .filter(is_down)
        .map(ToString::to_string)
        .collect();
    let left = others.len() - down.len();
    // The metadata accepts a repeated drain, and refuses an unknown or the last broker.
    if others.is_empty() || !is_active(broker) {
        return Ok(());
    }
    let mut blocking = topics.in_use().filter_map(|topic| {
        // State logs and default factors shrink with the number of active brokers.
        let shrunk = topic.replicas.wanted.min(others.len());
        let factor = topic.overrides.replicas().wanted.max(shrunk);
        (factor > left).then(|| format!("{} (factor {factor})", topic.record.name))
    });
    let named: Vec<_> = blocking.by_ref().take(NAMED_TOPICS).collect();
    let more = match blocking.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    let remedy = if down.is_empty() {
        format!("lower each factor with `sq topic alter TOPIC --replication-factor {left}`")
    } else {
        format!("start or drain those that are down: {}", down.join(", "))
    };
    ensure!(
        named.is_empty(),
        "cannot drain broker {broker}: the number of active brokers would fall to {left}, below the \
         replication factor of topic {}{more}; add a broker, or {remedy}",
        named.join(", ")
    );
    Ok(())
}

fn success(value: impl Serialize) -> ClusterAdminResponse {
    ClusterAdminResponse::of(&Ok::<_, ()>(value))
}
