//! Sorts a whole list by a field of its rows, and cuts it into pages.

use std::cmp::Ordering;

use serde_json::{Value, json};

use super::View;

pub(super) const PAGE_ROWS: usize = 50;

#[derive(PartialEq, PartialOrd)]
enum Key {
    Number(f64),
    Text(String),
}

impl Key {
    fn of(value: &Value) -> Option<Self> {
        Some(match value {
            Value::Bool(flag) => Self::Number(u8::from(*flag).into()),
            // Quotas and producer ids are sent as text.
            Value::String(text) => match text.parse::<f64>() {
                Ok(number) if number.is_finite() => Self::Number(number),
                _ => Self::Text(text.to_lowercase()),
            },
            other => Self::Number(other.as_f64()?),
        })
    }
}

/// The positions of `rows` in the order of `sort`. Unknown values come last, and ties keep their order.
fn rank(rows: &mut dyn Iterator<Item = Value>, sort: &str) -> Vec<usize> {
    let pointer = format!("/{}", sort.trim_start_matches('-'));
    let keys = rows.map(|row| Key::of(row.pointer(&pointer)?));
    let mut keys: Vec<_> = keys.enumerate().collect();
    keys.sort_by(|(_, a), (_, b)| {
        let (first, second) = if sort.starts_with('-') {
            (b, a)
        } else {
            (a, b)
        };
        let by_value = first.partial_cmp(second).unwrap_or(Ordering::Equal);
        a.is_none().cmp(&b.is_none()).then(by_value)
    });
    keys.into_iter().map(|(position, _)| position).collect()
}

impl View<'_> {
    /// The items of the requested page, or of the last one. `row` is called only to sort.
    pub(super) fn page<'t, T>(&self, all: &'t [T], row: impl Fn(&T) -> Value) -> Vec<&'t T> {
        let positions = self.positions(&mut all.iter().map(row));
        positions.iter().filter_map(|at| all.get(*at)).collect()
    }

    /// The rows of the requested page.
    pub(super) fn rows<T>(&self, all: &[T], row: impl Fn(&T) -> Value) -> Value {
        self.page(all, &row).into_iter().map(&row).collect()
    }

    fn positions(&self, rows: &mut dyn ExactSizeIterator<Item = Value>) -> Vec<usize> {
        let (total, sort) = (rows.len(), &self.params.sort);
        let page = self.params.page.min(total.saturating_sub(1) / PAGE_ROWS);
        let paging = json!({ "page": page, "size": PAGE_ROWS, "total": total, "sort": sort });
        let _ = self.paging.set(paging);
        let order = if sort.is_empty() {
            (0..total).collect()
        } else {
            rank(rows, sort)
        };
        let order = order.into_iter().skip(page * PAGE_ROWS);
        order.take(PAGE_ROWS).collect()
    }
}

#[test]
fn unknown_values_come_last_in_both_directions() {
    let rows = json!([
        { "id": "b", "at": [0, null], "rate": "10" },
        { "id": "C", "at": [0, 9], "rate": "9.5" },
        { "id": "a", "at": [0, 10] },
        { "id": "nan", "at": [0, 9], "rate": "100" },
    ]);
    for (sort, expected) in [
        ("at/1", [1, 3, 2, 0]),
        ("-at/1", [2, 1, 3, 0]),
        ("id", [2, 0, 1, 3]),
        ("-rate", [3, 0, 1, 2]),
        ("missing", [0, 1, 2, 3]),
    ] {
        let mut rows = rows.as_array().unwrap().iter().cloned();
        assert_eq!(rank(&mut rows, sort), expected, "{sort}");
    }
}
