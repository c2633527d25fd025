//! Copies the settings that the source's groups have of their own. A value that the operator has changed here stays.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResult;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, DescribeConfigsRequest, ListConfigResourcesRequest,
};
use sq_client::request::text;
use sq_config::Settings;
use sq_config::dynamic::{self, MAX_GROUPS_WITH_SETTINGS};
use sq_meta::{EvidenceChange, Finding, MirrorChange, Operation, OverrideChange, Scope, Values};
use sq_util::quote::quote;

use super::read::{self, Listed};
use crate::context::{Context, some_of};
use crate::filter::Filter;
use crate::source::Source;

const GROUP_RESOURCE: i8 = 32;
/// `DYNAMIC_GROUP_CONFIG` in `DescribeConfigs`.
const GROUP_SOURCE: i8 = 8;
const GROUPS_PER_REQUEST: usize = 200;

/// What a look at the source's groups has found.
#[derive(Default)]
pub(crate) struct Review {
    pub(crate) unmatched_filters: Vec<String>,
    /// The settings that sq lacks.
    pub(crate) skipped: BTreeSet<String>,
    pub(crate) findings: BTreeSet<Finding>,
}

/// Brings the groups' settings up to date. Any broker may do that at any time.
pub(crate) async fn follow(cx: &Context, source: &mut Source) -> Result<Review> {
    let config = cx.mirror()?.config.clone();
    let (filter, listed) = (
        Filter::of_groups(&config)?,
        read::list(&cx.env, source, &config).await?,
    );
    let mut review = Review {
        unmatched_filters: filter.warnings(&listed.keys().map(String::as_str).collect::<Vec<_>>()),
        ..Review::default()
    };
    // Groups have had settings only since they have had this API.
    let connection = source.any()?.connect().await?;
    if !connection.lists::<ConsumerGroupHeartbeatRequest>() {
        return Ok(review);
    }
    let mut ids = candidates(source, &listed).await?;
    ids.extend(cx.evidence().group_settings.keys().cloned());
    ids.retain(|id| filter.selects(id));
    let mut denied = Vec::new();
    for chunk in Vec::from_iter(ids).chunks(GROUPS_PER_REQUEST) {
        let results = describe(source, chunk).await?;
        for id in chunk {
            let found = results
                .iter()
                .find(|result| result.resource_name.as_str() == id);
            let code = found.map_or(ResponseError::UnknownServerError.code(), |r| r.error_code);
            let is_denied = code == ResponseError::GroupAuthorizationFailed.code();
            let is_needed = listed.get(id).is_some_and(|group| group.is_share)
                || cx.evidence().group_settings.contains_key(id);
            match found.filter(|_| code == 0) {
                Some(found) => {
                    store(cx, id, own_values(found, &mut review), &mut review).await?;
                }
                None if is_needed => {
                    let cause = if is_denied {
                        "the source's user needs the DescribeConfigs permission on the group"
                            .to_owned()
                    } else {
                        sq_client::explain(code)
                    };
                    let text = format!(
                        "the settings of group {:?} cannot be read: {cause}",
                        quote(id)
                    );
                    review.findings.insert(Finding::Difference(text));
                }
                None => denied.extend(is_denied.then(|| quote(id))),
            }
        }
    }
    if !denied.is_empty() {
        review.findings.insert(Finding::Note(format!(
            "the settings of these groups are not copied, because the source's user lacks DescribeConfigs on them: {}",
            some_of(denied).join(", ")
        )));
    }
    Ok(review)
}

/// The groups that may have settings. Only a source that lists those reveals a group that has yet to start.
async fn candidates(
    source: &mut Source,
    listed: &BTreeMap<String, Listed>,
) -> Result<BTreeSet<String>> {
    let link = source.any()?;
    if link
        .connect()
        .await?
        .highest::<ListConfigResourcesRequest>()
        >= Some(1)
    {
        let request =
            ListConfigResourcesRequest::default().with_resource_types(vec![GROUP_RESOURCE]);
        let response = link.call(&request).await?;
        if response.error_code == 0 {
            let resources = response.config_resources.iter();
            return Ok(resources.map(|r| r.resource_name.to_string()).collect());
        }
    }
    Ok(listed.keys().cloned().collect())
}

async fn describe(source: &mut Source, ids: &[String]) -> Result<Vec<DescribeConfigsResult>> {
    let resources = ids.iter().map(|id| {
        DescribeConfigsResource::default()
            .with_resource_type(GROUP_RESOURCE)
            .with_resource_name(text(id))
            .with_configuration_keys(None)
    });
    let request = DescribeConfigsRequest::default().with_resources(resources.collect());
    Ok(source.any()?.call(&request).await?.results)
}

/// As sq stores them. A setting that sq lacks is only skipped, but a value that it refuses is a difference.
fn own_values(described: &DescribeConfigsResult, review: &mut Review) -> Values {
    let (group, mut values) = (quote(&described.resource_name), Values::new());
    for config in described
        .configs
        .iter()
        .filter(|config| config.config_source == GROUP_SOURCE)
    {
        let Ok(key) = dynamic::group_key(&config.name) else {
            review
                .skipped
                .insert(format!("{} of group {group}", quote(&config.name)));
            continue;
        };
        let stored =
            Settings::default().set_for_group(key, config.value.as_deref().unwrap_or_default());
        match stored.and_then(|value| dynamic::check_bounds(key, &value).map(|()| value)) {
            Ok(value) => drop(values.insert(key.to_owned(), value)),
            Err(error) => {
                let text = format!("a setting of group {group:?} cannot be copied: {error}");
                review.findings.insert(Finding::Difference(text));
            }
        }
    }
    values
}

/// The change that follows the source from `last` to `theirs`, in the values that nobody has changed here.
fn merge(scope: Scope, [ours, last, theirs]: [&Values; 3]) -> OverrideChange {
    let mut change = OverrideChange::new(scope);
    for key in last.keys().chain(theirs.keys()) {
        match theirs.get(key) {
            value if ours.get(key) != last.get(key) || value == last.get(key) => {}
            Some(value) => drop(change.set.insert(key.clone(), value.clone())),
            None => drop(change.unset.insert(key.clone())),
        }
    }
    change
}

async fn store(cx: &Context, id: &str, theirs: Values, review: &mut Review) -> Result<()> {
    let (scope, group) = (Scope::Group(id.to_owned()), quote(id));
    let ours = cx.env.state().overrides().of(&scope).clone();
    let last = cx
        .evidence()
        .group_settings
        .get(id)
        .cloned()
        .unwrap_or_default();
    let change = merge(scope, [&ours, &last, &theirs]);
    let after = change.applied_to(&ours);
    for (key, value) in theirs
        .iter()
        .filter(|(key, value)| after.get(*key) != Some(value))
    {
        let text =
            format!("group {group:?} keeps its own {key} here, where the source has {value}");
        review.findings.insert(Finding::Note(text));
    }
    if theirs == last {
        return Ok(());
    }
    let has_room =
        !ours.is_empty() || cx.env.state().overrides().settings().len() < MAX_GROUPS_WITH_SETTINGS;
    ensure!(
        has_room,
        "a cluster holds at most {MAX_GROUPS_WITH_SETTINGS} groups with settings"
    );
    tracing::info!(target: "sq_broker::audit", mirror = cx.name, group, set = ?change.set, unset = ?change.unset,
        "copied a group's settings");
    let copied =
        MirrorChange::Evidence(EvidenceChange::GroupSettings(id.to_owned(), theirs.clone()));
    let batch = Operation::Batch(vec![change.into(), cx.operation(copied)]);
    cx.env.host.propose(batch).await?;
    let stored = cx
        .evidence()
        .group_settings
        .get(id)
        .cloned()
        .unwrap_or_default();
    ensure!(
        stored == theirs,
        "cannot store the settings of group {group:?}"
    );
    Ok(())
}

#[test]
fn the_source_is_followed_except_in_values_that_were_changed_here() {
    let values = |text: &str| -> Values {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        pairs
            .map(|(key, value)| (key.into(), value.into()))
            .collect()
    };
    let ours = values("changed=1 removed=1 own=9 early=9");
    let last = values("changed=1 removed=1 own=1 unset=1");
    let theirs = values("changed=2 own=2 unset=2 early=2 new=2");
    let after = merge(Scope::Cluster, [&ours, &last, &theirs]).applied_to(&ours);
    assert_eq!(after, values("changed=2 own=9 early=9 new=2"));
}
