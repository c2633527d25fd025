//! Warnings about the flags of `sq produce` that turned out to have no effect.

use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult as Setting;
use sq_protocol::batch::Compression;

use super::{ProduceArgs, Record};
use crate::output::note;

/// What the input contained.
#[derive(Default)]
pub(super) struct Seen {
    pub(super) has_delimiter: bool,
    pub(super) lines: u64,
    keys: u64,
    partitions: u64,
}

impl Seen {
    /// Takes a record as the input gave it, before `--partition` applies.
    pub(super) fn record(&mut self, record: &Record<'_>) {
        self.lines += 1;
        self.keys += u64::from(record.key.is_some());
        self.partitions += u64::from(record.partition.is_some());
    }

    pub(super) fn warn(&self, args: &ProduceArgs) {
        if self.lines == 0 {
            return;
        }
        if let Some(separator) = args.key_separator.as_ref().filter(|_| self.keys == 0) {
            note(format_args!(
                "warning: no line contains the key separator '{}', so the records have no key",
                shown(separator)
            ));
        }
        if args.repartition && self.partitions == 0 {
            note("warning: --repartition had no effect, because no line has a partition");
        }
        match &*args.delimiter {
            _ if self.has_delimiter => {}
            b"" | b"\n" => {}
            other => note(format_args!(
                "warning: the input does not contain the delimiter '{}', so it became one record",
                shown(other)
            )),
        }
    }
}

fn shown(bytes: &[u8]) -> String {
    str::from_utf8(bytes).map_or_else(
        |_| bytes.escape_ascii().to_string(),
        |text| text.escape_debug().to_string(),
    )
}

pub(super) fn warn_of_recompression(settings: &[Setting], name: &str, compression: Compression) {
    if compression == Compression::None {
        return;
    }
    let setting = settings.iter().find(|s| &*s.name == "compression.type");
    if let Some(stored) = setting.and_then(|setting| setting.value.as_deref())
        && stored != "producer"
        && stored != compression.to_string()
    {
        note(format_args!(
            "warning: {name} has compression.type={}, so --compression applies only on the way to \
             the broker",
            stored.escape_debug()
        ));
    }
}
