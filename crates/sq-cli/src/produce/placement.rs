//! Chooses each record's partition, also where the input names one that the topic lacks.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsFd;

use anyhow::{Result, ensure};
use sq_util::words::counted;

use super::input::Input;
use super::{ProduceArgs, Record, json, murmur2};
use crate::output::note;

pub(super) struct Placement<'a> {
    args: &'a ProduceArgs,
    count: i32,
    /// The partition for records without a key.
    unkeyed: i32,
    has_merged: bool,
}

impl<'a> Placement<'a> {
    pub(super) fn new(args: &'a ProduceArgs, count: i32, seed: i64) -> Result<Self> {
        let wanted = args.partition.unwrap_or(0);
        ensure!(
            wanted < count,
            "{} has no partition {wanted} (partition count: {count})",
            args.topic
        );
        Ok(Self {
            args,
            count,
            unkeyed: i32::try_from(seed.rem_euclid(count.into()))?,
            has_merged: false,
        })
    }

    pub(super) fn has_several(&self) -> bool {
        self.count > 1 && self.args.partition.is_none()
    }

    pub(super) fn rotate(&mut self) {
        self.unkeyed = (self.unkeyed + 1) % self.count;
    }

    /// If standard input is a file, checks all of its partitions before anything is written.
    pub(super) fn check_file(&self) -> Result<()> {
        if !self.args.json || self.args.repartition || self.args.partition.is_some() {
            return Ok(());
        }
        let mut file = File::from(io::stdin().as_fd().try_clone_to_owned()?);
        if !file.metadata()?.is_file() {
            return Ok(());
        }
        let start = file.stream_position()?;
        let (mut input, mut highest) = (Input::new(&file, b"\n", false), (0, 1));
        while let Ok(Some(line)) = input.read_line() {
            if let Some(partition) = json::partition(line).filter(|p| *p > highest.0) {
                highest = (partition, input.number);
            }
        }
        drop(input);
        file.seek(SeekFrom::Start(start))?;
        let (partition, line) = highest;
        ensure!(
            partition < self.count,
            "line {line}: {} (nothing was written)",
            self.missing(partition, &(i64::from(partition) + 1).to_string())
        );
        Ok(())
    }

    pub(super) fn choose(&mut self, record: &Record<'_>, line: u64) -> Result<i32> {
        let (topic, count) = (&self.args.topic, self.count);
        let own = record.partition.filter(|_| !self.args.repartition);
        let by_key = || Some((murmur2(record.key.as_deref()?) & i32::MAX) % count);
        let partition = self
            .args
            .partition
            .or(own)
            .or_else(by_key)
            .unwrap_or(self.unkeyed);
        let is_kept = own.is_some() && self.args.partition.is_none();
        if is_kept && record.key.is_some() && count > 1 {
            let source = record.partition_count.unwrap_or(count.cast_unsigned());
            ensure!(
                source == count.cast_unsigned(),
                "the source has {partitions} and {topic} has {count}, so producers would put the key elsewhere; \
                 pass --repartition to place the records by key, or copy into a topic with {partitions}",
                partitions = counted(source, "partition")
            );
            ensure!(partition < count, self.missing(partition, "COUNT"));
        }
        if partition >= count && !self.has_merged {
            // A pipe from `sq consume` cannot be checked ahead, and may not repeat its lines for a resume.
            ensure!(record.is_copy && line > 1, self.missing(partition, "COUNT"));
            self.has_merged = true;
            note(format_args!(
                "warning: line {line}: {topic} has no partition {partition}, so the copy goes on with each partition \
                 number modulo {count}. Records keep their order. \
                 To keep the partitions, copy into a new topic with as many as the source"
            ));
        }
        Ok(partition % count)
    }

    fn missing(&self, partition: i32, needed: &str) -> String {
        let (topic, count) = (&self.args.topic, self.count);
        format!(
            "{topic} has no partition {partition} (partition count: {count}); pass --repartition to place the records \
             by key, or first run `sq topic alter {topic} --partitions {needed}`"
        )
    }
}
