//! Bounded model checking of the real state machine, with messages that arrive late, repeatedly or never.
//!
//! Each leader's [`Roll`](sq_roll::Roll) and each replica's [`Fence`](sq_roll::Fence) are real; disks and failover are
//! modelled. Sent messages stay in a set forever, which covers loss, delay, duplication and reordering.
//! `crate::metadata` applies the five metadata commands: a model in sq-roll's tests, and the real state machine in
//! sq-meta's, which explore the same states.
//!
//! `SQ_DEEP=1 SQ_MODEL="offsets=4" cargo test --profile deep -p sq-roll --test it three_brokers -- --nocapture` explores
//! a larger world; the names are those of [`Bounds`].

pub(crate) mod chain;
mod failover;
mod handover;
mod invariants;
mod liveness;
mod mutants;
mod steps;
mod world;

use sq_roll::mutants::Guard;
use stateright::{Checker, HasDiscoveries, Model, Property};
use steps::Step;
use world::{Broken, World};

/// A disabled guard of the metadata or of a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Careless {
    /// An id that was abandoned is prepared again.
    PreparesAgain,
    /// A segment that is sealed is sealed again.
    SealsAgain,
    /// A leader hands over while a seal is pending.
    HandsOverUnsealed,
    /// A leader goes on after it has sent the end of its log.
    ResumesAfterHandover,
    /// A handover begins whichever epoch is next.
    HandsOverInAnyEpoch,
}

/// The bounds of the search.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct Bounds {
    brokers: u8,
    /// How many replicas a segment has.
    replicas: u8,
    offsets: u8,
    epochs: u8,
    segments: usize,
    crashes: u8,
    seal_requests: bool,
    ticks: bool,
    handovers: bool,
    /// Whether to check liveness in every state.
    liveness: bool,
    /// The guard that the state machine lacks.
    lacking: Option<Guard>,
    /// The guard that the metadata lacks.
    careless: Option<Careless>,
    /// The initial states.
    start: fn(&Bounds) -> Vec<World>,
}

const SMALL: Bounds = Bounds {
    brokers: 3,
    replicas: 2,
    offsets: 3,
    epochs: 2,
    segments: 3,
    crashes: 1,
    seal_requests: false,
    ticks: false,
    handovers: false,
    liveness: true,
    lacking: None,
    careless: None,
    start: |bounds| vec![World::new(bounds)],
};

impl Bounds {
    fn is_sound(&self) -> bool {
        self.lacking.is_none() && self.careless.is_none()
    }

    /// The possible replica sets of a leader on `broker`. They do not matter in the last epoch, which has no failover.
    fn placements(&self, broker: u8, epoch: u8) -> impl Iterator<Item = u8> + use<> {
        let wanted = u32::from(self.replicas);
        let sets = if epoch == self.epochs && self.epochs > 1 {
            1
        } else {
            usize::MAX
        };
        (1..1 << self.brokers)
            .filter(move |set: &u8| set & (1 << broker) != 0 && set.count_ones() == wanted)
            .take(sets)
    }

    fn new_leaders(&self, epoch: u8) -> std::ops::Range<u8> {
        if epoch == self.epochs {
            self.brokers - 1..self.brokers
        } else {
            0..self.brokers
        }
    }
}

const CONTIGUOUS: &str = "I1: the chain is contiguous";
const KEPT: &str = "I2: what was acknowledged is kept";
const ONCE: &str = "I3: an offset is acknowledged for one record";
const SEALED: &str = "I4: a sealed end stays";
const ONE_SUCCESSOR: &str = "I6: one successor, and no stray one";
const GOES_ON: &str = "I7: with any one broker gone, there is a way on";
const WHOLE: &str = "sealed segments are whole on every replica";
const STOPPED: &str = "a deposed leader gives and acknowledges nothing";
const NO_HOLE: &str = "a failover finds all that it keeps";

impl Model for Bounds {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        (self.start)(self)
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        world.steps(self, steps);
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        world.after(self, step)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        fn whole(world: &World, broken: Broken) -> bool {
            world.broken != Some(broken)
        }
        vec![
            Property::always(CONTIGUOUS, |_, world: &World| world.is_contiguous()),
            Property::always(KEPT, |_, world: &World| world.keeps_what_it_acknowledged()),
            Property::always(ONCE, |_, world| whole(world, Broken::TwoAcknowledged)),
            Property::always(SEALED, |_, world| whole(world, Broken::SealedEndChanged)),
            Property::always(ONE_SUCCESSOR, |_, world: &World| {
                world.has_no_stray_successor()
            }),
            Property::always(GOES_ON, |bounds: &Self, world: &World| {
                !bounds.liveness || world.can_go_on(bounds)
            }),
            Property::always(WHOLE, |_, world: &World| world.seals_whole_segments()),
            Property::always(STOPPED, |_, world| whole(world, Broken::WentOnDeposed)),
            Property::always(NO_HOLE, |_, world| whole(world, Broken::Hole)),
            Property::sometimes(
                "everything is acknowledged",
                |bounds: &Self, world: &World| {
                    world.acknowledged_count() == usize::from(bounds.offsets)
                },
            ),
        ]
    }
}

fn explore(bounds: Bounds) -> usize {
    let checker = bounds
        .checker()
        .threads(2)
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_bfs();
    let checker = checker.join();
    println!(
        "{bounds:?}: {} states, {} steps, {} deep",
        checker.unique_state_count(),
        checker.state_count(),
        checker.max_depth()
    );
    checker.assert_properties();
    checker.unique_state_count()
}

/// `SQ_MODEL="offsets=4 segments=5"` explores other bounds.
fn from_environment(mut bounds: Bounds) -> Bounds {
    for setting in std::env::var("SQ_MODEL")
        .unwrap_or_default()
        .split_whitespace()
    {
        let (name, value) = setting.split_once('=').unwrap();
        let number = value.parse::<u8>().unwrap();
        match name {
            "brokers" => bounds.brokers = number,
            "replicas" => bounds.replicas = number,
            "offsets" => bounds.offsets = number,
            "epochs" => bounds.epochs = number,
            "segments" => bounds.segments = usize::from(number),
            "crashes" => bounds.crashes = number,
            "seal_requests" => bounds.seal_requests = number > 0,
            "liveness" => bounds.liveness = number > 0,
            "handovers" => bounds.handovers = number > 0,
            "ticks" => bounds.ticks = number > 0,
            _ => panic!("no such bound: {name}"),
        }
    }
    bounds
}

/// The deep run covers three segments, three records, a failover and a crash together.
#[test]
fn the_invariants_hold_in_every_world_of_three_brokers() {
    let rolls = Bounds {
        offsets: 2,
        segments: 2,
        epochs: 1,
        crashes: 0,
        ..SMALL
    };
    let failovers = Bounds {
        offsets: 1,
        crashes: 0,
        segments: 2,
        ..SMALL
    };
    let worlds = sq_sim::test_scale(vec![rolls, failovers], vec![SMALL]);
    let states: usize = worlds.into_iter().map(from_environment).map(explore).sum();
    assert!(states >= sq_sim::test_scale(500, 1_000_000) || std::env::var_os("SQ_MODEL").is_some());
}

/// One broker, where every restart resumes what the disk holds.
#[test]
fn the_invariants_hold_in_every_world_of_one_broker() {
    let alone = Bounds {
        brokers: 1,
        replicas: 1,
        epochs: 1,
        ..SMALL
    };
    explore(Bounds {
        offsets: sq_sim::test_scale(2, 3),
        segments: sq_sim::test_scale(2, 3),
        crashes: sq_sim::test_scale(1, 2),
        seal_requests: true,
        ticks: true,
        ..alone
    });
}
