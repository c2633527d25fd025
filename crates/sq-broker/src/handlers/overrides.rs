//! Commits changes to dynamic settings and quotas, and writes them to the audit log.

use sq_config::dynamic::MAX_GROUPS_WITH_SETTINGS;
use sq_meta::{Operation, OverrideChange, ProposeError, Scope};
use sq_protocol::ResponseError;
use sq_security::Session;
use sq_security::audit_resource;

use super::admin::{Deadline, Refusal, invalid_request};
use crate::broker::Broker;

/// Limit on a user name, client id or group id.
const MAX_NAME_BYTES: usize = 4_096;

const MAX_QUOTA_ENTITIES: usize = 100_000;

pub(super) fn check_name(name: &str) -> Result<String, Refusal> {
    if name.len() > MAX_NAME_BYTES {
        return Err(invalid_request(format!(
            "a name has at most {MAX_NAME_BYTES} bytes"
        )));
    }
    Ok(name.to_owned())
}

/// Takes in what other brokers have committed.
pub(super) async fn catch_up(broker: &Broker) {
    broker.topics.catch_up().await;
    broker.topics.dynamic.refresh();
}

/// Checks that the cluster can store the changes.
pub(super) fn check(broker: &Broker, changes: &[OverrideChange]) -> Result<(), Refusal> {
    let state = broker.meta.applied();
    let all = state.overrides();
    let (mut groups, mut entities) = (0, 0);
    for change in changes {
        let is_new = usize::from(!change.set.is_empty() && all.of(&change.scope).is_empty());
        match change.scope {
            Scope::Cluster | Scope::Broker(_) => {}
            Scope::Group(_) => groups += is_new,
            Scope::Client(..) | Scope::Address(_) => entities += is_new,
        }
    }
    let others = all.settings().range(..Scope::Group(String::new())).count();
    for (new, stored, limit, what) in [
        (
            groups,
            all.settings().len() - others,
            MAX_GROUPS_WITH_SETTINGS,
            "groups with settings",
        ),
        (
            entities,
            all.quotas().len(),
            MAX_QUOTA_ENTITIES,
            "entities with quotas",
        ),
    ] {
        if new > 0 && stored + new > limit {
            let message = format!("a cluster holds at most {limit} {what}");
            return Err((ResponseError::PolicyViolation, message));
        }
    }
    Ok(())
}

/// Returns once the changes are in force on this broker.
pub(super) async fn commit(
    broker: &Broker,
    by: &Session,
    changes: Vec<OverrideChange>,
) -> Result<(), Refusal> {
    if changes.is_empty() {
        return Ok(());
    }
    let mut records = Vec::new();
    for change in &changes {
        let before = broker.meta.applied().overrides().of(&change.scope).clone();
        let after = change.applied_to(&before);
        let removed = before.keys().filter(|key| !after.contains_key(*key));
        for key in change.set.keys().chain(removed) {
            let values = [&before, &after].map(|values| values.get(key).cloned());
            records.push((change.scope.clone(), key.clone(), values));
        }
    }
    let batch = Operation::Batch(changes.into_iter().map(Operation::from).collect());
    let (meta, by) = (broker.meta.clone(), by.clone());
    // A task, so that a client that leaves cannot make a change without a record of it.
    let proposal = sq_sim::task::spawn(async move {
        let (outcome, result) = match meta.propose(batch).await {
            Ok(_) => ("ok", Ok(())),
            Err(ProposeError::Rejected(error)) => {
                return Err(invalid_request(format!("{error}; split the request")));
            }
            Err(error) => (
                "unknown",
                Err((ResponseError::KafkaStorageError, error.to_string())),
            ),
        };
        for (scope, key, [old, new]) in records {
            let resource = match &scope {
                Scope::Group(id) => audit_resource("group", id),
                Scope::Client(..) | Scope::Address(_) => {
                    audit_resource("quota", &scope.to_string())
                }
                _ => scope.to_string(),
            };
            sq_security::audit!(
                info,
                &by,
                outcome,
                "changed a setting or quota",
                resource,
                key,
                old,
                new
            );
        }
        result
    });
    let stopping = |_| {
        (
            ResponseError::RequestTimedOut,
            "the broker is stopping".into(),
        )
    };
    let committed = async { proposal.await.map_err(stopping)? };
    Deadline::new(broker, 0).run(committed).await?;
    broker.quotas.refresh();
    broker.topics.dynamic.refresh();
    broker.topics.apply_defaults().await;
    Ok(())
}

#[test]
fn limits_match_the_manual() {
    use sq_util::testing::assert_limit;
    assert_limit(
        "Name in a quota or a group's settings, bytes",
        MAX_NAME_BYTES,
    );
    assert_limit("Entities with quotas, per cluster", MAX_QUOTA_ENTITIES);
    assert_limit(
        "Groups with settings, per cluster",
        MAX_GROUPS_WITH_SETTINGS,
    );
}
