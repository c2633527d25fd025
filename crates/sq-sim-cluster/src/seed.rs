//! The name of a run, such as `42` or `m42`.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use clap::ValueEnum;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Family {
    /// Faults of the network, processes, clocks, disks and bucket
    Faults,
    /// One mistake of an operator
    Mistakes,
    /// Slow disks and links
    Slow,
    /// Replacing, removing and recovering brokers
    Rollouts,
    /// Copying one cluster into another
    Mirrors,
    /// Switching to a standby and back
    Switches,
    /// More writes than the disks can take
    Saturation,
    /// Leader moves and stops, with crashes at their steps
    Handovers,
    /// Crashes and power cuts of a topic with write caching
    Caching,
}

impl Family {
    fn prefix(self) -> &'static str {
        match self {
            Self::Faults => "",
            Self::Mistakes => "m",
            Self::Slow => "s",
            Self::Rollouts => "r",
            Self::Mirrors => "c",
            Self::Switches => "x",
            Self::Saturation => "d",
            Self::Handovers => "h",
            Self::Caching => "w",
        }
    }

    /// Beside the other families, this one runs a seed in every so many rounds. Those with few and long
    /// scenarios run rarely.
    pub(crate) fn period(self) -> u64 {
        match self {
            Self::Faults | Self::Mistakes => 1,
            Self::Handovers | Self::Caching => 4,
            Self::Rollouts | Self::Mirrors | Self::Switches => 8,
            Self::Slow => 16,
            Self::Saturation => 32,
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Seed(pub(crate) Family, pub(crate) u64);

impl Seed {
    pub(crate) const fn fault(number: u64) -> Self {
        Self(Family::Faults, number)
    }

    pub(crate) const fn mistake(number: u64) -> Self {
        Self(Family::Mistakes, number)
    }
}

impl FromStr for Seed {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        // The family without a prefix comes first, so it is tried last.
        let mut families = Family::value_variants().iter().rev();
        let found =
            families.find_map(|family| Some((*family, text.strip_prefix(family.prefix())?)));
        let (family, number) = found.unwrap_or((Family::Faults, text));
        Ok(Self(family, number.parse()?))
    }
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.0.prefix(), self.1)
    }
}
