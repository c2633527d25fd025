//! The possible outcomes for unsynced data in a power loss.

use std::ops::Range;
use std::path::PathBuf;

use super::fault::PathPattern;
use crate::draws::Draws;

/// Presets for the unsynced data that survives a [`PowerLoss`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Keep {
    /// No unsynced change survives.
    None,
    /// All changes survive.
    All,
    /// A random prefix of each file's writes, and random directory changes.
    Prefix,
    /// Random sector states, lengths and directory changes.
    Sectors,
    /// A random mode per file, and random directory changes.
    Mixed,
}

impl Keep {
    /// Every mode.
    pub const ALL: [Self; 5] = [
        Self::None,
        Self::All,
        Self::Prefix,
        Self::Sectors,
        Self::Mixed,
    ];
}

/// The outcome for a sector's unsynced bytes. Its other bytes are unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SectorFate {
    /// As before the unsynced writes.
    Old,
    /// As after them.
    New,
    /// As after some of them.
    Earlier,
    /// Zeros.
    Zero,
    /// Random bytes.
    Garbage,
    /// New up to some byte and old after it, or the reverse.
    Torn,
}

impl SectorFate {
    /// Every fate.
    pub const ALL: [Self; 6] = [
        Self::Old,
        Self::New,
        Self::Earlier,
        Self::Zero,
        Self::Garbage,
        Self::Torn,
    ];
}

/// The outcome for a file's unsynced bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContentFate {
    /// All are lost.
    Old,
    /// All survive.
    New,
    /// A random prefix of the written bytes survives.
    Prefix,
    /// Each sector or run of sectors gets one of these outcomes at random.
    Sectors(Vec<SectorFate>),
    /// Those in these ranges survive, the others are lost.
    NewIn(Vec<Range<u64>>),
    /// One of `Old`, `New`, `Prefix` and `Sectors` with every fate.
    Mixed,
}

/// The outcome for a file's unsynced length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LengthFate {
    /// As at the last sync.
    Old,
    /// The latest length.
    New,
    /// Anything from the old to the new.
    Between,
    /// One of the three.
    Any,
    /// Follows the content: old for `Old`, new for `New` and `NewIn`, the matching length for `Prefix`,
    /// and any for `Sectors`.
    AsContent,
}

/// The outcome for unsynced creates, renames and removals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EntryFate {
    /// The directory is as at its last sync.
    Lost,
    /// All changes survive.
    Kept,
    /// Each change survives at random, unless it depends on a lost one.
    Any,
    /// A bit mask of the first 64 changes, lowest bit first, for exhaustive tests. A change survives if
    /// its bit is set and it depends on no lost change.
    These(u64),
}

/// The outcome for one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileFate {
    /// The outcome for a file's unsynced bytes.
    pub content: ContentFate,
    /// The outcome for a file's unsynced length.
    pub length: LengthFate,
}

impl FileFate {
    /// Creates an outcome whose length follows the content.
    pub fn new(content: ContentFate) -> Self {
        Self {
            content,
            length: LengthFate::AsContent,
        }
    }

    /// Sets the outcome for the length.
    #[must_use]
    pub fn with_length(mut self, length: LengthFate) -> Self {
        self.length = length;
        self
    }
}

/// The effect of a power loss on unsynced data, with optional per-file overrides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PowerLoss {
    file: FileFate,
    entries: EntryFate,
    of_paths: Vec<(PathPattern, FileFate)>,
}

impl PowerLoss {
    /// Sets the default outcomes for files and directory entries.
    pub fn new(file: FileFate, entries: EntryFate) -> Self {
        Self {
            file,
            entries,
            of_paths: Vec::new(),
        }
    }

    /// Overrides the outcome for files whose current or durable path matches. The first match wins.
    #[must_use]
    pub fn with_file(mut self, path: PathPattern, fate: FileFate) -> Self {
        self.of_paths.push((path, fate));
        self
    }

    /// Sets the outcome for directory entries.
    #[must_use]
    pub fn with_entries(mut self, entries: EntryFate) -> Self {
        self.entries = entries;
        self
    }

    /// Whether the `index`th unsynced directory change survives.
    pub(super) fn keeps_entry(&self, index: u32, draws: &mut Draws) -> bool {
        match self.entries {
            EntryFate::Lost => false,
            EntryFate::Kept => true,
            EntryFate::Any => draws.coin(),
            EntryFate::These(bits) => bits.checked_shr(index).unwrap_or(0) & 1 == 1,
        }
    }

    pub(super) fn fate_of(&self, paths: &[PathBuf]) -> &FileFate {
        self.of_paths
            .iter()
            .find(|(pattern, _)| paths.iter().any(|path| pattern.matches(path)))
            .map_or(&self.file, |(_, fate)| fate)
    }
}

impl From<Keep> for PowerLoss {
    fn from(keep: Keep) -> Self {
        let (content, entries) = match keep {
            Keep::None => (ContentFate::Old, EntryFate::Lost),
            Keep::All => (ContentFate::New, EntryFate::Kept),
            Keep::Prefix => (ContentFate::Prefix, EntryFate::Any),
            Keep::Sectors => (
                ContentFate::Sectors(SectorFate::ALL.to_vec()),
                EntryFate::Any,
            ),
            Keep::Mixed => (ContentFate::Mixed, EntryFate::Any),
        };
        Self::new(FileFate::new(content), entries)
    }
}
