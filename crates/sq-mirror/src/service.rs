//! Starts and stops the tasks of each mirror.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use sq_config::MirrorSettings;
use sq_macros::boxed;
use sq_meta::MetaState;
use sq_sim::Clock;
use sq_sim::task::{self, Boxed};
use sq_storage::scheduler::IoClass;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::certificates::Certificates;
use crate::context::{Context, Env};
use crate::host::Host;
use crate::peers::{self, Query};
use crate::switch::settle;
use crate::{copy, groups, topics};

/// A broker's part in all mirrors.
pub struct Mirrors {
    pub(crate) env: Arc<Env>,
    running: Mutex<BTreeMap<String, Arc<Context>>>,
}

impl Mirrors {
    /// The largest batch that a mirrored topic's log must take.
    pub const MAX_BATCH_BYTES: usize = copy::batch::MAX_BATCH_BYTES;

    pub fn new(
        host: Arc<dyn Host>,
        clock: Arc<dyn Clock>,
        settings: MirrorSettings,
        states: watch::Receiver<Arc<MetaState>>,
    ) -> Arc<Self> {
        let env = Env {
            host,
            certificates: Certificates::default(),
            started: clock.now(),
            clock,
            settings,
            states,
        };
        Arc::new(Self {
            env: Arc::new(env),
            running: Mutex::default(),
        })
    }

    /// Runs the mirrors that the metadata lists, until it is closed or the future is dropped.
    #[boxed]
    pub async fn run(self: Arc<Self>) {
        let (mut states, mut tasks) = (self.env.states.clone(), BTreeMap::new());
        states.mark_changed();
        while states.changed().await.is_ok() {
            let state = Arc::clone(&states.borrow_and_update());
            let (mirrors, mut running) = (state.mirrors(), self.running.lock());
            tasks.retain(|name: &String, (id, _)| mirrors.get(name).is_some_and(|m| m.id == *id));
            running.retain(|name, _| tasks.contains_key(name));
            for (name, mirror) in mirrors {
                if !tasks.contains_key(name) {
                    let cx = Arc::new(Context::new(&self.env, name));
                    running.insert(name.clone(), Arc::clone(&cx));
                    tasks.insert(name.clone(), (mirror.id, spawn(&cx)));
                }
            }
        }
    }

    /// A new context if the mirror does not run here yet.
    pub(crate) fn context(&self, name: &str) -> Arc<Context> {
        let running = self.running.lock().get(name).cloned();
        running.unwrap_or_else(|| Arc::new(Context::new(&self.env, name)))
    }

    /// Like [`answer`](Self::answer), and gives up when the other broker has.
    pub fn answer_in_time(self: Arc<Self>, query: Query) -> Boxed<'static, Option<Bytes>> {
        Box::pin(async move {
            task::timeout(&*self.env.clock, query.timeout(), self.answer(query)).await
        })
    }

    /// Answers another broker, in JSON.
    #[boxed]
    pub async fn answer(&self, query: Query) -> Bytes {
        match query {
            Query::Report(name) => encode(&self.report(&name)),
            Query::Check(path) => encode(&peers::check(&self.env, &path).await),
            Query::Ends(topics, if_refusing) => {
                encode(&peers::ends(&self.env, &topics, if_refusing))
            }
            Query::Copies(name) => encode(&peers::led_copies(&self.context(&name))),
            Query::Rewinds(name, logs) => {
                encode(&groups::rewinds(&self.context(&name), &logs).await.ok())
            }
            Query::Stop(name, writer) => encode(&settle::stop(&self.context(&name), writer).await),
            Query::CatchUp => {
                self.env.host.catch_up().await;
                encode(&())
            }
        }
    }
}

/// Each task ends only when its mirror is deleted.
fn spawn(cx: &Arc<Context>) -> [AbortOnDropHandle<()>; 3] {
    let start = |name, run: fn(&Context) -> Boxed<'_, anyhow::Result<()>>| {
        let shared = Arc::clone(cx);
        let running = task::restarting(&cx.env.clock, name, move || {
            let cx = Arc::clone(&shared);
            async move { drop(IoClass::Mirror.scope(run(&cx)).await) }
        });
        AbortOnDropHandle::new(task::spawn(running))
    };
    [
        start("mirror_copy", |cx| {
            // An earlier run may have reported partitions that are no longer led here.
            cx.progress.lock().partitions.clear();
            Box::pin(copy::run(cx))
        }),
        start("mirror_topics", |cx| Box::pin(topics::run(cx))),
        start("mirror_groups", |cx| Box::pin(groups::run(cx))),
    ]
}

fn encode(value: &impl Serialize) -> Bytes {
    // Serializing plain data cannot fail.
    serde_json::to_vec(value).unwrap_or_default().into()
}

impl fmt::Debug for Mirrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mirrors").finish_non_exhaustive()
    }
}
