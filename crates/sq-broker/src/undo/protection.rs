//! Tells a command whether a deletion could be undone, so that it can stop before a final one.

use sq_protocol::admin::undo::Protection;

use super::pressure;
use crate::topics::{Topic, Topics};

/// For the topic with this name, or else for a group's offsets. A topic that does not exist has nothing to lose.
pub(crate) async fn of(topics: &Topics, name: Option<&str>) -> Protection {
    topics.catch_up().await;
    let Some(name) = name else {
        let window_ms = topics.dynamic.get(|settings| settings.undo_window_ms);
        return Protection {
            lacking: (window_ms == 0).then(|| "undo.window_ms is 0".to_owned()),
            delays_compaction: false,
        };
    };
    let Some(topic) = topics.current().by_name(name).cloned() else {
        return Protection::default();
    };
    let is_waiting = topics
        .metadata()
        .applied()
        .undo()
        .delays
        .contains_key(&topic.record.id);
    Protection {
        lacking: lacking(topics, &topic).await.map(str::to_owned),
        delays_compaction: is_waiting || topic.compaction.is_none() && topics.has_notes(),
    }
}

async fn lacking(topics: &Topics, topic: &Topic) -> Option<&'static str> {
    if topic.undo_window_ms == 0 {
        Some("it has no undo window")
    } else if topics.is_disk_full().await || pressure::is_any_disk_short(topics).await {
        Some("a disk is too full to hold deleted records")
    } else if !topics.may_hold(topic).await {
        Some("another topic uses its directory too")
    } else {
        None
    }
}
