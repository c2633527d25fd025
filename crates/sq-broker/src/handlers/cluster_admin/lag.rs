//! The lag behind `sq group describe`, `sq group list` and `sq topic describe`.

use sq_protocol::admin::lag::GroupLag;

use super::undo_groups::unavailable;
use crate::broker::Broker;

pub(super) async fn measure(
    broker: &Broker,
    group: Option<String>,
    topic: Option<String>,
) -> anyhow::Result<Vec<GroupLag>> {
    let groups = if let Some(id) = group {
        broker.lag.group(&id).await.map_err(unavailable)?
    } else {
        let coordinator = &broker.coordinator;
        let groups = coordinator.inspect(move |groups, cx| {
            let ids = topic.as_ref().map(|topic| groups.ids_reading(cx, topic));
            groups.summarize(cx, ids.as_deref())
        });
        // A shard that is still loading would be left out.
        coordinator
            .list_with(|_| Vec::<()>::new())
            .await
            .map_err(unavailable)?;
        groups.await
    };
    Ok(broker.lag.measure(&groups).await)
}
