//! Changes the settings of the cluster, a broker, a broker's loggers or a group (KIP-226, KIP-412).

use std::net::IpAddr;

use sq_config::dynamic::{self, DynamicError, Layers};
use sq_config::{ConfigEdit, EditKind, Settings, edit_list};
use sq_meta::{BrokerId, Feature, OverrideChange, Scope};
use sq_protocol::ResponseError;
use sq_security::Session;
use sq_util::quote::quote;

use super::admin::{BROKER, BROKER_LOGGER, GROUP, Refusal, invalid_request};
use super::{overrides, share};
use crate::broker::Broker;

const LOG_LEVEL: &str = "log_level";
const DEFAULT_POLICY: &str = "topic.cleanup.policy";

/// A change to one resource.
pub(super) struct Alteration<'a> {
    pub(super) resource: (i8, &'a str),
    pub(super) edits: Vec<ConfigEdit>,
    /// Whether the overrides that it does not name are removed.
    pub(super) replaces: bool,
    pub(super) validate_only: bool,
}

pub(super) fn is_dynamic(resource_type: i8) -> bool {
    matches!(resource_type, BROKER | BROKER_LOGGER | GROUP)
}

pub(super) async fn alter(
    broker: &Broker,
    by: &Session,
    mut alteration: Alteration<'_>,
) -> Result<(), Refusal> {
    broker.topics.dynamic.refresh();
    let scope = scope(broker, alteration.resource)?;
    if alteration.resource.0 == BROKER_LOGGER {
        alteration.edits = vec![edit_loggers(broker, &scope, &alteration)?];
    }
    let mut change = plan(broker, scope, &alteration, by.peer.ip().to_canonical())?;
    share::settings::check_dead_letters(broker, by, &mut change)?;
    let changes = vec![change];
    overrides::check(broker, &changes)?;
    if alteration.validate_only {
        return Ok(());
    }
    overrides::commit(broker, by, changes).await
}

/// Any broker takes a change for any other, so that one that is down can be corrected.
fn scope(broker: &Broker, (kind, name): (i8, &str)) -> Result<Scope, Refusal> {
    match (kind, name) {
        (GROUP, "") => Err(invalid_request("a group id is required")),
        (GROUP, id) => Ok(Scope::Group(overrides::check_name(id)?)),
        (BROKER, "") => Ok(Scope::Cluster),
        (_, id) => {
            let state = broker.meta.applied();
            let is_known =
                |id: &BrokerId| *id == broker.meta.broker() || state.broker(*id).is_some();
            let known = id.parse().ok().map(BrokerId).filter(is_known);
            let unknown = || invalid_request(format!("there is no broker {:?}", quote(id)));
            known.map(Scope::Broker).ok_or_else(unknown)
        }
    }
}

fn refusal(error: DynamicError) -> Refusal {
    match error {
        error @ DynamicError::NeedsRestart(_) => invalid_request(error.to_string()),
        error => (ResponseError::InvalidConfig, error.to_string()),
    }
}

/// The settings that a change to `scope` is checked against. Another broker's file is unknown here.
fn base(broker: &Broker, scope: &Scope) -> Settings {
    let mut settings = broker.topics.dynamic.layers().configured.clone();
    if matches!(scope, Scope::Broker(id) if *id != broker.meta.broker()) {
        settings.connections.ceiling = None;
    }
    settings
}

fn plan(
    broker: &Broker,
    scope: Scope,
    alteration: &Alteration<'_>,
    caller: IpAddr,
) -> Result<OverrideChange, Refusal> {
    let (state, base) = (broker.meta.applied(), base(broker, &scope));
    let (stored, mut change) = (state.overrides().of(&scope), OverrideChange::new(scope));
    for ConfigEdit { name, kind } in &alteration.edits {
        let key = match change.scope {
            // A later release may have stored it.
            _ if matches!(kind, EditKind::Delete) && stored.contains_key(name) => name,
            Scope::Group(_) => dynamic::group_key(name).map_err(refusal)?,
            _ => dynamic::broker_key(name).map_err(refusal)?,
        };
        if change.set.contains_key(key) || change.unset.contains(key) {
            return Err(invalid_request(format!("{key} is named more than once")));
        }
        let text = match kind {
            EditKind::Set(text) => text.clone(),
            EditKind::Delete => {
                change.unset.insert(key.to_owned());
                continue;
            }
            EditKind::Append(items) | EditKind::Subtract(items) if key == DEFAULT_POLICY => {
                let old = stored
                    .get(key)
                    .or(state.overrides().of(&Scope::Cluster).get(key));
                edit_list(
                    old.unwrap_or(&base.topic_defaults.cleanup_policy),
                    items,
                    kind,
                )
            }
            EditKind::Append(_) | EditKind::Subtract(_) => {
                let message = format!("{name}: only SET and DELETE apply to this setting");
                return Err((ResponseError::InvalidConfig, message));
            }
        };
        if dynamic::is_policy(key) {
            check_policy_scope(broker, &change.scope, key)?;
        }
        let value = match change.scope {
            Scope::Group(_) => base.clone().set_for_group(key, &text),
            _ => base.clone().set_dynamic(key, &text),
        };
        let value = value.map_err(refusal)?;
        // AlterConfigs repeats the settings that it keeps.
        if stored.get(key) != Some(&value) {
            dynamic::check_bounds(key, &value).map_err(refusal)?;
        }
        change.set.insert(key.to_owned(), value);
    }
    if alteration.replaces && alteration.resource.0 != BROKER_LOGGER {
        change.unset.extend(stored.keys().cloned());
    }
    let (cluster, after) = (
        state.overrides().of(&Scope::Cluster),
        change.applied_to(stored),
    );
    if matches!(change.scope, Scope::Group(_)) {
        let mut new = change.set.clone();
        new.retain(|key, value| stored.get(key) != Some(value));
        let defaults = &broker.topics.dynamic.layers().effective;
        dynamic::check_heartbeats(defaults, &after, &new).map_err(refusal)?;
    }
    // The cluster's values are checked on their own, like those of a broker without overrides.
    let [before, after] = [stored, &after].map(|values| match change.scope {
        Scope::Cluster => Layers::new(base.clone(), values, &[].into()),
        _ => Layers::new(base.clone(), cluster, values),
    });
    after.check_change(&before).map_err(refusal)?;
    // No file could undo it, and there may be no other address to undo it from.
    if [&before, &after].map(|all| all.effective.connections.limit_of(caller) > 0) == [true, false]
    {
        let message = format!("this would lock out {caller}, which is the address of this request");
        return Err((ResponseError::InvalidConfig, message));
    }
    Ok(change)
}

/// A client chooses its broker, so the weakest policy of any would apply.
fn check_policy_scope(broker: &Broker, scope: &Scope, key: &str) -> Result<(), Refusal> {
    if *scope != Scope::Cluster {
        let message = format!("{key} applies to the whole cluster; set it without naming a broker");
        return Err((ResponseError::InvalidConfig, message));
    }
    let allowed = broker
        .meta
        .require("changing the topic policy", Feature::TopicPolicies);
    allowed.map_err(|error| (ResponseError::InvalidConfig, error.to_string()))
}

/// Turns changes to single loggers into one of the broker's `log_level`.
fn edit_loggers(
    broker: &Broker,
    scope: &Scope,
    alteration: &Alteration<'_>,
) -> Result<ConfigEdit, Refusal> {
    if alteration.replaces {
        return Err(invalid_request("loggers need IncrementalAlterConfigs"));
    }
    let state = broker.meta.applied();
    let [cluster, own] = [&Scope::Cluster, scope].map(|scope| state.overrides().of(scope));
    let level_with = |own| {
        Layers::new(base(broker, scope), cluster, own)
            .effective
            .log_level
    };
    let mut level = level_with(own).unwrap_or_default();
    for ConfigEdit { name, kind } in &alteration.edits {
        match kind {
            EditKind::Set(text) => level.set(name, text).map_err(|e| refusal(e.into()))?,
            EditKind::Delete => level.unset(name),
            _ => return Err(invalid_request("only SET and DELETE apply to loggers")),
        }
    }
    let is_inherited = level == level_with(&[].into()).unwrap_or_default();
    Ok(ConfigEdit {
        name: LOG_LEVEL.to_owned(),
        kind: if is_inherited {
            EditKind::Delete
        } else {
            EditKind::Set(level.to_string())
        },
    })
}
