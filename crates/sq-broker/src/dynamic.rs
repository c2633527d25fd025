//! The settings in force on this broker: those that it started with, under the metadata's overrides.
//!
//! Rules:
//! - Read a `.dynamic()` key with `Broker::setting` or `DynamicSettings::follow`. `Broker::settings` has only the value at
//!   the start.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use sq_config::dynamic::{LONGEST_KEYS, Layers};
use sq_config::{GroupConfig, Settings};
use sq_meta::{BrokerId, MetaState, Scope, Values, amount_kept};
use sq_sim::CollectMap;
use tokio::sync::watch;

#[derive(Debug)]
pub(crate) struct DynamicSettings {
    started: Settings,
    broker: BrokerId,
    state: watch::Receiver<Arc<MetaState>>,
    /// As `layers` has them: the recorded defaults, the cluster's overrides, this broker's, and the
    /// longest retention of any broker.
    inputs: Mutex<[Values; 4]>,
    layers: watch::Sender<Arc<Layers>>,
    conflicts: AtomicUsize,
}

impl DynamicSettings {
    pub(crate) fn new(
        started: Settings,
        broker: BrokerId,
        state: watch::Receiver<Arc<MetaState>>,
    ) -> Arc<Self> {
        let layers = Layers::new(started.clone(), &Values::new(), &Values::new());
        let settings = Self {
            started,
            broker,
            state,
            inputs: Mutex::default(),
            conflicts: AtomicUsize::new(0),
            layers: watch::Sender::new(Arc::new(layers)),
        };
        settings.refresh();
        Arc::new(settings)
    }

    /// The settings that the broker started with.
    pub(crate) fn started(&self) -> &Settings {
        &self.started
    }

    pub(crate) fn layers(&self) -> Arc<Layers> {
        Arc::clone(&self.layers.borrow())
    }

    /// The number of settings for which another broker's longer retention applies.
    pub(crate) fn conflicts(&self) -> usize {
        self.conflicts.load(Relaxed)
    }

    /// Reads from the settings in force.
    pub(crate) fn get<T>(&self, read: impl FnOnce(&Settings) -> T) -> T {
        read(&self.layers.borrow().effective)
    }

    pub(crate) fn of_group(&self, id: &str) -> GroupConfig {
        let common = self.get(|settings| settings.group.clone());
        let scope = Scope::Group(id.to_owned());
        common.overridden(self.state.borrow().overrides().of(&scope))
    }

    /// Runs `task` with what `read` finds, and cancels and starts it again whenever that changes.
    /// A task that only applies the value may end at once.
    pub(crate) fn follow<T, R, S, W>(
        &self,
        read: R,
        mut task: S,
    ) -> impl Future<Output = ()> + Send + use<T, R, S, W>
    where
        T: Clone + PartialEq + Send + Sync,
        R: Fn(&Settings) -> T + Send + Sync,
        S: FnMut(T) -> W + Send,
        W: Future<Output = ()> + Send,
    {
        let mut layers = self.layers.subscribe();
        async move {
            loop {
                let value = read(&layers.borrow_and_update().effective);
                let running = task(value.clone());
                let is_new = |layers: &Arc<Layers>| read(&layers.effective) != value;
                let mut changed = std::pin::pin!(async { layers.wait_for(is_new).await.is_ok() });
                let is_open = tokio::select! {
                    biased;
                    () = running => changed.await,
                    is_open = &mut changed => is_open,
                };
                if !is_open {
                    return;
                }
            }
        }
    }

    /// Takes in the current metadata.
    pub(crate) fn refresh(&self) {
        let mut inputs = self.inputs.lock();
        let mut keepers = BTreeMap::new();
        {
            let state = self.state.borrow();
            let [cluster, own] = [Scope::Cluster, Scope::Broker(self.broker)];
            let overrides = state.overrides();
            let longest = LONGEST_KEYS.into_iter().filter_map(|key| {
                let (broker, value) = longest(&state, self.broker, key)?;
                keepers.insert(key, broker.0);
                Some((key.to_owned(), value.clone()))
            });
            let longest = &longest.collect_map();
            let current = [
                state.defaults(),
                overrides.of(&cluster),
                overrides.of(&own),
                longest,
            ];
            if inputs.each_ref() == current {
                return;
            }
            *inputs = current.map(Clone::clone);
        }
        let ([record, cluster, own, longest], before) = (&*inputs, self.layers());
        let (mut configured, mut followed) = (self.started.clone(), self.started.clone());
        let mut taken = followed.inherit(record);
        // The other recorded settings are read only at a start.
        configured.topic = followed.topic;
        configured.topic_defaults = followed.topic_defaults;
        if configured.topic != before.configured.topic
            || configured.topic_defaults != before.configured.topic_defaults
        {
            taken.retain(|(key, _)| key.starts_with("topic."));
            warn_of_inherited(&taken);
        }
        let mut layers = Layers::new(configured, cluster, own);
        let kept = layers.keep_at_least(longest);
        self.conflicts.store(kept.len(), Relaxed);
        for (key, value) in kept {
            tracing::warn!(
                broker = keepers.get(key.as_str()),
                "another broker has {key}={value}, which applies here too because it keeps more; give all brokers the same value"
            );
        }
        for error in layers
            .skipped
            .iter()
            .filter(|e| !before.skipped.contains(e))
        {
            tracing::warn!(%error, "ignoring a dynamic setting that this broker cannot accept");
        }
        self.layers.send_replace(Arc::new(layers));
    }
}

/// The value of `key` that keeps the most among the other members and all brokers' overrides, and
/// its broker. Partitions change leaders, so what one broker is told to keep, no other may delete.
fn longest<'a>(state: &'a MetaState, own: BrokerId, key: &str) -> Option<(BrokerId, &'a String)> {
    let overrides = state.overrides();
    let brokers = Scope::Broker(BrokerId(0))..=Scope::Broker(BrokerId(u32::MAX));
    let overridden = overrides.settings().range(brokers);
    let overridden = overridden.filter_map(|(scope, values)| match scope {
        Scope::Broker(id) => Some((*id, values.get(key)?)),
        _ => None,
    });
    let others = state.members().map(|member| member.id).filter(|id| {
        *id != own && !state.is_removed(*id) && !overrides.of(&Scope::Broker(*id)).contains_key(key)
    });
    let of_cluster = overrides.of(&Scope::Cluster).get(key);
    let others = others.filter_map(|id| Some((id, of_cluster.or(state.reported(id, key))?)));
    let all = overridden.chain(others);
    all.max_by_key(|(_, value)| amount_kept(value))
}

pub(crate) fn warn_of_inherited(inherited: &[(&str, String)]) {
    for (key, value) in inherited {
        tracing::warn!(
            "{key} is not set on this broker, so the recorded value {value} stays in force, because it keeps more than the built-in one; set {key} to confirm or change it"
        );
    }
}
