//! The commands behind `sq cluster drain` and `sq cluster decommission`.

use anyhow::bail;
use sq_meta::{BrokerId, MemberState, Operation, ProposeError, Rejection};
use sq_protocol::admin::failure::{Failure, Kind};

use crate::broker::Broker;

/// How many topics the refusal of a drain names.
const NAMED_TOPICS: usize = 3;

pub(super) async fn drain(this: &Broker, broker: BrokerId, cancel: bool) -> anyhow::Result<()> {
    let state = if cancel {
        MemberState::Active
    } else {
        check_drain(this, broker).await?;
        MemberState::Draining
    };
    set_state(this, broker, state, false).await
}

pub(super) async fn set_state(
    this: &Broker,
    broker: BrokerId,
    state: MemberState,
    force: bool,
) -> anyhow::Result<()> {
    let cluster = this.cluster().ok_or_else(super::standalone)?;
    let outcome = cluster
        .propose(Operation::SetMemberState {
            broker,
            state,
            force,
        })
        .await;
    if let Err(error @ ProposeError::Rejected(Rejection::MemberNotEmpty { .. })) = &outcome
        && !this.meta.applied().undo().topics.is_empty()
    {
        let message = format!(
            "{error}. Deleted topics count too, until `sq topic purge TOPIC --yes` erases them"
        );
        bail!(Failure::other(message).suggest("list them with", "sq topic undo"));
    }
    outcome?;
    tracing::info!(%broker, ?state, force, "changed a broker's state");
    Ok(())
}

/// Refuses to start a drain that would leave too few brokers for a topic's replication factor.
async fn check_drain(this: &Broker, broker: BrokerId) -> anyhow::Result<()> {
    this.topics.catch_up().await;
    let (state, topics) = (this.meta.applied(), this.topics.current());
    let is_active = |id| {
        state
            .member(id)
            .is_some_and(|m| m.state == MemberState::Active)
    };
    let others = state
        .brokers()
        .filter(|b| b.id != broker && is_active(b.id));
    let others: Vec<_> = others.map(|other| other.id).collect();
    let alive = this.meta.liveness().alive.clone();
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
    if named.is_empty() {
        return Ok(());
    }
    let cause = format!(
        "cannot drain broker {broker}: the number of active brokers would fall to {left}, below the \
         replication factor of topic {}{more}",
        named.join(", ")
    );
    if down.is_empty() {
        let command = format!("sq topic alter TOPIC --replication-factor {left}");
        let failure = Failure::new(Kind::TooFewBrokers, cause);
        bail!(failure.suggest("add a broker, or lower each factor with", command));
    }
    let down = down.join(", ");
    let message = format!("{cause}; add a broker, or start or drain those that are down: {down}");
    bail!(Failure::new(Kind::TooFewBrokers, message))
}
