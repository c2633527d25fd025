//! `sq segment dump`: prints a segment's header and frames.

use std::fmt::Display;
use std::io::Write;
use std::path::Path;

use serde_json::{Value, json};
use sq_protocol::batch::{BatchHeader, Marker};
use sq_sim::FileSystem;
use sq_storage::frame::{Frame, FrameHeader};
use sq_storage::wal::segment::SegmentHeader;
use sq_util::words::counted;

use super::SegmentError;
use super::batch_state::{CheckedBatch, LogKind};
use super::walk::{Part, Walk};
use crate::output::{Cell, Format};

/// The heading in a pipe, and the heading and width on a terminal.
const COLUMNS: [(&str, &str, usize); 9] = [
    ("position", "POSITION", 10),
    ("offsets", "OFFSETS", 20),
    ("kind", "KIND", 6),
    ("records", "RECORDS", 7),
    ("body", "BODY", 10),
    ("max timestamp", "MAX-TIMESTAMP", 24),
    ("append time", "APPEND-TIME", 24),
    ("epoch", "EPOCH", 9),
    ("committed before", "COMMITTED", 9),
];

pub(super) async fn dump(
    fs: &dyn FileSystem,
    path: &Path,
    format: Format,
    out: &mut impl Write,
) -> Result<(), SegmentError> {
    let io = |source| SegmentError::Io {
        path: path.to_owned(),
        source,
    };
    let file = fs.open_read_only(path).await.map_err(io)?;
    let (mut walk, header) = Walk::start(file, None).await.map_err(io)?;
    let header = header.map_err(|source| SegmentError::NoSegment {
        path: path.to_owned(),
        source,
    })?;
    write_segment_header(&header, walk.length(), format, out)?;
    let kind = LogKind::of(path);
    let mut separator = "";
    // A segment may hold millions of frames, so every format is streamed.
    while let Some(part) = walk.next().await.map_err(io)? {
        if format == Format::Json {
            write!(out, "{separator}{}", part_json(&part, kind))?;
            separator = ",";
        } else {
            write_part(&part, kind, format, out)?;
        }
    }
    if format == Format::Json {
        writeln!(out, "]}}")?;
    }
    Ok(())
}

fn write_segment_header(
    header: &SegmentHeader,
    length: u64,
    format: Format,
    out: &mut impl Write,
) -> Result<(), SegmentError> {
    let name: Vec<u8> = header
        .topic
        .iter()
        .copied()
        .take_while(|byte| *byte != 0)
        .collect();
    let name = name.escape_ascii();
    let cut = if usize::from(header.topic_len) > header.topic.len() {
        "..."
    } else {
        ""
    };
    if format == Format::Json {
        let (version, partition) = (header.version(), header.partition);
        let topic = json!(format!("{name}{cut}"));
        return Ok(write!(
            out,
            r#"{{"version":{version},"topic":{topic},"partition":{partition},"length_bytes":{length},"frames":["#
        )?);
    }
    writeln!(out, "version    {}", header.version())?;
    writeln!(out, "topic      {name}{cut} ({} bytes)", header.topic_len)?;
    writeln!(out, "partition  {}", header.partition)?;
    writeln!(out, "length     {}", Cell::bytes(length).text(format))?;
    match format {
        Format::Plain => write_line(&COLUMNS.map(|column| column.0), "crc", format, out),
        _ => write_line(&COLUMNS.map(|column| column.1), "CRC", format, out),
    }
}

fn write_part(
    part: &Part,
    kind: LogKind,
    format: Format,
    out: &mut impl Write,
) -> Result<(), SegmentError> {
    match part {
        Part::Frame { position, frame } => {
            let state = format!("ok{}", batch_words(frame, kind, format));
            let body = Some(frame.body.len());
            write_frame(*position, &frame.header, body, &state, format, out)
        }
        Part::Hole {
            position,
            until,
            error,
            header,
        } => {
            match header {
                Some(header) => write_frame(*position, header, None, "BAD", format, out)?,
                None => write_line(&[position], "no frame", format, out)?,
            }
            let hole = until - position;
            let text = format!("{error}; the segment goes on {hole} bytes further, at {until}");
            write_line(&[""], &text, format, out)
        }
        Part::Rest {
            position,
            length,
            error,
            has_data,
        } => {
            let text = if *has_data {
                format!(
                    "end: {error}; no further frame in {}",
                    counted(length, "byte")
                )
            } else {
                format!("end, and {} behind it", counted(length, "byte"))
            };
            write_line(&[position], &text, format, out)
        }
    }
}

fn write_frame(
    position: u64,
    header: &FrameHeader,
    body: Option<usize>,
    state: &str,
    format: Format,
    out: &mut impl Write,
) -> Result<(), SegmentError> {
    let body = body.map_or("?".into(), Cell::bytes);
    let cells: [Cell; 9] = [
        position.into(),
        format!("{}..{}", header.base_offset, header.end_offset()).into(),
        frame_kind(header).into(),
        header.record_count.into(),
        body,
        Cell::time_ms(header.max_timestamp_ms),
        Cell::time_ms(header.append_time_ms),
        header.leader_epoch.into(),
        header.committed_before.into(),
    ];
    write_line(&cells.map(|cell| cell.text(format)), state, format, out)
}

/// Writes the leading columns, then free text.
fn write_line(
    cells: &[impl Display],
    rest: &str,
    format: Format,
    out: &mut impl Write,
) -> Result<(), SegmentError> {
    let is_plain = format == Format::Plain;
    for (cell, (_, _, width)) in cells.iter().zip(COLUMNS) {
        if is_plain {
            write!(out, "{cell}\t")?;
        } else {
            write!(out, "{cell:>width$}  ")?;
        }
    }
    let rest = if is_plain {
        rest
    } else {
        &rest.replace('\t', "; ")
    };
    Ok(writeln!(out, "{rest}")?)
}

fn frame_kind(header: &FrameHeader) -> String {
    format!("{:?}", header.kind).to_lowercase()
}

fn part_json(part: &Part, kind: LogKind) -> Value {
    match part {
        Part::Frame { position, frame } => {
            let (header, batch) = (&frame.header, kind.batch_in(frame).transpose());
            json!({
                "position": position,
                "kind": frame_kind(header),
                "base_offset": header.base_offset,
                "records": header.record_count,
                "body_bytes": frame.body.len(),
                "max_timestamp_ms": header.max_timestamp_ms,
                "append_time_ms": header.append_time_ms,
                "epoch": header.leader_epoch,
                "committed_before": header.committed_before,
                "error": batch.as_ref().err().map(ToString::to_string),
                "batch": batch.ok().flatten().as_ref().map(batch_json),
            })
        }
        Part::Hole {
            position,
            until,
            error,
            ..
        } => json!({
            "position": position, "kind": "hole", "length_bytes": until - position,
            "error": error.to_string(),
        }),
        Part::Rest {
            position,
            length,
            error,
            has_data,
        } => json!({
            "position": position, "kind": "end", "length_bytes": length,
            "error": has_data.then(|| error.to_string()),
        }),
    }
}

fn batch_json(batch: &CheckedBatch) -> Value {
    let header = &batch.header;
    json!({
        "base_offset": header.base_offset,
        "last_offset": header.last_offset(),
        "records": header.record_count,
        "compression": codec(header),
        "producer_id": header.producer_id,
        "producer_epoch": header.producer_epoch,
        "base_sequence": header.base_sequence,
        "transactional": header.attributes.is_transactional(),
        "marker": batch.marker.map(|marker| json!({
            "type": outcome(marker),
            "transaction_number": marker.number,
        })),
        "archived": batch.archived.map(|archived| json!({
            "aborted_from": archived.aborted_from,
            "delete_after_ms": archived.deadline_ms,
            "corrected_time_ms": archived.corrected_ms,
        })),
    })
}

fn outcome(marker: Marker) -> &'static str {
    if marker.is_commit { "commit" } else { "abort" }
}

fn codec(batch: &BatchHeader) -> String {
    batch
        .attributes
        .compression()
        .map_or("?".to_owned(), |codec| codec.to_string())
}

/// Describes a frame's batch.
fn batch_words(frame: &Frame, kind: LogKind, format: Format) -> String {
    match kind.batch_in(frame) {
        None => String::new(),
        Some(Err(problem)) => format!("\tBAD: {problem}"),
        Some(Ok(checked)) => {
            let batch = checked.header;
            let BatchHeader {
                producer_id,
                producer_epoch,
                base_sequence,
                ..
            } = batch;
            let codec = codec(&batch);
            let producer = if batch.is_idempotent() {
                format!(", producer {producer_id} epoch {producer_epoch} sequence {base_sequence}")
            } else {
                String::new()
            };
            let offset = match kind {
                LogKind::Replica => format!(", partition offset {}", batch.base_offset),
                _ => String::new(),
            };
            let state = [transaction_words(&checked), archive_words(&checked, format)].concat();
            format!("\tbatch ok, compression {codec}{producer}{offset}{state}")
        }
    }
}

fn transaction_words(batch: &CheckedBatch) -> String {
    match batch.marker.map(|marker| (outcome(marker), marker.number)) {
        Some((outcome, Some(number))) => format!(", {outcome} marker of transaction {number}"),
        Some((outcome, None)) => format!(", {outcome} marker by an operator"),
        None if batch.header.attributes.is_transactional() => ", transactional".to_owned(),
        None => String::new(),
    }
}

fn archive_words(batch: &CheckedBatch, format: Format) -> String {
    let Some(archived) = batch.archived else {
        return String::new();
    };
    let (kept, all) = (
        batch.header.record_count,
        i64::from(batch.header.last_offset_delta) + 1,
    );
    let deadline = archived
        .deadline_ms
        .map(|ms| Cell::time_ms(ms).text(format));
    let words = [
        Some(format!(", archived with {kept} of {all} records")),
        archived
            .aborted_from
            .map(|from| format!(", aborted from offset {from}")),
        deadline.map(|time| format!(", delete after {time}")),
    ];
    words.into_iter().flatten().collect()
}
