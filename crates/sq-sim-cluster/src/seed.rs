//! The name of a run, such as `42` or `m42`.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Family {
    /// Faults of the network, processes, clocks, disks and bucket
    Faults,
    /// One mistake of an operator
    Mistakes,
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
        match text.strip_prefix('m') {
            Some(number) => number.parse().map(Self::mistake),
            None => text.parse().map(Self::fault),
        }
    }
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Family::Faults => write!(f, "{}", self.1),
            Family::Mistakes => write!(f, "m{}", self.1),
        }
    }
}
