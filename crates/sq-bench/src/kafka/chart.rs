//! Draws how many times better or worse the first subject is than its first baseline, a bar for each figure.

use std::path::Path;

use anyhow::{Context as _, Result};
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::report::{heading, number};
use super::results::{Results, Verdict};

const WIDTH: u32 = 1_000;
const TOP: i32 = 70;
const ROW_HEIGHT: i32 = 18;
const LABELS_END: i32 = 430;
/// Where a ratio of 1 is.
const CENTER: i32 = 710;
const PIXELS_PER_DOUBLING: f64 = 42.0;
/// Longer bars are cut off.
const MOST_DOUBLINGS: i32 = 5;
const BETTER: RGBColor = RGBColor(33, 102, 172);
const WORSE: RGBColor = RGBColor(214, 96, 39);
const UNDECIDED: RGBColor = RGBColor(160, 160, 160);

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

enum Line {
    Heading(&'static str),
    /// The advantage in the worst, the median and the best round.
    Bar(String, [f64; 3], Option<Verdict>),
}

/// Draws nothing if there is no ratio.
pub(super) fn draw(path: &Path, results: &Results, is_local: bool) -> Result<()> {
    let baselines = results.baselines();
    let (Some(first), Some((baseline, other))) = (results.subjects.first(), baselines.first())
    else {
        return Ok(());
    };
    let mut lines = Vec::new();
    for (mode, rows) in results.rows() {
        let bars = rows.into_iter().filter_map(|row| {
            let (advantage, verdict) = (row.advantage(*baseline)?, row.verdict(*baseline));
            Some(Line::Bar(row.name, advantage, verdict))
        });
        let mut bars = bars.peekable();
        if bars.peek().is_some() {
            lines.push(Line::Heading(heading(mode, is_local)));
            lines.extend(bars);
        }
    }
    if lines.is_empty() {
        return Ok(());
    }
    let bottom = TOP + ROW_HEIGHT * i32::try_from(lines.len())?;
    let area = SVGBackend::new(path, (WIDTH, (bottom + 10).try_into()?)).into_drawing_area();
    area.fill(&WHITE)?;
    let title = format!(
        "{first} against {other}: the median ratio and its range. Grey is level or inconclusive."
    );
    text(&area, &title, (10, 18), HPos::Left, 20)?;
    axis(&area, first, bottom)?;
    for (index, line) in (0..).zip(&lines) {
        let y = TOP + ROW_HEIGHT * index + ROW_HEIGHT / 2;
        match line {
            Line::Heading(name) => text(&area, name, (10, y), HPos::Left, 18)?,
            Line::Bar(name, advantage, verdict) => bar(&area, name, *advantage, *verdict, y)?,
        }
    }
    area.present().with_context(|| path.display().to_string())
}

#[expect(clippy::cast_possible_truncation, reason = "clamped to the picture")]
fn x(advantage: f64) -> i32 {
    let most = f64::from(MOST_DOUBLINGS);
    CENTER + (advantage.log2().clamp(-most, most) * PIXELS_PER_DOUBLING) as i32
}

fn axis(area: &Area<'_>, first: &str, bottom: i32) -> Result<()> {
    text(
        area,
        &format!("{first} is worse"),
        (CENTER - 20, TOP - 28),
        HPos::Right,
        15,
    )?;
    text(
        area,
        &format!("{first} is better"),
        (CENTER + 20, TOP - 28),
        HPos::Left,
        15,
    )?;
    for doublings in -MOST_DOUBLINGS..=MOST_DOUBLINGS {
        let x = x(f64::from(doublings).exp2());
        let color = BLACK.mix(if doublings == 0 { 0.8 } else { 0.1 });
        area.draw(&PathElement::new([(x, TOP), (x, bottom)], color))?;
        text(
            area,
            &format!("{}x", 1 << doublings.abs()),
            (x, TOP - 10),
            HPos::Center,
            14,
        )?;
    }
    Ok(())
}

fn bar(
    area: &Area<'_>,
    name: &str,
    [worst, median, best]: [f64; 3],
    verdict: Option<Verdict>,
    y: i32,
) -> Result<()> {
    let color = match verdict {
        Some(Verdict::Better) => BETTER,
        Some(Verdict::Worse) => WORSE,
        _ => UNDECIDED,
    };
    text(area, name, (LABELS_END, y), HPos::Right, 15)?;
    area.draw(&Rectangle::new(
        [(CENTER, y - 6), (x(median), y + 6)],
        color.filled(),
    ))?;
    area.draw(&PathElement::new([(x(worst), y), (x(best), y)], BLACK))?;
    let factor = format!("{}x", number(median.max(median.recip())));
    if median >= 1.0 {
        text(area, &factor, (x(best) + 6, y), HPos::Left, 14)
    } else {
        text(area, &factor, (x(worst) - 6, y), HPos::Right, 14)
    }
}

fn text(area: &Area<'_>, text: &str, at: (i32, i32), anchor: HPos, size: u32) -> Result<()> {
    let style = TextStyle::from(("sans-serif", size)).pos(Pos::new(anchor, VPos::Center));
    Ok(area.draw_text(text, &style, at)?)
}
