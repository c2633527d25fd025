//! A subject and its baseline, measured in turns.

use anyhow::Result;

use crate::stats::median;
use crate::table::{Row, Target, Unit};

/// Figures of a subject and of its baseline that were measured next to each other.
#[derive(Default)]
pub(crate) struct Pairs(pub(crate) Vec<(f64, f64)>);

impl Pairs {
    /// Measures both sides. They take turns to go first.
    pub(crate) fn measure<T>(
        &mut self,
        [subject, baseline]: [T; 2],
        mut figure: impl FnMut(T) -> Result<f64>,
    ) -> Result<()> {
        let pair = if self.0.len().is_multiple_of(2) {
            (figure(subject)?, figure(baseline)?)
        } else {
            let baseline = figure(baseline)?;
            (figure(subject)?, baseline)
        };
        self.0.push(pair);
        Ok(())
    }

    /// The medians of both sides and of their ratios.
    pub(crate) fn row(&self, name: &str, unit: Unit, target: Target) -> Row {
        let of = |get: fn(&(f64, f64)) -> f64| median(self.0.iter().map(get));
        Row::new(name)
            .figure(of(|pair| pair.0), unit)
            .beside(of(|pair| pair.1), unit)
            .judge(of(|pair| pair.0 / pair.1), Unit::Times, target)
    }
}
