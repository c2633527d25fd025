//! Entry points of the `group` and `pattern` fuzz targets.

use super::group::{Groups, Record, embedded};
use super::pattern::Pattern;
use super::{share, transaction};

/// Runs the coordinator's parsers on arbitrary bytes.
///
/// # Panics
/// If an invariant fails.
pub fn fuzz_group_parsers(bytes: &[u8]) {
    assert!(embedded::subscribed_topics(bytes).is_none_or(|topics| topics.len() <= bytes.len()));
    assert!(embedded::assigned_partitions(bytes).is_none_or(|all| all.len() <= bytes.len()));
    assert!(embedded::owned_partitions(bytes).is_none_or(|all| all.len() <= bytes.len()));
    assert!(embedded::plain_assignment(bytes).is_none_or(|all| all.len() <= bytes.len()));
    if let Ok(Some(record)) = transaction::Record::from_value(bytes) {
        let again = transaction::Record::from_value(&record.to_value());
        assert_eq!(again.ok().flatten().as_ref(), Some(&record));
        transaction::Transactions::default().replay(record);
    }
    if let Ok(progress) = <share::Progress as prost::Message>::decode(bytes) {
        let mut partition = share::SharePartition::new(progress);
        partition.trim(1 << 40);
        assert!(partition.progress(0).start() >= 1 << 40);
    }
    if let Ok(record) = Record::from_value(bytes) {
        assert_eq!(
            Record::from_value(&record.to_value()).ok().as_ref(),
            Some(&record)
        );
        let mut groups = Groups::default();
        groups.replay(record.clone());
        let once = groups.snapshot_next(None);
        groups.replay(record);
        assert_eq!(groups.snapshot_next(None), once, "replay is idempotent");
    }
}

/// Compiles and matches arbitrary text as a subscription pattern.
///
/// # Panics
/// If an invariant fails.
pub fn fuzz_subscription_pattern(text: &str) {
    if text.is_ascii()
        && !text.contains(r"\E")
        && let Ok(mut quoted) = Pattern::compile(&format!(r"\Q{text}"))
    {
        assert!(quoted.is_match(text) && !quoted.is_match(&format!("{text}a")));
    }
    let Ok(mut pattern) = Pattern::compile(text) else {
        return;
    };
    // Rust's syntax means the same as RE2's for these characters.
    let is_common = text.len() < 100 && text.chars().all(|c| "abA-.*+?|()^$:i".contains(c));
    let other = is_common.then(|| regex_lite::Regex::new(&format!("^(?:{text})$")).ok());
    for name in ["a", "b", "A", "aa", "ab", "a-b", "b.a", "abab"] {
        let is_match = pattern.is_match(name);
        if let Some(Some(other)) = &other {
            assert_eq!(is_match, other.is_match(name), "{text} on {name}");
        }
    }
}
