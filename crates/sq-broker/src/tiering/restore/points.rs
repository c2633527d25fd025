//! Lists and chooses restore points: the manifests of one cluster.
//!
//! A point's time takes one small request. Its topics take the whole manifest.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, stream};
use sq_meta::codec::Damage;
use sq_protocol::admin::restore::{Point, PointFilter, PointPage, PointQuery};
use sq_protocol::batch::decoding::Decoding;
use sq_remote::{Error, Manifest, Remote};
use sq_sim::Clock;
use sq_util::quote::quote;

use super::plan::{Planned, is_internal};
use super::{READS, Report};

const CONCURRENT_HEADERS: usize = 32;
const CONCURRENT_MANIFESTS: usize = 4;
/// A page ends at either limit, so that its request is answered in time.
const PAGE_TIME: Duration = Duration::from_secs(1);
const PAGE_ROWS: usize = 10_000;

pub(crate) struct Points<'a> {
    pub(crate) remote: &'a Remote,
    pub(crate) decoding: &'a Decoding,
}

pub(super) struct Chosen {
    pub(super) number: u64,
    pub(super) manifest: Manifest,
    /// The newer manifests that were passed over.
    pub(super) damaged: Vec<u64>,
}

/// The time of a manifest that matches the filter, and the manifest if it was read.
type Match = Option<(u64, Option<Manifest>)>;

impl<'a> Points<'a> {
    /// The newest intact manifest that matches. A failed request or a later format is an error,
    /// since an older manifest has fewer records.
    pub(super) async fn choose(
        &'a self,
        filter: &'a PointFilter,
        report: Report<'_>,
    ) -> Result<Chosen> {
        let numbers = self.numbers(filter).await?;
        let (total, mut done, mut damaged) = (numbers.len() as u64, 0, Vec::new());
        let mut scan = self.scan(numbers, filter, true);
        while let Some((number, found)) = scan.next().await {
            match found {
                Ok(Some((_, Some(manifest)))) => {
                    return Ok(Chosen {
                        number,
                        manifest,
                        damaged,
                    });
                }
                Ok(_) => {}
                Err(error @ Error::Damaged { .. }) if filter.manifest.is_none() => {
                    tracing::warn!(%error, "passing over a damaged manifest; an older one may lack the newest records");
                    damaged.push(number);
                }
                Err(error) => {
                    bail!("{error}; try again, or choose another manifest with --manifest")
                }
            }
            done += 1;
            report(done, total);
        }
        bail!(
            "{}; `sq restore --list` shows the restore points",
            no_match(filter, damaged.len())
        )
    }

    /// The next page of the points that match.
    pub(crate) async fn list(
        &'a self,
        query: &'a PointQuery,
        clock: &dyn Clock,
    ) -> Result<PointPage> {
        let (filter, mut page, mut rows) = (&query.filter, PointPage::default(), 0);
        let mut numbers = self.numbers(filter).await?;
        numbers.retain(|number| *number < query.below);
        let (oldest, deadline) = (numbers.first().copied(), clock.now() + PAGE_TIME);
        let reads_all = filter.topic.is_some() || filter.manifest.is_some();
        let mut scan = self.scan(numbers, filter, reads_all);
        while let Some((number, found)) = scan.next().await {
            match found {
                Ok(Some((time_ms, manifest))) => {
                    let point = point(number, time_ms, manifest.filter(|_| reads_all), filter);
                    rows += point.partitions.len().max(1);
                    page.points.push(point);
                }
                // It may have expired since the listing.
                Ok(None) | Err(Error::Missing(_)) => {}
                Err(Error::Damaged { .. }) => page.damaged.push(number),
                Err(error) => return Err(error.into()),
            }
            if page.points.len() >= query.limit || rows >= PAGE_ROWS || clock.now() >= deadline {
                page.next = (oldest != Some(number)).then_some(number);
                break;
            }
        }
        Ok(page)
    }

    /// The stored manifests in order, or the one that the filter names.
    async fn numbers(&self, filter: &PointFilter) -> Result<Vec<u64>> {
        let stored = self.remote.manifests().await?;
        let Some((first, last)) = stored.first().zip(stored.last()) else {
            bail!("the cluster has no manifest");
        };
        let Some(number) = filter.manifest else {
            return Ok(stored);
        };
        ensure!(
            stored.contains(&number),
            "there is no manifest {number}; the bucket has {first} to {last}"
        );
        Ok(vec![number])
    }

    /// Examines manifests from the newest on. No search can skip any: a clock may have been set back,
    /// and a topic may have been deleted and created again.
    fn scan(
        &'a self,
        numbers: Vec<u64>,
        filter: &'a PointFilter,
        reads_all: bool,
    ) -> BoxStream<'a, (u64, Result<Match, Error>)> {
        let header = move |number: u64| async move {
            if reads_all && filter.before_ms.is_none() {
                return (number, None);
            }
            // After an error, the whole manifest shows what is wrong.
            (number, self.remote.manifest_time_ms(number).await.ok())
        };
        let examine = move |(number, time_ms): (u64, Option<u64>)| async move {
            let is_early = |time_ms: u64| filter.before_ms.is_none_or(|before| time_ms < before);
            let found = match time_ms {
                Some(time_ms) if !is_early(time_ms) => Ok(None),
                Some(time_ms) if !reads_all => Ok(Some((time_ms, None))),
                _ => self.read(number).await.map(|manifest| {
                    let has_topic = topics(&manifest, filter).next().is_some();
                    let matches =
                        is_early(manifest.time_ms) && (has_topic || filter.topic.is_none());
                    matches.then_some((manifest.time_ms, Some(manifest)))
                }),
            };
            (number, found)
        };
        let numbers = stream::iter(numbers.into_iter().rev());
        let headers = numbers.map(header).buffered(CONCURRENT_HEADERS);
        headers.map(examine).buffered(CONCURRENT_MANIFESTS).boxed()
    }

    /// Reports damage only if two reads return the same bytes.
    pub(crate) async fn read(&self, number: u64) -> Result<Manifest, Error> {
        let (key, mut seen) = (self.remote.keys.manifest(number), Vec::new());
        for _ in 0..READS {
            let bytes = self.remote.get(&key, None).await?;
            let is_repeat = seen.contains(&bytes);
            seen.push(bytes.clone());
            match self.decoding.run(move || Manifest::decode(&bytes)).await {
                Some(Ok(manifest)) => return Ok(manifest),
                Some(Err(Damage::Version(_))) => {
                    let reason = format!("manifest {number} is from a later version; upgrade sq");
                    return Err(Error::Failed(reason));
                }
                Some(Err(damage)) if is_repeat => {
                    let reason = damage.to_string();
                    return Err(Error::Damaged { key, reason });
                }
                _ => {}
            }
        }
        Err(Error::Failed(format!(
            "{key} was corrupted in each of {READS} downloads"
        )))
    }
}

/// The clients' topics that the filter selects.
pub(super) fn topics<'a>(
    manifest: &'a Manifest,
    filter: &'a PointFilter,
) -> impl Iterator<Item = Planned> + 'a {
    let (state, wanted) = (&manifest.state, filter.topic.as_deref());
    state
        .topics()
        .filter(move |topic| wanted.is_none_or(|name| topic.name.as_str() == name))
        .filter(|topic| !is_internal(topic) && !topic.name.is_held())
        .map(move |topic| Planned::visible(state, topic))
}

fn point(number: u64, time_ms: u64, manifest: Option<Manifest>, filter: &PointFilter) -> Point {
    let mut partitions = Vec::new();
    if let Some(manifest) = manifest {
        for topic in topics(&manifest, filter) {
            partitions.extend(topic.describe(topic.source.name.as_str()));
        }
    }
    partitions.sort_by(|a, b| a.topic.cmp(&b.topic));
    Point {
        manifest: number,
        time_ms,
        partitions,
    }
}

fn no_match(filter: &PointFilter, damaged: usize) -> String {
    let intact = if damaged > 0 { "intact " } else { "" };
    let time = filter.before_ms.map_or("", |_| " before that time");
    match (filter.topic.as_deref().map(quote), filter.manifest) {
        (Some(name), Some(number)) => format!("manifest {number} has no topic {name:?}"),
        (Some(name), None) => format!("no {intact}manifest{time} has topic {name:?}"),
        (None, _) => format!("there is no {intact}manifest{time}"),
    }
}
