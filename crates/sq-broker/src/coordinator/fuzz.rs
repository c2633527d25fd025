//! Entry point of the `group` fuzz target.

use super::group::{Groups, Record, embedded};

/// Runs the coordinator's parsers on arbitrary bytes, and panics if an invariant fails.
#[cfg_attr(test, expect(unreachable_pub, reason = "exported in fuzz builds"))]
pub fn fuzz_group_parsers(bytes: &[u8]) {
    assert!(embedded::subscribed_topics(bytes).is_none_or(|topics| topics.len() <= bytes.len()));
    assert!(embedded::assigned_partitions(bytes).is_none_or(|all| all.len() <= bytes.len()));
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
