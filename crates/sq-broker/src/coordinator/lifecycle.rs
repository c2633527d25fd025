//! Loads and unloads a shard as the leadership of its partition changes.

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::ResponseError;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sq_partition::Leadership;
use sq_sim::Instant;
use sq_sim::task::{Restarts, Running, boxed};
use sq_util::log_throttle::LogThrottle;
use tokio::sync::{mpsc, watch};

use super::forwarding::{ClientOrder, ClientOrders, Location};
use super::shard::{Env, Job, Machine, Preloaded, Shard};
use super::state_log::{LogPartition, is_damage};

/// How long requests wait for a load before they get `COORDINATOR_LOAD_IN_PROGRESS`.
const LOAD_WAIT: Duration = Duration::from_secs(2);

/// How long the state that was loaded for a handover is kept, in case that is cancelled.
const PRELOAD_KEPT: Duration = Duration::from_secs(30);

const RELOAD_BACKOFF: Duration = Duration::from_millis(500);

const QUEUED_JOBS: usize = 256;

/// The shard's job queue or the reason there is none. `None` makes requests wait.
type Status<M> = Option<Result<mpsc::Sender<Job<M>>, ResponseError>>;

pub(super) struct ShardHandle<M: Machine> {
    status: watch::Receiver<Status<M>>,
    pub(super) route: ShardRoute,
    _task: Running<()>,
}

/// Which broker serves a shard, and the clients that have followed it here.
pub(crate) struct ShardRoute {
    broker_id: i32,
    leadership: watch::Receiver<Leadership>,
    location: watch::Receiver<Location>,
    orders: Mutex<ClientOrders>,
}

impl ShardRoute {
    pub(crate) fn location(&self) -> watch::Receiver<Location> {
        self.location.clone()
    }

    /// This broker's epoch and the order of a client's requests in it, while forwarded requests may come.
    pub(crate) fn client_order(&self, client: u32, now: Instant) -> Option<(i32, ClientOrder)> {
        let Leadership { leader, epoch, .. } = *self.leadership.borrow();
        leader.filter(|leader| *leader == self.broker_id)?;
        Some((epoch, self.orders.lock().of(epoch, client, now)?))
    }
}

impl<M: Machine> ShardHandle<M> {
    pub(super) fn spawn(
        env: Arc<Env<M>>,
        index: usize,
        partition: Arc<dyn LogPartition>,
        rng: StdRng,
    ) -> Self {
        let (sender, status) = watch::channel(None);
        let (leadership, clock) = (partition.leadership(), Arc::clone(&env.clock));
        let location = watch::Sender::new(Location::Elsewhere);
        let route = ShardRoute {
            broker_id: env.broker_id,
            leadership,
            location: location.subscribe(),
            orders: Mutex::default(),
        };
        let task = Lifecycle {
            env,
            location,
            index,
            partition,
            rng,
            status: sender,
            preloaded: None,
            errors: LogThrottle::default(),
        };
        Self {
            status,
            route,
            _task: sq_sim::task::start(&*clock, task.run()),
        }
    }

    pub(super) fn leader(&self) -> Option<i32> {
        self.route.leadership.borrow().leader
    }

    pub(super) async fn send(&self, job: Job<M>) -> Result<(), ResponseError> {
        let mut status = self.status.clone();
        let status = status
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|status| status.clone());
        let jobs = status.ok_or(ResponseError::NotCoordinator)??;
        jobs.send(job)
            .await
            .map_err(|_| ResponseError::NotCoordinator)
    }
}

struct Lifecycle<M: Machine> {
    env: Arc<Env<M>>,
    index: usize,
    partition: Arc<dyn LogPartition>,
    rng: StdRng,
    status: watch::Sender<Status<M>>,
    location: watch::Sender<Location>,
    preloaded: Option<Preloaded<M>>,
    errors: LogThrottle,
}

impl<M: Machine> Lifecycle<M> {
    async fn run(mut self) {
        let mut restarts = Restarts::new(&self.env.clock, M::TASK);
        // A panic drops the shard, and the next run loads it from the log.
        while restarts
            .run(boxed(self.follow_leadership()))
            .await
            .is_none()
        {
            self.status
                .send_replace(Some(Err(ResponseError::CoordinatorNotAvailable)));
        }
    }

    async fn follow_leadership(&mut self) {
        let mut leadership = self.partition.leadership();
        loop {
            let current = *leadership.borrow_and_update();
            let (env, leader) = (&self.env, (current.leader, current.epoch));
            self.location.send_modify(|location| {
                *location = location.after(env.broker_id, leader, env.clock.now());
            });
            tokio::select! {
                biased;
                changed = leadership.wait_for(|next| *next != current) => if changed.is_err() {
                    return;
                },
                () = self.serve(current) => {}
            }
        }
    }

    /// Acts on one leadership state. Returns when the shard should be loaded again.
    async fn serve(&mut self, leadership: Leadership) {
        let preloaded = self.preloaded.take();
        if leadership.leader != Some(self.env.broker_id) {
            drop(preloaded);
            return self.stand_by().await;
        }
        self.status.send_replace(None);
        let rng = StdRng::from_rng(&mut self.rng);
        let preloaded = preloaded.filter(|state| state.epoch == leadership.epoch - 1);
        let (env, status) = (&self.env, &self.status);
        let load = Shard::load(Arc::clone(env), Arc::clone(&self.partition), preloaded, rng);
        let slow = async {
            env.clock.sleep(LOAD_WAIT).await;
            status.send_replace(Some(Err(ResponseError::CoordinatorLoadInProgress)));
            std::future::pending::<()>().await;
        };
        let loaded = tokio::select! {
            biased;
            loaded = load, if leadership.is_serving => loaded,
            () = slow => return,
        };
        let error = match loaded {
            Ok(shard) => {
                let (sender, jobs) = mpsc::channel(QUEUED_JOBS);
                self.status.send_replace(Some(Ok(sender)));
                shard.run(jobs).await
            }
            Err(error) => error,
        };
        self.status
            .send_replace(Some(Err(ResponseError::CoordinatorNotAvailable)));
        if let Some(suppressed) = self.errors.should_log(self.env.clock.now()) {
            let remedy = is_damage(&error).then(|| {
                format!("restore the segment, or restart with {}.skip_damaged_records = true to continue without the lost commits", M::NAME)
            });
            let (partition, error) = (self.index, format!("{error:#}"));
            tracing::error!(
                partition,
                error,
                remedy,
                suppressed,
                "{} state log failed; reloading it",
                M::NAME
            );
        }
        self.env.clock.sleep(RELOAD_BACKOFF).await;
    }

    /// Refuses requests until cancelled, and loads the state when the leader begins to hand over.
    async fn stand_by(&mut self) {
        self.status
            .send_replace(Some(Err(ResponseError::NotCoordinator)));
        loop {
            let (clock, is_kept) = (&self.env.clock, self.preloaded.is_some());
            let offered = tokio::select! {
                biased;
                offered = self.partition.next_handover() => Some(offered),
                () = async { clock.sleep(PRELOAD_KEPT).await }, if is_kept => None,
            };
            self.preloaded = None;
            if let Some(log) = offered {
                // After an error, the load that follows the election begins again.
                let loading = Preloaded::load(log, StdRng::from_rng(&mut self.rng));
                self.preloaded = loading.await.ok();
            }
        }
    }
}
