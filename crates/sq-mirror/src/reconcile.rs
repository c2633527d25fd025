//! The last step of a promotion's reconciliation. The leaders have compared the records, and the coordinators the groups' offsets.
//! This adds what concerns whole topics, the filters and the groups' settings.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use sq_client::request::EARLIEST;
use sq_meta::{Evidence, Finding, Mirror};
use sq_storage::TopicName;
use sq_util::words::counted;

use crate::context::{Context, some_of};
use crate::filter::Filter;
use crate::source::Source;
use crate::topics::Survey;
use crate::{groups, peers};

/// What the leaders have stored about the topics of the promotion.
pub(crate) fn stored(mirror: &Mirror, evidence: &Evidence) -> BTreeSet<Finding> {
    let mut findings = BTreeSet::new();
    for (name, topic) in mirror.promoting() {
        findings.extend(topic.is_source_deleted().then(|| {
            Finding::Note(format!(
                "{name}: the source has deleted it, and its copy is promoted as it was; delete it if it is not needed"
            ))
        }));
        let partitions = evidence
            .topics
            .get(name)
            .into_iter()
            .flat_map(|t| &t.partitions);
        let mut missed = 0_u64;
        for (index, partition) in partitions {
            missed = missed.saturating_add(partition.missed);
            let doubt = "the copy fell behind by more than delete.retention.ms and was not verified, so it may have deleted keys";
            let text = partition
                .difference
                .as_deref()
                .or(partition.is_in_doubt.then_some(doubt));
            findings
                .extend(text.map(|text| Finding::Difference(format!("{name}/{index}: {text}"))));
        }
        let text = format!(
            "{name}: the source deleted {} before they were copied",
            counted(missed, "offset")
        );
        match missed {
            0 => {}
            // Kafka Streams deletes what it has processed.
            _ if name.as_str().ends_with("-repartition") => {
                findings.insert(Finding::Note(text));
            }
            _ => {
                findings.insert(Finding::Difference(text));
            }
        }
    }
    findings
}

/// What the source says now. `topics` are those of the promotion.
pub(crate) async fn with_source(
    cx: &Context,
    source: &mut Source,
    (mirror, survey): (&Mirror, Survey),
    topics: &[MetadataResponseTopic],
) -> Result<BTreeSet<Finding>> {
    let review = groups::settings::follow(cx, source).await?;
    let mut findings = review.findings;
    let unmatched = survey
        .unmatched_filters
        .iter()
        .chain(&review.unmatched_filters);
    findings.extend(unmatched.cloned().map(Finding::Note));
    if !review.skipped.is_empty() {
        let names = some_of(review.skipped).join(", ");
        findings.insert(Finding::Note(format!("sq does not accept {names}")));
    }
    findings.extend(compare_starts(cx, source, topics).await?);
    if mirror
        .promotion
        .as_ref()
        .is_some_and(|p| p.request.is_whole())
    {
        findings.extend(hidden_topics(cx, source, mirror, &survey).await?);
    }
    Ok(findings)
}

/// The source's start goes back if its operator undoes a deletion.
async fn compare_starts(
    cx: &Context,
    source: &mut Source,
    topics: &[MetadataResponseTopic],
) -> Result<Vec<Finding>> {
    // The copy is asked first, because it follows the source's deletions.
    let (ours, mut findings) = (peers::copies(cx).await.starts, Vec::new());
    for (key, theirs) in source.all_offsets(topics, EARLIEST).await? {
        let (name, index) = &key;
        let start = ours
            .get(&key)
            .with_context(|| format!("{name}/{index}: its leader does not answer"))?;
        if theirs < *start {
            findings.push(Finding::Difference(format!(
                "{name}/{index}: the copy starts at offset {start}, and the source at {theirs}; delete the topic on this \
                 cluster, and the mirror copies it again"
            )));
        }
    }
    Ok(findings)
}

/// The topics without a copy that the mirror has had, or that its filter names, unless the source says that they are gone.
async fn hidden_topics(
    cx: &Context,
    source: &mut Source,
    mirror: &Mirror,
    survey: &Survey,
) -> Result<Vec<Finding>> {
    let (filter, evidence) = (Filter::of_topics(&mirror.config)?, cx.evidence());
    let names = evidence
        .topics
        .keys()
        .chain(&survey.unmatched_names)
        .map(TopicName::as_str);
    let names: BTreeSet<_> = names
        .filter(|n| filter.selects(n) && !mirror.topics.contains_key(*n))
        .collect();
    let hidden = source
        .hidden(&cx.env, &mirror.config, &Vec::from_iter(names))
        .await?;
    let findings = hidden.into_iter().map(|name| {
        Finding::Difference(format!(
            "{name}: there is no copy, and the source does not say whether it has the topic; give its user the Describe \
             permission on it, or run `sq mirror alter {} --exclude-topics {name}`",
            cx.name
        ))
    });
    Ok(findings.collect())
}
