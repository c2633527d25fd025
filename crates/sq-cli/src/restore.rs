//! The client's side of `sq restore`: restores a topic on a running cluster, and lists restore points.

use std::num::NonZeroUsize;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use sq_protocol::admin::restore::{
    Loss, PartitionOffsets, Point, PointFilter, PointPage, PointQuery, Progress, RestoredTopic,
    TopicRestore, Transactions, restore_command,
};
use sq_sim::{Clock, Instant, SystemClock};

use crate::admin::call_admin;
use crate::cluster_client::{Broker, ClusterClient, Route};
use crate::output::{Cell, Format, Table, note};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const NOTE_INTERVAL: Duration = Duration::from_secs(2);
/// The points that are listed with a topic's offsets, each of which takes a whole manifest.
const TOPIC_POINTS: usize = 20;

/// Parses `--before`.
pub fn time_ms(text: &str) -> Result<u64, String> {
    crate::time::parse_time_ms(text).map(i64::unsigned_abs)
}

/// Shows progress on standard error now and then.
#[derive(Debug)]
pub struct ProgressNotes {
    noted_at: Instant,
    has_copied_all: bool,
}

impl Default for ProgressNotes {
    fn default() -> Self {
        Self {
            noted_at: SystemClock.now(),
            has_copied_all: false,
        }
    }
}

impl ProgressNotes {
    pub fn show(&mut self, progress: &Progress) {
        let size = |bytes: &u64| Cell::bytes(*bytes).text(Format::Terminal);
        let is_last = matches!(progress, Progress::Copying { done, total } if done == total);
        let was_last = std::mem::replace(&mut self.has_copied_all, is_last);
        if !self.is_due() && (was_last || !is_last) {
            return;
        }
        note(match progress {
            Progress::Searching { total: 0, .. } => "reading the backup".to_owned(),
            Progress::Searching { done, total } => format!("searched {done} of {total} manifests"),
            Progress::Copying { done, total } => {
                format!("copied and checked {} of {}", size(done), size(total))
            }
            Progress::Committing => "creating the topic".to_owned(),
            Progress::Done(_) | Progress::Failed(_) => return,
        });
    }

    fn is_due(&mut self) -> bool {
        let now = SystemClock.now();
        let is_due = now >= self.noted_at + NOTE_INTERVAL;
        if is_due {
            self.noted_at = now;
        }
        is_due
    }
}

/// Says on standard error what a finished restore of `manifest` had to leave out.
pub fn warn(damaged_manifests: &[u64], manifest: u64, lost: &[Loss], transactions: Transactions) {
    match transactions {
        Transactions::MayBePartial => note(format_args!(
            "warning: manifest {manifest} does not guarantee whole transactions, because it was written before the upgrade from \
             version 0.1.4 or earlier was complete; a committed transaction may be there in part, and a group may be ahead of its output"
        )),
        Transactions::CommittedBeforeMs(time_ms) => note(format_args!(
            "manifest {manifest} has the transactions that were committed before {}; later ones are left out whole",
            Cell::time_ms(time_ms).text(Format::Terminal)
        )),
        Transactions::Unused => {}
    }
    for damaged in damaged_manifests {
        note(format_args!(
            "warning: manifest {damaged} is damaged, so the older manifest {manifest} was restored; it may lack the newest records"
        ));
    }
    for loss in lost {
        note(format_args!("warning: restored without {loss}"));
    }
}

/// Has the controller restore a topic, and waits for it.
pub async fn restore_topic(
    broker: &Broker,
    request: TopicRestore,
    format: Format,
) -> Result<String> {
    let client = &mut ClusterClient::connect(broker).await?;
    let route = controller(client).await?;
    let start = restore_command::Start { request };
    let id = call_admin(client, route, &start).await?;
    let poll = restore_command::Poll { id };
    let mut notes = ProgressNotes::default();
    loop {
        SystemClock.sleep(POLL_INTERVAL).await;
        match call_admin(client, route, &poll).await {
            Ok(Progress::Done(restored)) => return render(broker, &restored, format),
            Ok(Progress::Failed(reason)) => bail!(reason),
            Ok(progress) => notes.show(&progress),
            Err(error) if error.is::<crate::TopicError>() => bail!(
                "{error}; if the topic exists, it is complete, and otherwise run the command again"
            ),
            Err(error) => return Err(error),
        }
    }
}

/// The route to the present controller. It stays with that broker, which alone knows the restore.
async fn controller(client: &mut ClusterClient) -> Result<Route<'static>> {
    let deadline = client.deadline();
    loop {
        let metadata = client.metadata(Some(&[])).await?;
        match metadata.controller_id.0 {
            ..0 => ensure!(
                SystemClock.now() < deadline,
                "the cluster has no controller"
            ),
            // A single broker may be reachable only at the bootstrap address.
            _ if metadata.brokers.len() == 1 => return Ok(Route::Any),
            id => return Ok(Route::Broker(id)),
        }
        SystemClock.sleep(POLL_INTERVAL).await;
    }
}

fn render(broker: &Broker, restored: &RestoredTopic, format: Format) -> Result<String> {
    warn(
        &restored.damaged_manifests,
        restored.manifest,
        &restored.lost,
        restored.transactions,
    );
    let (name, time) = (&restored.topic, Cell::time_ms(restored.manifest_time_ms));
    note(format_args!(
        "restored {} as {name} from manifest {}, written at {}",
        restored.source_topic,
        restored.manifest,
        time.text(Format::Terminal)
    ));
    broker.context().note(format_args!(
        "{name} has retention.ms=-1 and retention.bytes=-1, so its records stay until you change those with `sq topic alter`"
    ));
    if let Some(denials) = &restored.denials {
        note(crate::topic::undo::describe_denials(denials, true));
    }
    if format == Format::Json {
        return Ok(format!("{}\n", serde_json::to_string(restored)?));
    }
    let table = Table::new(["topic", "partition", "start_offset", "end_offset", "bytes"]);
    Ok(table
        .with_rows(restored.partitions.iter().map(cells))
        .render(format))
}

fn cells(partition: &PartitionOffsets) -> [Cell; 5] {
    [
        partition.topic.as_str().into(),
        partition.partition.into(),
        partition.start_offset.into(),
        partition.end_offset.into(),
        Cell::bytes(partition.bytes),
    ]
}

/// Lists the points in the bucket of a running cluster.
pub async fn list_on_broker(
    broker: &Broker,
    filter: PointFilter,
    limit: Option<NonZeroUsize>,
    format: Format,
) -> Result<String> {
    let client = &mut ClusterClient::connect(broker).await?;
    let page = async |query: PointQuery| {
        let command = restore_command::List { query };
        call_admin(client, Route::Any, &command).await
    };
    list(page, filter, limit, format).await
}

/// Lists the points that `read_page` returns.
pub async fn list(
    mut read_page: impl AsyncFnMut(PointQuery) -> Result<PointPage>,
    filter: PointFilter,
    limit: Option<NonZeroUsize>,
    format: Format,
) -> Result<String> {
    let default_limit = filter.topic.as_ref().map_or(usize::MAX, |_| TOPIC_POINTS);
    let limit = limit.map_or(default_limit, NonZeroUsize::get);
    let (mut points, mut next, mut notes) = (Vec::new(), Some(u64::MAX), ProgressNotes::default());
    while let Some(below) = next.filter(|_| points.len() < limit) {
        if notes.is_due() {
            note(format_args!("read the manifests down to {below}"));
        }
        let (filter, limit) = (filter.clone(), limit - points.len());
        let page = read_page(PointQuery {
            filter,
            below,
            limit,
        })
        .await?;
        for number in page.damaged {
            note(format_args!("warning: manifest {number} is damaged"));
        }
        points.extend(page.points);
        next = page.next;
    }
    if next.is_some() {
        note("there are older manifests; pass --before or a higher --limit");
    } else if points.is_empty() {
        note("no restore point matches");
    }
    Ok(render_points(
        &points,
        filter.topic.is_some() || filter.manifest.is_some(),
        format,
    ))
}

fn render_points(points: &[Point], has_offsets: bool, format: Format) -> String {
    let heading = |point: &Point| [Cell::from(point.manifest), Cell::time_ms(point.time_ms)];
    if !has_offsets {
        let table = Table::new(["manifest", "time_ms"]);
        return table.with_rows(points.iter().map(heading)).render(format);
    }
    let mut table = Table::new([
        "manifest",
        "time_ms",
        "topic",
        "partition",
        "start_offset",
        "end_offset",
        "bytes",
    ]);
    for point in points {
        for partition in &point.partitions {
            let ([number, time], [topic, index, start, end, bytes]) =
                (heading(point), cells(partition));
            table.row([number, time, topic, index, start, end, bytes]);
        }
    }
    table.render(format)
}
