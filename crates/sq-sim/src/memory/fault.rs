//! Fault injection rules.

use std::io;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::trace::{Op, OpKind};
use crate::draws::Draws;

/// An operating system's error number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Errno {
    /// EIO: the device failed.
    Io,
    /// ENOSPC: the disk is full.
    NoSpace,
    /// EDQUOT: the quota is used up.
    Quota,
    /// EMFILE: the process has too many files open.
    TooManyOpenFiles,
    /// ENFILE: the system has too many files open.
    TooManyOpenFilesInSystem,
    /// EROFS: the file system was remounted read-only, as ext4 does after an error.
    ReadOnly,
    /// EACCES: permission denied.
    Denied,
}

impl Errno {
    pub(super) fn error(self) -> io::Error {
        use rustix::io::Errno as Os;
        match self {
            Self::Io => Os::IO,
            Self::NoSpace => Os::NOSPC,
            Self::Quota => Os::DQUOT,
            Self::TooManyOpenFiles => Os::MFILE,
            Self::TooManyOpenFilesInSystem => Os::NFILE,
            Self::ReadOnly => Os::ROFS,
            Self::Denied => Os::ACCESS,
        }
        .into()
    }
}

/// The state after a sync fails with EIO.
///
/// The first three follow Rebello et al., "Can Applications Recover from fsync Failures?" (USENIX ATC
/// 2020): pages are marked clean, so the next sync succeeds without writing them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SyncFailure {
    /// The cache shows the new bytes until eviction; the disk has the old ones.
    Lost,
    /// The new bytes are durable despite the error.
    Kept,
    /// The cache shows the old bytes, and the old length, again (btrfs).
    Reverted,
    /// As `Lost`, but each sector of the disk has the old bytes, the new ones, zeros, garbage or a
    /// mixture.
    Torn,
    /// Nothing was written and the pages stay dirty, so the next sync can write them.
    StillDirty,
}

impl SyncFailure {
    /// Every model.
    pub const ALL: [Self; 5] = [
        Self::Lost,
        Self::Kept,
        Self::Reverted,
        Self::Torn,
        Self::StillDirty,
    ];
}

/// The effect of a fault on an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It does nothing and fails.
    Fail(Errno),
    /// It takes effect but reports an error.
    FailAfterwards(Errno),
    /// A write or zero-fill fails after a prefix.
    ShortWrite {
        /// The number of bytes written.
        bytes: u64,
        /// The reported error.
        errno: Errno,
    },
    /// A sync of a file fails.
    FailSync(SyncFailure),
    /// A write succeeds, but lands on disk at `offset` of `path` or of the same file, within that file's
    /// length. The cache hides this until eviction or power loss.
    Misdirect {
        /// Another file, if it exists.
        path: Option<PathBuf>,
        /// The byte position.
        offset: u64,
    },
    /// A write succeeds but never reaches the disk. The cache hides this until eviction or power loss.
    DropWrite,
    /// A read returns one random bit flipped. The file is unchanged.
    FlipBitOfRead,
    /// The process crashes. A write leaves a prefix in the page cache; other operations have no effect.
    Crash {
        /// The number of bytes written.
        bytes: u64,
    },
    /// A sync reports success and does nothing. Use it as a negative control: a durability test must
    /// fail with it.
    IgnoreSync,
    /// Adds a uniformly random delay on the file system's clock. Matching delays add up.
    Delay(RangeInclusive<Duration>),
}

impl Effect {
    fn applies_to(&self, kind: OpKind) -> bool {
        match self {
            Self::ShortWrite { .. } => matches!(kind, OpKind::WriteAt | OpKind::ZeroRange),
            Self::Misdirect { .. } | Self::DropWrite => kind == OpKind::WriteAt,
            Self::FlipBitOfRead => kind == OpKind::ReadAt,
            Self::IgnoreSync => {
                matches!(kind, OpKind::SyncData | OpKind::SyncAll | OpKind::SyncDir)
            }
            Self::FailSync(_) => matches!(kind, OpKind::SyncData | OpKind::SyncAll),
            Self::Fail(_) | Self::FailAfterwards(_) | Self::Crash { .. } | Self::Delay(_) => true,
        }
    }
}

/// Selects the paths that a fault applies to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum PathPattern {
    /// Every path.
    #[default]
    Any,
    /// This path.
    Exactly(PathBuf),
    /// Everything in or below this directory.
    Under(PathBuf),
    /// Paths with this suffix, such as `.wal`.
    EndsWith(String),
    /// Paths whose text contains this.
    Contains(String),
}

impl PathPattern {
    pub(super) fn matches(&self, path: &Path) -> bool {
        match self {
            Self::Any => true,
            Self::Exactly(wanted) => path == wanted,
            Self::Under(dir) => path.starts_with(dir),
            Self::EndsWith(text) => path.to_string_lossy().ends_with(text.as_str()),
            Self::Contains(text) => path.to_string_lossy().contains(text.as_str()),
        }
    }
}

/// An effect and the operations it applies to. By default, the next operation of any kind.
///
/// ```
/// use sq_sim::{Effect, Errno, Fault, OpKind};
/// let third_sync_of_a_segment = Fault::new(Effect::Fail(Errno::Io))
///     .on(&[OpKind::SyncData])
///     .path_ends_with(".wal")
///     .skip(2);
/// ```
#[derive(Clone, Debug)]
pub struct Fault {
    effect: Effect,
    kinds: Vec<OpKind>,
    path: PathPattern,
    skip: u64,
    times: u64,
    one_in: u64,
    at_op: Option<u64>,
    bytes: Option<Range<u64>>,
}

impl Fault {
    /// Creates a fault for the next operation.
    pub fn new(effect: Effect) -> Self {
        Self {
            effect,
            kinds: Vec::new(),
            path: PathPattern::Any,
            skip: 0,
            times: 1,
            one_in: 1,
            at_op: None,
            bytes: None,
        }
    }

    /// Creates a fault that delays every matching operation.
    pub fn delay(duration: Duration) -> Self {
        Self::new(Effect::Delay(duration..=duration)).always()
    }

    /// Only operations of these kinds. A rename matches by either path.
    #[must_use]
    pub fn on(mut self, kinds: &[OpKind]) -> Self {
        self.kinds = kinds.to_vec();
        self
    }

    /// Only operations on matching paths.
    #[must_use]
    pub fn path(mut self, pattern: PathPattern) -> Self {
        self.path = pattern;
        self
    }

    /// Only operations on paths with this suffix.
    #[must_use]
    pub fn path_ends_with(self, end: &str) -> Self {
        self.path(PathPattern::EndsWith(end.to_owned()))
    }

    /// Skips this many matching operations first.
    #[must_use]
    pub fn skip(mut self, operations: u64) -> Self {
        self.skip = operations;
        self
    }

    /// Triggers this many times. The default is once.
    #[must_use]
    pub fn times(mut self, times: u64) -> Self {
        self.times = times;
        self
    }

    /// Triggers until faults are cleared.
    #[must_use]
    pub fn always(self) -> Self {
        self.times(u64::MAX)
    }

    /// Triggers on one in `n` matching operations, drawn from the file system's seed.
    #[must_use]
    pub fn one_in(mut self, n: u64) -> Self {
        self.one_in = n;
        self
    }

    /// Only the operation with this trace number.
    #[must_use]
    pub fn at_op(mut self, number: u64) -> Self {
        self.at_op = Some(number);
        self
    }

    /// Only reads, writes, zeroing and allocation that touch these bytes: a bad sector.
    #[must_use]
    pub fn bytes(mut self, range: Range<u64>) -> Self {
        self.bytes = Some(range);
        self
    }

    fn matches_bytes(&self, op: &Op) -> bool {
        let Some(range) = &self.bytes else {
            return true;
        };
        let ranged = matches!(
            op.kind,
            OpKind::ReadAt | OpKind::WriteAt | OpKind::ZeroRange | OpKind::Allocate
        );
        ranged && op.offset < range.end && op.offset.saturating_add(op.len) > range.start
    }

    fn meets(&mut self, op: &Op, draws: &mut Draws) -> bool {
        let matches = self.times > 0
            && (self.kinds.is_empty() || self.kinds.contains(&op.kind))
            && self.effect.applies_to(op.kind)
            && self.at_op.is_none_or(|number| number == op.number)
            && self.matches_bytes(op)
            && (self.path.matches(&op.path)
                || op.to.as_ref().is_some_and(|to| self.path.matches(to)));
        if !matches {
            return false;
        }
        if self.skip > 0 {
            self.skip -= 1;
            return false;
        }
        if self.one_in > 1 && !draws.one_in(self.one_in) {
            return false;
        }
        self.times = self.times.saturating_sub(u64::from(self.times != u64::MAX));
        true
    }
}

/// The pending faults.
#[derive(Debug, Default)]
pub(super) struct Faults(Vec<Fault>);

impl Faults {
    pub(super) fn add(&mut self, fault: Fault) {
        self.0.push(fault);
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns an operation's fault effect and delay. If several faults match, the oldest triggers and the others stay
    /// pending.
    pub(super) fn decide(&mut self, op: &Op, draws: &mut Draws) -> (Option<Effect>, Duration) {
        let mut effect = None;
        let mut delay = Duration::ZERO;
        for fault in &mut self.0 {
            if let Effect::Delay(range) = fault.effect.clone() {
                if fault.meets(op, draws) {
                    delay += drawn(&range, draws);
                }
            } else if effect.is_none() && fault.meets(op, draws) {
                effect = Some(fault.effect.clone());
            }
        }
        self.0.retain(|fault| fault.times > 0);
        (effect, delay)
    }
}

fn drawn(range: &RangeInclusive<Duration>, draws: &mut Draws) -> Duration {
    let nanos = |d: &Duration| u64::try_from(d.as_nanos()).unwrap_or(u64::MAX);
    Duration::from_nanos(draws.within(nanos(range.start())..=nanos(range.end())))
}
