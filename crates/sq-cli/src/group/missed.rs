//! `sq group undo --missed`.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use sq_protocol::admin::cluster::admin;
use sq_protocol::admin::lag::GroupLag;
use sq_protocol::admin::undo::UndoRequest;

use super::UnknownGroup;
use crate::admin::call_admin;
use crate::cluster_client::{Broker, ClusterClient, Route};
use crate::holds::{describe_lifted, restore_all};
use crate::output::{Format, Table};

/// Brings back the held records that a group has missed, and moves it to the first of them. It may be repeated.
pub(super) async fn run(
    client: &mut ClusterClient,
    broker: &Broker,
    (id, dry_run): (&str, bool),
    format: Format,
) -> Result<String> {
    let (route, group) = (Route::Coordinator(id), id.to_owned());
    let command = admin::Lag {
        group: Some(group.clone()),
        topic: None,
    };
    let report = call_admin(client, route, &command).await?.pop();
    let report: GroupLag = report.with_context(|| UnknownGroup(group.clone()))?;
    let (mut rows, mut requests) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
    for (topic, row) in report.rows() {
        let Some(missed) = row.missed else { continue };
        let Some(first) = missed.first_recoverable else {
            continue;
        };
        rows.push((topic, row, missed.recoverable, first));
        if missed.held_ms.is_some() {
            requests.entry(topic).or_default().push(UndoRequest {
                topic: topic.to_owned(),
                partitions: vec![row.partition],
                from_offset: Some(first),
                dry_run,
                ..UndoRequest::default()
            });
        }
    }
    ensure!(
        !rows.is_empty(),
        "group {id:?} has missed no records that are still stored"
    );
    let (mut lifted, mut lines) = (BTreeMap::new(), String::new());
    for (topic, requests) in requests {
        let all = restore_all(client, topic, requests).await?.into_iter();
        lifted.extend(
            all.flat_map(|undone| undone.lifted)
                .map(|limit| ((topic, limit.setting.clone()), limit)),
        );
    }
    lines.extend(
        lifted
            .iter()
            .map(|((topic, _), limit)| describe_lifted(broker, topic, limit, !dry_run) + "\n"),
    );
    if !dry_run {
        let rewound = call_admin(client, route, &admin::Rewind { group }).await?;
        let rewound: BTreeMap<_, _> = rewound
            .iter()
            .map(|to| ((&*to.topic, to.partition), to.offset))
            .collect();
        for (topic, row, _, offset) in &mut rows {
            let partition = row.partition;
            let failed = || {
                format!(
                    "{lines}the group was not rewound in {topic}/{partition}; run the command again"
                )
            };
            // A group that has not gone past the records needs only their return.
            let unmoved = row.committed.filter(|committed| *committed <= *offset);
            let moved = rewound.get(&(*topic, partition)).copied();
            *offset = moved.or(unmoved).with_context(failed)?;
        }
    }
    let rows = rows.into_iter().map(|(topic, row, records, offset)| {
        [
            topic.into(),
            row.partition.into(),
            row.committed.into(),
            offset.into(),
            records.into(),
        ]
    });
    let table =
        Table::new(["topic", "partition", "offset", "new_offset", "records"]).with_rows(rows);
    if format == Format::Json {
        let lifted = lifted.iter().map(|((topic, setting), limit)| json!({ "topic": topic, "setting": setting, "old_value": limit.old_value }));
        let report = json!({ "group": id, "dry_run": dry_run, "offsets": table.json(), "lifted": lifted.collect::<Vec<_>>() });
        return Ok(format!("{report}\n"));
    }
    let outcome = if dry_run {
        "nothing was changed; repeat with --yes"
    } else {
        "brought back the missed records; members continue from them, and also read the later ones again, but restart consumers that assign their own partitions"
    };
    Ok(format!("{}{lines}{outcome}\n", table.render(format)))
}
