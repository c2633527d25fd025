//! The `SQ_DEEP=1` switch between quick and exhaustive test runs.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::Location;

/// Chooses a seed count or bound: `deep` if `SQ_DEEP` is set and not `0` or empty, else `quick`.
pub fn test_scale<T>(quick: T, deep: T) -> T {
    match std::env::var_os("SQ_DEEP") {
        Some(value) if !value.is_empty() && value != "0" => deep,
        _ => quick,
    }
}

/// Yields every case in a deep run, and every `stride`th case otherwise.
///
/// Each call from the same line and thread starts one case later, so an inner loop that runs `stride`
/// times covers every case once. The sample is the same in every run.
#[track_caller]
pub fn test_sample<I: IntoIterator>(stride: usize, cases: I) -> impl Iterator<Item = I::Item> {
    thread_local! {
        static CALLS: RefCell<BTreeMap<&'static Location<'static>, usize>> = RefCell::default();
    }
    let caller = Location::caller();
    let earlier =
        CALLS.with_borrow_mut(|calls| *calls.entry(caller).and_modify(|n| *n += 1).or_default());
    let stride = test_scale(stride.max(1), 1);
    cases.into_iter().skip(earlier % stride).step_by(stride)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_samples_cover_every_case_once() {
        let mut seen: Vec<_> = (0..test_scale(3, 1))
            .flat_map(|_| test_sample(3, 0..10))
            .collect();
        seen.sort_unstable();
        assert!(seen.into_iter().eq(0..10));
    }
}
