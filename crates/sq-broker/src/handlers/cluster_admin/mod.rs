//! `ClusterAdmin`: the commands behind `sq cluster`, `sq topic segments` and `sq topic recover`.

mod damage;
pub(crate) mod erase;
mod lag;
mod local_recovery;
mod losses;
mod members;
mod pins;
mod recovery;
mod restore;
mod segments;
mod status;
mod undo;
mod undo_groups;
mod upgrade;

use anyhow::Context;
use segments::segments;
use sq_meta::{BrokerId, MemberState};
use sq_protocol::admin::cluster::{
    AdminCommand, ClusterAdminRequest, ClusterAdminResponse, Readiness, admin,
};
use sq_protocol::admin::command::{Command, Permission};
use sq_protocol::admin::failure::{Failure, Kind};
use sq_security::{Operation, Principal, Resource, Session};

use crate::broker::{Broker, Waiting};
use crate::rollout;
pub(crate) use segments::{count_segments, describe_chain};
pub(crate) use status::status;
use status::{add_last_voters, describe_brokers};

const NO_BUCKET: &str =
    "the broker has no bucket; set remote.url on every broker, and restart them";
const NO_QUORUM: &str = "the broker is waiting for a majority of the voters";
/// A promotion may name a few thousand topics.
const MAX_COMMAND_BYTES: usize = 64 << 10;

pub(crate) async fn handle(
    broker: &Broker,
    by: &Principal,
    request: &ClusterAdminRequest,
) -> ClusterAdminResponse {
    let response = async { execute(broker, by, parse(request)?).await };
    let failed = |error| ClusterAdminResponse::failed(&Failure::of(&error));
    response.await.unwrap_or_else(failed)
}

/// Answers for a member that waits for a quorum. It can only report its status.
pub(crate) async fn handle_waiting(
    this: &Waiting,
    session: &Session,
    request: &ClusterAdminRequest,
) -> ClusterAdminResponse {
    let cluster = &this.cluster;
    let refuse = |failure| ClusterAdminResponse::failed(&failure);
    let command = parse(request).ok();
    if let Some((operation, resource)) = required(command.as_ref())
        && let Some(policy) = this.security.policy()
        && !policy.allows(session.subject(), operation, resource)
    {
        this.security.record_denial(session, operation, resource);
        let kind = if matches!(resource, Resource::Cluster) {
            "Cluster"
        } else {
            "Topic"
        };
        let message = format!("not authorized: requires {operation:?} on the {kind} resource");
        return refuse(Failure::new(Kind::NotAuthorized, message));
    }
    match command {
        Some(AdminCommand::PeerAddress) => admin::PeerAddress::reply(cluster.peer_address().into()),
        Some(AdminCommand::Status) => {
            let mut status = describe_brokers(
                cluster.cluster_id(),
                cluster.id(),
                Some(cluster),
                &cluster.applied(),
                None,
            );
            add_last_voters(&mut status, cluster).await;
            upgrade::describe(&mut status, Box::pin(cluster.releases()).await);
            admin::Status::reply(status)
        }
        Some(AdminCommand::SafeToStop { broker, .. }) => {
            admin::SafeToStop::reply(rollout::unknown(BrokerId(broker), NO_QUORUM))
        }
        _ => refuse(Failure::other(NO_QUORUM)),
    }
}

pub(super) fn parse(request: &ClusterAdminRequest) -> Result<AdminCommand, Failure> {
    if request.json().len() > MAX_COMMAND_BYTES {
        let message = format!("the command exceeds {MAX_COMMAND_BYTES} bytes");
        return Err(Failure::other(message));
    }
    serde_json::from_slice(request.json())
        .map_err(|error| Failure::new(Kind::UnknownCommand, error.to_string()))
}

/// The ACL that a command needs. One that cannot be decoded needs the strongest.
pub(super) fn required(command: Option<&AdminCommand>) -> Option<(Operation, Resource<'_>)> {
    match command.map_or(Permission::AlterCluster, |command| command.needs().0) {
        Permission::Nothing => None,
        Permission::DescribeTopic(topic) => Some((Operation::Describe, Resource::Topic(topic))),
        Permission::DescribeCluster => Some((Operation::Describe, Resource::Cluster)),
        Permission::AlterCluster => Some((Operation::Alter, Resource::Cluster)),
        Permission::ClusterAction => Some((Operation::ClusterAction, Resource::Cluster)),
    }
}

fn standalone() -> Failure {
    Failure::new(
        Kind::Standalone,
        "the broker is standalone; restart it with --bootstrap-cluster to form a cluster, which cannot be undone",
    )
}

async fn execute(
    this: &Broker,
    by: &Principal,
    command: AdminCommand,
) -> anyhow::Result<ClusterAdminResponse> {
    let cluster = || this.cluster().ok_or_else(standalone);
    let tiering = || this.tiering.as_ref().context(NO_BUCKET);
    let failed = |error| anyhow::anyhow!("broker {}: {error:#}", this.identity.broker_id);
    Ok(match command {
        AdminCommand::Status => admin::Status::reply(status(this).await),
        AdminCommand::PeerAddress => admin::PeerAddress::reply(cluster()?.peer_address().into()),
        AdminCommand::Readiness => {
            let reason = this.rollout.readiness().err();
            admin::Readiness::reply(Readiness {
                ready: reason.is_none(),
                reason: reason.unwrap_or_default(),
            })
        }
        AdminCommand::SafeToStop {
            broker,
            ignore_permanent,
        } => {
            let check = this.rollout.check_stop(BrokerId(broker), ignore_permanent);
            admin::SafeToStop::reply(Box::pin(check).await?)
        }
        AdminCommand::Segments { topic, partition } => {
            admin::Segments::reply(segments(&this.meta.applied(), topic, partition)?)
        }
        AdminCommand::TopicViolations => {
            this.topics.catch_up().await;
            admin::TopicViolations::reply(this.topics.violations())
        }
        AdminCommand::PauseBalancing { paused } => {
            cluster()?
                .propose(sq_meta::Operation::PauseBalancing(paused))
                .await?;
            tracing::info!(paused, "changed the state of balancing");
            admin::PauseBalancing::reply(())
        }
        AdminCommand::FinalizeUpgrade => {
            admin::FinalizeUpgrade::reply(Box::pin(upgrade::finalize(this, by)).await?)
        }
        AdminCommand::Unpin { topic, partitions } => {
            admin::Unpin::reply(Box::pin(pins::unpin(this, topic, partitions)).await?)
        }
        AdminCommand::Upload { request } => admin::Upload::reply(tiering()?.flush(request, false)),
        AdminCommand::Verify { request } => admin::Verify::reply(tiering()?.flush(request, true)),
        AdminCommand::CheckBucket => {
            admin::CheckBucket::reply(Box::pin(tiering()?.status()).await?)
        }
        AdminCommand::WriteManifest { take_over } => {
            let backup = tiering()?.back_up(take_over, &this.identity.cluster_id);
            admin::WriteManifest::reply(Box::pin(backup).await.map_err(failed)?)
        }
        AdminCommand::CheckTakeOver => {
            let check = Box::pin(tiering()?.check_take_over()).await;
            admin::CheckTakeOver::reply(check.map_err(failed)?)
        }
        AdminCommand::TakeOver(grounds) => {
            let backup = tiering()?.write_backup(Some(grounds), &this.identity.cluster_id);
            admin::TakeOver::reply(Box::pin(backup).await.map_err(failed)?)
        }
        AdminCommand::Lag { group, topic } => {
            admin::Lag::reply(Box::pin(lag::measure(this, group, topic)).await?)
        }
        AdminCommand::Rewind { group } => {
            let rewound = Box::pin(this.lag.rewind(&group)).await;
            admin::Rewind::reply(rewound.map_err(undo_groups::unavailable)?)
        }
        AdminCommand::Restore(command) => Box::pin(restore::execute(this, command)).await?,
        AdminCommand::Damage(command) => Box::pin(damage::execute(this, command)).await?,
        AdminCommand::Undo(command) => Box::pin(undo::execute(this, command)).await?,
        AdminCommand::Mirror(command) => {
            let executed = this.mirrors.execute(command).await;
            executed.map_err(|error| Failure::with_causes(&error))?
        }
        AdminCommand::OfflinePartitions => {
            admin::OfflinePartitions::reply(Box::pin(recovery::list(this)).await?)
        }
        AdminCommand::Recover {
            topic,
            partition,
            dry_run,
        } => {
            let recovered = recovery::recover(this, topic, partition, dry_run);
            admin::Recover::reply(Box::pin(recovered).await?)
        }
        AdminCommand::Drain { broker, cancel } => {
            members::drain(this, BrokerId(broker), cancel).await?;
            admin::Drain::reply(())
        }
        AdminCommand::Decommission { broker, force } => {
            members::set_state(this, BrokerId(broker), MemberState::Removed, force).await?;
            admin::Decommission::reply(())
        }
    })
}
