//! Keeps a running broker up with the dynamic settings and the quotas in the metadata.

use std::sync::Arc;

use sq_config::Settings;
use sq_replication::BackgroundRates;
use sq_sim::Clock;

use crate::background::BackgroundTasks;
use crate::quota::Quotas;
use crate::topics::Topics;

pub(super) fn start(
    topics: &Arc<Topics>,
    clock: &Arc<dyn Clock>,
    background: &mut BackgroundTasks,
) -> Arc<Quotas> {
    let (meta, dynamic) = (topics.metadata(), &topics.dynamic);
    let quotas = Quotas::new(meta.watch(), Arc::clone(clock));
    let (mut states, followers) = (meta.watch(), (Arc::clone(dynamic), Arc::clone(&quotas)));
    states.mark_changed();
    background.spawn("dynamic_settings", move || {
        let (mut states, (dynamic, quotas)) = (states.clone(), followers.clone());
        async move {
            while states.changed().await.is_ok() {
                dynamic.refresh();
                quotas.refresh();
            }
        }
    });

    let topic_defaults = |settings: &Settings| {
        let remote = &settings.remote;
        let local = (remote.local_retention_ms, remote.local_retention_bytes);
        (
            settings.topic.clone(),
            settings.topic_defaults.clone(),
            settings.cluster.min_insync_replicas,
            local,
            settings.undo_window_ms,
        )
    };
    let weak = Arc::downgrade(topics);
    background.follow("dynamic_settings", dynamic, topic_defaults, move |_| {
        let topics = weak.upgrade();
        async move {
            if let Some(topics) = topics {
                topics.apply_defaults().await;
            }
        }
    });

    if let Some(replicator) = meta.replicator().cloned() {
        let rates = |settings: &Settings| {
            let (cluster, scrub) = (&settings.cluster, &settings.scrub);
            BackgroundRates {
                repair: cluster.repair_bytes_per_second,
                balance: cluster.balance_bytes_per_second,
                reassign: settings.throttles.reassign,
                scrub: scrub.bytes_per_second.map(|rate| (rate, scrub.pause)),
            }
        };
        background.follow("dynamic_settings", dynamic, rates, move |rates| {
            replicator.set_rates(rates);
            async {}
        });
    }
    quotas
}
