//! The output of `sq mirror list` and `sq mirror status`.

use std::collections::BTreeSet;

use anyhow::Result;
use sq_protocol::admin::mirror::{MirrorOptions, MirrorStatus, TopicStatus, Totals};
use sq_protocol::admin::switch::DivergedTopic;
use sq_util::words::counted;

use crate::output::{Cell, Format, Table, note};

/// The most names in one message.
const NAMED: usize = 10;

fn totals_table<'a>(
    key: &'static str,
    rows: impl Iterator<Item = (&'a str, &'a str, &'a Totals)>,
) -> Table<7> {
    let rows = rows.map(|(name, state, totals)| {
        [
            name.into(),
            state.into(),
            totals.partitions.into(),
            Cell::from(totals.copied_percent),
            Cell::from(totals.lag_records),
            Cell::millis(totals.lag_ms),
            Cell::millis(totals.remaining_ms),
        ]
    });
    Table::new([
        key,
        "state",
        "partitions",
        "copied_percent",
        "lag_records",
        "behind_ms",
        "remaining_ms",
    ])
    .with_rows(rows)
}

fn mirrors_table(all: &[MirrorStatus]) -> Table<7> {
    totals_table(
        "mirror",
        all.iter().map(|m| (&*m.name, &*m.state, &m.totals)),
    )
}

pub(super) fn list(all: &[MirrorStatus], format: Format) -> String {
    mirrors_table(all).render(format)
}

pub(super) fn topics_table<'a>(topics: impl Iterator<Item = &'a TopicStatus>) -> Table<7> {
    totals_table("topic", topics.map(|t| (&*t.topic, &*t.state, &t.totals)))
}

fn partitions_table(topics: &[TopicStatus]) -> Table<8> {
    let rows = topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|partition| {
            [
                topic.topic.as_str().into(),
                partition.partition.into(),
                Cell::from(partition.start_offset),
                Cell::from(partition.end_offset),
                Cell::from(partition.source_end_offset),
                Cell::from(partition.lag_records),
                Cell::millis(partition.lag_ms),
                Cell::from(partition.error.as_deref()),
            ]
        })
    });
    Table::new([
        "topic",
        "partition",
        "start_offset",
        "end_offset",
        "source_end_offset",
        "lag_records",
        "behind_ms",
        "error",
    ])
    .with_rows(rows)
}

pub(super) fn describe(
    status: &MirrorStatus,
    by_partition: bool,
    format: Format,
) -> Result<String> {
    if format == Format::Json {
        return Ok(format!("{}\n", serde_json::to_string(status)?));
    }
    let details = if by_partition {
        partitions_table(&status.topics).render(format)
    } else {
        topics_table(status.topics.iter()).render(format)
    };
    let mirror = mirrors_table(std::slice::from_ref(status)).render(format);
    let mut lines = vec![
        format!(
            "source: cluster {}, from {}",
            status.source_cluster_id,
            status.options.source_config.as_deref().unwrap_or_default()
        ),
        format!(
            "groups that follow the source: {}",
            names(&status.groups.copied)
        ),
        format!(
            "groups that have moved here: {}",
            names(&status.groups.moved)
        ),
    ];
    if !status.groups.unknown.is_empty() {
        lines.push(format!(
            "groups whose state at the source is unknown: {}",
            names(&status.groups.unknown)
        ));
    }
    lines.push(filters(&status.options));
    if status.options.follows_access == Some(true) && !status.is_promoted {
        lines.push("users, ACLs and quotas follow the source".to_owned());
    }
    lines.extend(status.diverged.iter().map(divergence));
    if !status.skipped_settings.is_empty() {
        lines.push(format!(
            "skipped settings: {}",
            names(&status.skipped_settings)
        ));
    }
    lines.extend(problems(status, |_| true));
    lines.extend(findings(status));
    let lines = lines.iter().map(|line| printable(line) + "\n");
    Ok(format!(
        "{mirror}\n{details}\n{}",
        lines.collect::<String>()
    ))
}

pub(super) fn filters(options: &MirrorOptions) -> String {
    let all = [
        ("topics", &options.topics),
        ("exclude-topics", &options.exclude_topics),
        ("groups", &options.groups),
        ("exclude-groups", &options.exclude_groups),
    ];
    let set = all
        .iter()
        .filter_map(|(flag, value)| Some(format!("--{flag} '{}'", value.as_ref()?)));
    match set.collect::<Vec<_>>().join(" ") {
        none if none.is_empty() => "filters: none".to_owned(),
        flags => format!("filters: {flags}"),
    }
}

pub(super) fn divergence(diverged: &DivergedTopic) -> String {
    let offsets = diverged.from_offsets.iter();
    let offsets = offsets.map(|(index, offset)| format!("partition {index} from offset {offset}"));
    format!(
        "{} has what the new primary's {} lacks: {}",
        diverged.kept_as,
        diverged.topic,
        offsets.collect::<Vec<_>>().join(", ")
    )
}

/// What the last promotion found.
pub(super) fn findings(status: &MirrorStatus) -> impl Iterator<Item = String> {
    let accepted = status.accepted_differences.iter();
    let accepted = accepted.map(|text| format!("promoted despite a difference: {text}"));
    accepted.chain(
        status
            .promotion_notes
            .iter()
            .map(|text| format!("at the promotion: {text}")),
    )
}

/// What is wrong with the mirror and with its selected topics.
pub(super) fn problems(status: &MirrorStatus, is_selected: impl Fn(&str) -> bool) -> Vec<String> {
    let mut lines: Vec<_> = status
        .errors
        .iter()
        .map(|e| format!("error: {e}"))
        .collect();
    for (topic, reason) in status.skipped_topics.iter().filter(|(t, _)| is_selected(t)) {
        lines.push(format!("error: {topic} is not mirrored: {reason}"));
    }
    lines.extend(
        status
            .unmatched_filters
            .iter()
            .map(|line| format!("warning: {line}")),
    );
    for topic in status.topics.iter().filter(|t| is_selected(&t.topic)) {
        let name = &topic.topic;
        if topic.state == "source-deleted" {
            lines.push(format!(
                "warning: the source has deleted {name}; its copy stays until you delete it, and goes on if the source undoes that"
            ));
        } else {
            lines.extend(topic.error.iter().map(|e| format!("error: {name}, {e}")));
        }
        if topic.state == "fenced" {
            lines.push(format!(
                "error: {name} is read-only until the switch is finished or cancelled"
            ));
        }
        if topic.state == "source-grew" {
            lines.push(format!(
                "error: the source of {name} has records that the promoted topic lacks; stop its producers"
            ));
        }
        if let missed @ 1.. = topic.totals.missed_records {
            lines.push(format!(
                "warning: the source deleted {} of {name} before they were copied",
                counted(missed, "offset")
            ));
        }
    }
    lines
}

pub(super) fn note_settings(skipped: &BTreeSet<String>) {
    if !skipped.is_empty() {
        let names = printable(&names(skipped));
        note(format_args!(
            "warning: sq does not accept the settings {names}, so they are not copied"
        ));
    }
}

pub(super) fn names(all: &BTreeSet<String>) -> String {
    let named: Vec<_> = all.iter().take(NAMED).map(String::as_str).collect();
    match all.len().saturating_sub(NAMED) {
        _ if all.is_empty() => "none".to_owned(),
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

/// The source's clients choose the names.
pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, "?")
}
