//! The faults of the network, processes, clocks and disks.

use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, Result};
use rand::RngExt;
use rand::seq::IndexedRandom;
use sq_sim::{Effect, Errno, Fault, Keep, OpKind, Stop, SyncFailure};

use crate::applications;
use crate::bucket::SharedBucket;
use crate::host::{Host, SEGMENTS, name};
use crate::world::World;

impl World {
    pub(crate) fn millis(&mut self, most: u64) -> Duration {
        Duration::from_millis(self.rng.random_range(0..=most))
    }

    /// Injects one random fault, half the time on a partition's leader.
    pub(crate) fn inject(&mut self) -> Result<()> {
        let count = self.hosts.len();
        let victim = if self.rng.random() {
            self.some_leader()?
        } else {
            self.rng.random_range(0..count)
        };
        self.inject_on(victim, |_| true)
    }

    /// Injects one random fault on a host, unless `allows` refuses its kind.
    pub(crate) fn inject_on(&mut self, victim: usize, allows: fn(u32) -> bool) -> Result<()> {
        let count = self.hosts.len();
        let other = (victim + self.rng.random_range(1..count)) % count;
        let (a, b, host) = (name(victim), name(other), self.host(victim)?);
        let disk = host.disk.borrow().clone();
        let (stop, down_for) = (
            *Stop::ALL.choose(&mut self.rng).context("no stop")?,
            self.millis(2500),
        );
        let syncs = [OpKind::SyncData, OpKind::SyncAll];
        let kind = self.rng.random_range(0..26);
        tracing::info!("fault {kind} on {a}, with {b}");
        match kind {
            _ if !allows(kind) => {}
            0..=2 => self.crash(victim, stop, down_for)?,
            3 => (0..count)
                .try_for_each(|index| self.crash(index, Stop::Power(Keep::Mixed), down_for / 8))?,
            4 => host.sigterm.notify_waiters(),
            5 => self.isolate(victim),
            6 => self.sim.partition(a, b),
            7 => self.sim.partition_oneway(a, b),
            8 => self.sim.hold(a, b),
            9 => self.sim.set_link_latency(a, b, down_for / 10),
            10 => disk.inject(Fault::delay(down_for).on(&syncs).times(3)),
            11 => disk.inject(
                Fault::new(Effect::FailSync(
                    *SyncFailure::ALL
                        .choose(&mut self.rng)
                        .context("no failure")?,
                ))
                .on(&syncs)
                .one_in(3)
                .times(2),
            ),
            12 => disk.inject(Fault::new(Effect::Fail(Errno::Io)).one_in(10).times(5)),
            13 => host.fill_disk(0),
            14 if self.has_applications => self.spawn_application(applications::delete_records),
            14 => self.spawn(|workload| workload.delete(1)),
            // Two replicas may be all there is, so only one disk per run loses data.
            15 if !self.hosts.iter().any(|host| host.lost_data.get()) => {
                self.destroy(victim, down_for)?;
            }
            18 => self.delay_disk(victim, Duration::from_secs(3) + down_for * 4)?,
            19 => self.delay_disk(victim, down_for / 20)?,
            20 | 21 => self.step_clock(victim)?,
            22 => self.lose_rack(victim, down_for * 3)?,
            23 => self.change_addresses(victim, down_for)?,
            24 => host.fill_disk(self.rng.random_range(0..200_000)),
            _ => self.heal(),
        }
        Ok(())
    }

    /// Cuts the power of a host and of all others in its rack.
    pub(crate) fn lose_rack(&mut self, victim: usize, down_for: Duration) -> Result<()> {
        let rack = self.host(victim)?.rack();
        for index in 0..self.hosts.len() {
            if index == victim || rack.is_some() && self.host(index)?.rack() == rack {
                self.crash(index, Stop::Power(Keep::Mixed), down_for)?;
            }
        }
        Ok(())
    }

    /// Restarts a host at a new peer address, and each of the others with it half of the time.
    fn change_addresses(&mut self, victim: usize, down_for: Duration) -> Result<()> {
        let moves_all = self.rng.random();
        for index in (0..self.hosts.len()).filter(|index| moves_all || *index == victim) {
            self.host(index)?.change_address();
            self.crash(index, Stop::Process, down_for / 4)?;
        }
        Ok(())
    }

    /// With applications, any partition may be chosen, also a coordinator's state log.
    fn some_leader(&mut self) -> Result<usize> {
        if !self.has_applications {
            return self.host_of(self.partition(0)?.leader);
        }
        let chains = self.state.topics().flat_map(|topic| &topic.partitions);
        let leaders: Vec<_> = chains.map(|chain| chain.leader).collect();
        let leader = *leaders.choose(&mut self.rng).context("no partition")?;
        self.host_of(leader)
    }

    /// Makes every operation of a disk take this long: slow, or hung for as long as anyone waits.
    pub(crate) fn delay_disk(&self, victim: usize, delay: Duration) -> Result<()> {
        let fault = Fault::delay(delay).always();
        self.host(victim)?.disk.borrow().inject(fault);
        Ok(())
    }

    /// Sets one host's clock wrong by up to a month, and any other's by up to a minute.
    fn step_clock(&mut self, victim: usize) -> Result<()> {
        const MINUTE_MS: i64 = 60_000;
        let host = self.host(victim)?;
        let is_far_off = |other: &Rc<Host>| {
            other.name != host.name && other.clock.error_ms.load(Relaxed).abs() > MINUTE_MS
        };
        let minutes = if self.hosts.iter().any(is_far_off) {
            1
        } else {
            30 * 24 * 60
        };
        let error_ms = self.rng.random_range(-MINUTE_MS..=MINUTE_MS) * minutes;
        self.set_clock(victim, error_ms)
    }

    pub(crate) fn set_clock(&self, victim: usize, error_ms: i64) -> Result<()> {
        let host = self.host(victim)?;
        tracing::info!("the clock of {} is now off by {error_ms} ms", host.name);
        host.clock.error_ms.store(error_ms, Relaxed);
        self.workload.history.borrow_mut().had_wrong_clock = true;
        Ok(())
    }

    fn destroy(&mut self, victim: usize, down_for: Duration) -> Result<()> {
        let host = self.host(victim)?;
        host.lost_data.set(true);
        match self.rng.random_range(0..4) {
            0 => self.crash(victim, Stop::Process, Duration::MAX),
            1 => self.wipe_replicas(victim, down_for),
            2 => {
                let disk = host.disk.borrow();
                for path in disk
                    .files()
                    .iter()
                    .filter(|path| path.starts_with(SEGMENTS))
                {
                    // The position may lie past the end, which leaves the file intact.
                    let _ = disk.flip_bit(path, self.rng.random_range(0..4096), 0);
                }
                Ok(())
            }
            _ => {
                self.crash(victim, Stop::Process, down_for)?;
                tracing::info!("replacing the disk of {}", host.name);
                host.replace_disk(self.rng.random());
                Ok(())
            }
        }
    }

    /// Deletes a broker's replicas, staged ones too, with or without the catalog. It keeps its identity.
    pub(crate) fn wipe_replicas(&mut self, victim: usize, down_for: Duration) -> Result<()> {
        self.crash(victim, Stop::Power(Keep::All), down_for)?;
        let (host, keep_catalog) = (self.host(victim)?, self.rng.random::<bool>());
        tracing::info!(keep_catalog, "wiping the replicas of {}", host.name);
        host.lost_data.set(true);
        let disk = host.disk.borrow();
        for path in disk.files() {
            if path.strip_prefix(SEGMENTS).is_ok_and(|rest| {
                rest.starts_with("catalog/1") || !(keep_catalog && rest.starts_with("catalog"))
            }) {
                disk.delete_file(path)?;
            }
        }
        Ok(())
    }

    /// Cuts a broker off from its peers. Clients still reach it.
    pub(crate) fn isolate(&self, victim: usize) {
        for other in (0..self.hosts.len()).filter(|other| *other != victim) {
            self.sim.partition(name(victim), name(other));
        }
    }

    pub(crate) fn heal(&mut self) {
        tracing::info!("healing");
        self.bucket.iter_mut().for_each(SharedBucket::heal);
        for (a, host) in self.hosts.iter().enumerate() {
            host.disk.borrow().clear_faults();
            host.free_disk();
            for b in 0..a {
                self.sim.release(name(a), name(b));
                self.sim.repair(name(a), name(b));
                self.sim
                    .set_link_latency(name(a), name(b), Duration::from_millis(2));
            }
        }
    }
}
