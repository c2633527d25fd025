//! Stops before a default retention or the undo window gets shorter, and shows what that would delete.

use std::collections::BTreeMap;
use std::fmt::Display;

use anyhow::{Result, anyhow};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult as Setting;
use kafka_protocol::messages::metadata_response::MetadataResponsePartition as Partition;
use kafka_protocol::messages::{DescribeConfigsRequest, DescribeLogDirsRequest};
use sq_client::request::{EARLIEST, LATEST};
use sq_config::{Settings, dynamic};
use sq_sim::{Clock, SystemClock};

use super::{BROKER, Edit, Scope, scopes_of};
use crate::cluster_client::{ClusterClient, Route, check, text};
use crate::confirm::{needs_yes, shorter_window};
use crate::group::survey;
use crate::output::{Cell, Format, Table, note};
use crate::topic::{SET_FOR_TOPIC, TOPIC};

/// The topic settings whose defaults are watched.
const LIMITS: [&str; 2] = ["retention.ms", "retention.bytes"];
const WINDOW: &str = "undo.window_ms";
const UNLIMITED: &str = "-1";
const TOPICS_PER_REQUEST: usize = 200;

/// Limits in the order of [`LIMITS`].
type Limits = [Option<u64>; 2];
type PartitionId = (String, i32);
type ByPartition = BTreeMap<PartitionId, i64>;

fn unchecked(error: impl Display) -> anyhow::Error {
    needs_yes(format!("cannot tell what this would delete: {error}"))
}

/// Fails if the change shortens a retention.
pub(super) async fn check_limits(
    client: &mut ClusterClient,
    scope: &Scope,
    edits: &[Edit],
) -> Result<()> {
    let limits = lowered(client, scope, edits).await.map_err(unchecked)?;
    if limits == [None; 2] {
        return Ok(());
    }
    let table = preview(client, limits).await.map_err(unchecked)?;
    note(format_args!(
        "this shortens the retention of every topic that has none of its own. Of those that you may describe, it deletes about:\n{}",
        table.render(Format::Terminal).trim_end()
    ));
    if !matches!(scope, Scope::Cluster) {
        note("in a cluster, that happens only once no other broker keeps more");
    }
    Err(anyhow!("nothing was changed; repeat with --yes"))
}

/// Fails if the change shortens the undo window.
pub(super) async fn check_window(
    client: &mut ClusterClient,
    scope: &Scope,
    edits: &[Edit],
) -> Result<()> {
    let Some((_, value)) = edits.iter().find(|(name, _)| is_window(name)) else {
        return Ok(());
    };
    let number = |text| Settings::default().set_dynamic(WINDOW, text);
    let value = value.as_deref().map(number).transpose()?;
    // The longest window of any broker applies on all of them, even while that one is down.
    let mut longest_ms = [0; 2];
    for broker in scopes_of(client, vec![BROKER]).await.map_err(unchecked)? {
        let setting = window_of(client, &broker).await.map_err(unchecked)?;
        let before = setting.value.as_deref();
        let after = match scope {
            Scope::Broker(_) if *scope != broker => before,
            _ => value_after(&setting, scope.source(), value.as_deref()),
        };
        for (longest_ms, text) in longest_ms.iter_mut().zip([before, after]) {
            *longest_ms = text
                .and_then(|ms| ms.parse().ok())
                .unwrap_or(0)
                .max(*longest_ms);
        }
    }
    let [old_ms, new_ms] = longest_ms;
    shorter_window(old_ms, new_ms).map_or(Ok(()), |reason| Err(needs_yes(reason)))
}

fn is_window(name: &str) -> bool {
    dynamic::find(name) == Some(WINDOW)
}

async fn window_of(client: &mut ClusterClient, broker: &Scope) -> Result<Setting> {
    let mut settings = broker.describe(client).await?.into_iter();
    let found = settings.find(|setting| is_window(&setting.name));
    found.ok_or_else(|| anyhow!("{broker} does not report {WINDOW}"))
}

/// The lowest new limits of the brokers whose limits fall. Any broker may come to lead a partition.
async fn lowered(client: &mut ClusterClient, scope: &Scope, edits: &[Edit]) -> Result<Limits> {
    let mut limits = [None; 2];
    for (limit, name) in limits.iter_mut().zip(LIMITS) {
        let key = format!("topic.{name}");
        let is_it = |name: &str| dynamic::find(name) == Some(&key);
        let Some((_, value)) = edits.iter().find(|(name, _)| is_it(name)) else {
            continue;
        };
        let number = |text| Settings::default().set_dynamic(&key, text);
        let value = value.as_deref().map(number).transpose()?;
        let brokers = match scope {
            _ if value.as_deref() == Some(UNLIMITED) => Vec::new(),
            Scope::Cluster => scopes_of(client, vec![BROKER]).await?,
            scope => vec![scope.clone()],
        };
        for broker in brokers {
            let settings = broker.describe(client).await?;
            let setting = settings.iter().find(|setting| is_it(&setting.name));
            let setting = setting.ok_or_else(|| anyhow!("{broker} does not report {key}"))?;
            let new = new_limit(setting, scope.source(), value.as_deref());
            *limit = limit.iter().copied().chain(new).min();
        }
    }
    Ok(limits)
}

/// A broker's value once `source` has `value`.
fn value_after<'a>(setting: &'a Setting, source: i8, value: Option<&'a str>) -> Option<&'a str> {
    // A lower source takes precedence.
    let synonyms = setting.synonyms.iter().filter(|s| s.source != source);
    let others = synonyms.filter_map(|s| Some((s.source, s.value.as_deref()?)));
    let (_, after) = others.chain(value.map(|value| (source, value))).min()?;
    Some(after)
}

/// A broker's limit once `source` has `value`, if it is lower than before.
fn new_limit(setting: &Setting, source: i8, value: Option<&str>) -> Option<u64> {
    let after = value_after(setting, source, value)?;
    let before: Option<u64> = setting.value.as_ref().and_then(|text| text.parse().ok());
    after
        .parse()
        .ok()
        .filter(|after| before.is_none_or(|before| *after < before))
}

/// The topics that take one of the `limits` from the broker, with those limits.
async fn affected(
    client: &mut ClusterClient,
    limits: Limits,
) -> Result<Vec<(String, Vec<Partition>, Limits)>> {
    let topics = client.metadata(None).await?.topics.into_iter();
    let topics = topics.filter(|topic| !topic.is_internal);
    let mut topics: BTreeMap<_, _> = topics
        .filter_map(|topic| Some((topic.name?.to_string(), topic.partitions)))
        .collect();
    let (names, mut affected): (Vec<_>, _) = (topics.keys().cloned().collect(), Vec::new());
    for chunk in names.chunks(TOPICS_PER_REQUEST) {
        let keys = LIMITS.into_iter().chain(["cleanup.policy"]).map(text);
        let resource = DescribeConfigsResource::default()
            .with_resource_type(TOPIC)
            .with_configuration_keys(Some(keys.collect()));
        let resources = chunk
            .iter()
            .map(|name| resource.clone().with_resource_name(text(name)));
        let request = DescribeConfigsRequest::default().with_resources(resources.collect());
        for result in client.call(Route::Any, 4, &request, |_| 0).await?.results {
            let find = |name| result.configs.iter().find(|s| s.name.as_str() == name);
            // A topic whose settings are hidden counts as affected.
            let policy = find("cleanup.policy").and_then(|s| s.value.as_deref());
            let deletes = policy.is_none_or(|policy| policy.contains("delete"));
            let mut own = limits;
            for (limit, name) in own.iter_mut().zip(LIMITS) {
                limit.take_if(|_| find(name).is_some_and(|s| s.config_source == SET_FOR_TOPIC));
            }
            let found = topics.remove_entry(result.resource_name.as_str());
            let found = found.filter(|_| deletes && own != [None; 2]);
            affected.extend(found.map(|(name, partitions)| (name, partitions, own)));
        }
    }
    Ok(affected)
}

/// What is unknown for a partition leaves its topic's cell empty.
async fn preview(client: &mut ClusterClient, limits: Limits) -> Result<Table<4>> {
    let ([ms, bytes], topics) = (limits, affected(client, limits).await?);
    let cutoff = ms.map(|ms| SystemClock.wall_ms().saturating_sub(ms).cast_signed());
    let [mut starts, mut ends, mut kept, mut sizes] = <[ByPartition; 4]>::default();
    for (id, route) in client.every_broker().await? {
        let led = topics.iter().map(|(name, partitions, _)| {
            let led = partitions.iter().filter(|p| p.leader_id.0 == id);
            (name.as_str(), led.map(|p| p.partition_index).collect())
        });
        let led: Vec<_> = led.collect();
        starts.extend(survey::offsets(client, route, &led, EARLIEST).await?);
        ends.extend(survey::offsets(client, route, &led, LATEST).await?);
        if let Some(cutoff) = cutoff {
            kept.extend(survey::offsets(client, route, &led, cutoff).await?);
        }
        if bytes.is_some() {
            add_sizes(client, route, &mut sizes).await?;
        }
    }
    let mut table = Table::new(["topic", "records", "too_old_records", "over_size_bytes"]);
    for (name, partitions, [ms, bytes]) in &topics {
        let sum = |of: &dyn Fn(&PartitionId, &Partition) -> Option<i64>| {
            let each = partitions.iter();
            let each = each.map(|p| Some(of(&(name.clone(), p.partition_index), p)?.max(0)));
            each.sum::<Option<i64>>()
        };
        let records = sum(&|id, _| Some(ends.get(id)? - starts.get(id)?));
        let too_old = sum(&|id, _| {
            // Without a newer record, the lookup returns -1.
            let kept = Some(kept.get(id)?).filter(|offset| **offset >= 0);
            ms.and(Some(kept.or(ends.get(id))? - starts.get(id)?))
        });
        let too_large = sum(&|id, partition| {
            let replicas = i64::try_from(partition.replica_nodes.len().max(1)).ok()?;
            Some(sizes.get(id)? / replicas - i64::try_from((*bytes)?).ok()?)
        });
        table.row([
            name.as_str().into(),
            records.into(),
            too_old.into(),
            Cell::bytes(too_large),
        ]);
    }
    Ok(table)
}

async fn add_sizes(
    client: &mut ClusterClient,
    route: Route<'_>,
    sizes: &mut ByPartition,
) -> Result<()> {
    let request = DescribeLogDirsRequest::default().with_topics(None);
    let response = client.call(route, 4, &request, |r| r.error_code).await?;
    check("sizes", response.error_code, None)?;
    for topic in response.results.iter().flat_map(|dir| &dir.topics) {
        for partition in &topic.partitions {
            let id = (topic.name.to_string(), partition.partition_index);
            let size = sizes.entry(id).or_default();
            *size = size.saturating_add(partition.partition_size);
        }
    }
    Ok(())
}

#[test]
fn only_a_value_that_takes_effect_and_is_lower_counts() {
    use kafka_protocol::messages::describe_configs_response::DescribeConfigsSynonym;

    use super::{SET_FOR_BROKER as BROKER, SET_FOR_CLUSTER as CLUSTER, SET_IN_FILE as FILE};
    let check = |layers: &[(i8, &'static str)], source, value| {
        let synonyms = layers.iter().map(|(source, value)| {
            DescribeConfigsSynonym::default()
                .with_source(*source)
                .with_value(Some((*value).into()))
        });
        let setting = Setting::default()
            .with_value(Some(layers[0].1.into()))
            .with_synonyms(synonyms.collect());
        new_limit(&setting, source, value)
    };
    assert_eq!(check(&[(FILE, "-1")], CLUSTER, Some("900")), Some(900));
    assert_eq!(check(&[(FILE, "900")], CLUSTER, Some("-1")), None);
    assert_eq!(check(&[(FILE, "900")], BROKER, Some("900")), None);
    assert_eq!(
        check(&[(BROKER, "900"), (FILE, "5")], CLUSTER, Some("1")),
        None
    );
    assert_eq!(
        check(&[(CLUSTER, "-1"), (FILE, "5")], CLUSTER, None),
        Some(5)
    );
    assert_eq!(
        check(&[(BROKER, "9"), (CLUSTER, "7"), (FILE, "5")], BROKER, None),
        Some(7)
    );
}
