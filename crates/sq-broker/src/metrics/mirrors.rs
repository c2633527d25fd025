//! The metrics of mirrors.

use sq_mirror::Gauges;

use super::Exposition;

type Metric = (&'static str, &'static str, fn(&Gauges) -> u64);

const GAUGES: [Metric; 10] = [
    (
        "mirror_lag_records",
        "Offsets of the source that the mirrored partitions led here lack",
        |mirror| mirror.lag_records,
    ),
    (
        "mirror_lag_seconds",
        "The longest time since a mirrored partition led here had all that its source had",
        |mirror| mirror.lag_ms / 1000,
    ),
    (
        "mirror_unknown_lag_partitions",
        "Mirrored partitions led here whose source is not being read, so that their lag is only the last one seen",
        |mirror| mirror.unknown_partitions,
    ),
    ("mirror_paused", "Whether the mirror is paused", |mirror| {
        mirror.is_paused.into()
    }),
    (
        "mirror_failed_partitions",
        "Partitions in the cluster whose copy has stopped",
        |mirror| mirror.failed_partitions,
    ),
    (
        "mirror_failing",
        "Whether this broker's last attempt to follow the source's topics or groups, or to watch it, failed",
        |mirror| mirror.is_failing.into(),
    ),
    (
        "mirror_skipped_topics",
        "Selected topics of the source that are not mirrored; only the controller reports them",
        |mirror| mirror.skipped_topics,
    ),
    (
        "mirror_source_grew_topics",
        "Promoted topics whose source has records that they lack",
        |mirror| mirror.grown_topics,
    ),
    (
        "mirror_source_deleted_topics",
        "Copies that are kept although the source has deleted their topic",
        |mirror| mirror.deleted_topics,
    ),
    (
        "mirror_fenced_topics",
        "Topics that an unfinished switch has made read-only",
        |mirror| mirror.fenced_topics,
    ),
];

const COUNTERS: [Metric; 2] = [
    (
        "mirror_copied_bytes",
        "Bytes that this broker has copied from the source",
        |mirror| mirror.copied_bytes,
    ),
    (
        "mirror_missed_records",
        "Offsets that the source deleted before this broker copied them",
        |mirror| mirror.missed_records,
    ),
];

pub(crate) fn export(mirrors: &[Gauges], out: &mut Exposition) {
    let rows = |value: fn(&Gauges) -> u64| {
        let rows = mirrors.iter();
        rows.map(move |mirror| ([mirror.name.clone()], value(mirror)))
    };
    for (name, help, value) in GAUGES {
        out.gauges(name, help, ["mirror"], rows(value));
    }
    for (name, help, value) in COUNTERS {
        out.counters(name, help, ["mirror"], rows(value));
    }
}
