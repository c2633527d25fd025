//! How an event went.

use super::clock::{Window, length};
use crate::stats::float;

pub(super) struct Course {
    pub(super) window: Window,
    pub(super) is_finished: bool,
    /// The name and start of each step, if it has several.
    pub(super) steps: Vec<(String, f64)>,
    /// What the other work got done within the window.
    pub(super) work_bytes: u64,
}

impl Course {
    pub(super) fn new(window: Window, is_finished: bool, work_bytes: u64) -> Self {
        Self {
            window,
            is_finished,
            steps: Vec::new(),
            work_bytes,
        }
    }

    pub(super) fn megabytes_per_second(&self) -> f64 {
        float(self.work_bytes) / 1e6 / length(&self.window)
    }

    /// Each step lasts until the next one, or until the end.
    pub(super) fn step_windows(&self) -> impl Iterator<Item = (&str, Window)> {
        let starts = self.steps.iter().map(|(_, start)| *start);
        let ends = starts.skip(1).chain([self.window.end]);
        let steps = self.steps.iter().zip(ends);
        steps.map(|((name, start), end)| (name.as_str(), *start..end))
    }
}

#[cfg(test)]
mod tests {
    use super::Course;

    #[test]
    fn the_steps_divide_the_window() {
        let course = Course {
            steps: vec![("stop".to_owned(), 1.0), ("start".to_owned(), 3.0)],
            ..Course::new(1.0..8.0, true, 0)
        };
        let windows: Vec<_> = course.step_windows().collect();
        assert_eq!(windows, [("stop", 1.0..3.0), ("start", 3.0..8.0)]);
    }
}
