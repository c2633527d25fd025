//! `sq cluster resize`: removes the brokers that an orchestrator no longer runs.
//!
//! 1. Run it while the surplus brokers are up. It drains them.
//! 2. Stop them.
//! 3. Run it with `--decommission`. A broker that was still running would exit, and be restarted.
//!
//! Each step follows from the cluster's status alone, so the command can be repeated.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::Args;
use serde_json::json;
use sq_config::HostPort;
use sq_protocol::admin::cluster::{BrokerStatus, ClusterStatus, admin};
use sq_protocol::admin::failure::Kind;
use sq_sim::{Clock, SystemClock};
use sq_util::words::counted;

use super::{Options, POLL_INTERVAL};
use crate::flags::duration_ms;

/// How a broker's refusal of a drain begins.
/// How long requests may keep failing. Brokers may be restarting, but no wait corrects a password.
const MAX_SILENCE: Duration = Duration::from_mins(2);

#[derive(Clone, Debug, Args)]
pub(super) struct ResizeArgs {
    /// The peer addresses of the brokers that stay, as `sq cluster status` shows them. Their drains are cancelled.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    keep: Vec<HostPort>,
    /// Also wait until the drained brokers have stopped, and decommission them.
    #[arg(long)]
    decommission: bool,
    /// Fail after this long, or after two minutes without an answer. The drains then continue in the background.
    #[arg(long, value_name = "DURATION", value_parser = duration_ms, default_value = "1h")]
    wait: i64,
    #[command(flatten)]
    pub(super) options: Options,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Resume(u32),
    Drain(u32),
    Decommission(u32),
    Wait(String),
    Done,
}

/// The decisions of one run.
#[derive(Debug, Default)]
struct Plan {
    keep: BTreeSet<String>,
    decommission: bool,
    /// Drains are cancelled only at the start, so that two runs do not keep undoing each other.
    has_resumed: bool,
    seen_draining: BTreeSet<u32>,
}

fn is_alive(broker: &BrokerStatus) -> bool {
    broker.alive == Some(true)
}

fn is_draining(broker: &BrokerStatus) -> bool {
    broker.state == "draining"
}

fn address(broker: &BrokerStatus) -> &str {
    broker.peer_address.as_deref().unwrap_or_default()
}

impl Plan {
    fn next(&mut self, status: &ClusterStatus) -> Result<Step> {
        ensure!(!status.standalone, "the broker is standalone");
        let brokers = &status.brokers;
        if status.controller.is_none() || brokers.iter().any(|b| b.alive.is_none()) {
            return Ok(Step::Wait("the cluster has no controller".to_owned()));
        }
        // A broker that has lost its disk returns at the same address with a new id.
        let is_replaced = |old: &BrokerStatus| {
            let is_successor = |new: &BrokerStatus| is_alive(new) && address(new) == address(old);
            !is_alive(old) && brokers.iter().any(is_successor)
        };
        let (kept, mut surplus): (Vec<_>, Vec<_>) = brokers
            .iter()
            .partition(|b| self.keep.contains(address(b)) && !is_replaced(b));
        if !self.has_resumed
            && let Some(broker) = kept.iter().find(|b| is_draining(b))
        {
            return Ok(Step::Resume(broker.id));
        }
        self.has_resumed = true;
        if surplus.is_empty() {
            return Ok(Step::Done);
        }
        // A cluster that is already short does not shrink, and a mistyped address drains nothing.
        let is_up = |wanted: &&String| kept.iter().any(|b| is_alive(b) && address(b) == *wanted);
        let shrinks = surplus.iter().any(|b| !self.keep.contains(address(b)));
        if let Some(missing) = self.keep.iter().find(|wanted| shrinks && !is_up(wanted)) {
            return Ok(Step::Wait(format!("no broker is running at {missing}")));
        }
        let voters = brokers.iter().filter(|b| b.voter == Some(true)).count();
        let majority = voters / 2 + 1;
        ensure!(
            kept.len() >= majority,
            "too few brokers would remain for a majority of the {voters} voters; go down to {majority} first"
        );
        // The drain of a live broker is refused while too many active ones are down.
        surplus.sort_by_key(|b| is_alive(b));
        for broker in &surplus {
            if is_draining(broker) {
                self.seen_draining.insert(broker.id);
            } else if self.seen_draining.contains(&broker.id) {
                bail!("the drain of broker {} was cancelled", broker.id);
            } else {
                return Ok(Step::Drain(broker.id));
            }
        }
        let staying = kept.iter().filter(|b| b.voter == Some(true)).count();
        Ok(match surplus.iter().find_map(|b| self.obstacle(b)) {
            Some(reason) => Step::Wait(reason),
            None if staying < majority => Step::Wait("the votes are being handed over".to_owned()),
            None => match surplus.first() {
                Some(broker) if self.decommission => Step::Decommission(broker.id),
                _ => Step::Done,
            },
        })
    }

    fn obstacle(&self, broker: &BrokerStatus) -> Option<String> {
        let (id, leaders, segments) = (broker.id, broker.leaders, broker.segments);
        if let Some(count @ 1..) = broker.segments_waiting_for_room {
            Some(format!(
                "no other disk has room for {count} segments of broker {id}"
            ))
        } else if (leaders, segments) != (0, 0) {
            let down = if is_alive(broker) { "" } else { " is down and" };
            let (leaders, segments) = (
                counted(leaders, "leader"),
                counted(segments, "segment replica"),
            );
            Some(format!(
                "broker {id}{down} has {leaders} and {segments} left"
            ))
        } else {
            (self.decommission && is_alive(broker)).then(|| format!("broker {id} is still running"))
        }
    }
}

impl ResizeArgs {
    pub(super) async fn run(self) -> Result<()> {
        let (options, started) = (&self.options, SystemClock.now());
        let wait = Duration::from_millis(self.wait.unsigned_abs());
        let mut plan = Plan {
            keep: self.keep.iter().map(ToString::to_string).collect(),
            decommission: self.decommission,
            ..Plan::default()
        };
        let (mut drains, mut shown) = (Vec::new(), String::new());
        let mut answered_at = started;
        loop {
            let step = match options.call(&admin::Status {}).await {
                Ok(status) => {
                    answered_at = SystemClock.now();
                    plan.next(&status)?
                }
                Err(error) if SystemClock.now() - answered_at > MAX_SILENCE => return Err(error),
                Err(error) => Step::Wait(error.to_string()),
            };
            let reason = match step {
                Step::Done => break,
                Step::Wait(reason) => Some(reason),
                change => match self.apply(&change, &mut drains).await {
                    Ok(()) => None,
                    Err(error) if Kind::of(&error) == Kind::TooFewBrokers => {
                        for id in drains {
                            self.apply(&Step::Resume(id), &mut Vec::new()).await?;
                        }
                        return Err(error);
                    }
                    Err(error) => Some(error.to_string()),
                },
            };
            ensure!(
                SystemClock.now() - started < wait,
                "the resize has not finished: {}. Any drains continue; run it again, or keep \
                 their brokers to cancel them",
                reason.as_deref().unwrap_or("the time ran out")
            );
            if let Some(reason) = reason.filter(|reason| *reason != shown) {
                options
                    .broker
                    .context()
                    .note(format_args!("waiting: {reason}"));
                shown = reason;
            }
            SystemClock.sleep(POLL_INTERVAL).await;
        }
        let state = if self.decommission {
            "decommissioned"
        } else {
            "drained"
        };
        options.print(
            &json!({ "keep": plan.keep, "others": state }),
            &format!("every other broker is {state}"),
        )
    }

    /// Adds a broker to `drains` if this started its drain.
    async fn apply(&self, step: &Step, drains: &mut Vec<u32>) -> Result<()> {
        let options = &self.options;
        let drain = async |broker, cancel| options.call(&admin::Drain { broker, cancel }).await;
        let (id, done, state) = match *step {
            Step::Resume(id) => (id, drain(id, true).await, "active"),
            Step::Drain(id) => (id, drain(id, false).await, "draining"),
            Step::Decommission(broker) => {
                let command = admin::Decommission {
                    broker,
                    force: false,
                };
                (broker, options.call(&command).await, "decommissioned")
            }
            Step::Wait(_) | Step::Done => return Ok(()),
        };
        done?;
        drains.extend(matches!(step, Step::Drain(_)).then_some(id));
        self.options.print_state(id, state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each broker is its address and any of `down`, `draining`, `voter` and `full`. Ids count from 1.
    fn status(brokers: &[&str]) -> ClusterStatus {
        let broker = |(text, id): (&&str, u32)| {
            json!({
                "id": id,
                "peer_address": text.split(' ').next(),
                "state": if text.contains("draining") { "draining" } else { "active" },
                "alive": !text.contains("down"),
                "voter": text.contains("voter"),
                "leaders": 0,
                "segments": u8::from(text.contains("full")),
            })
        };
        let brokers: Vec<_> = brokers.iter().zip(1..).map(broker).collect();
        serde_json::from_value(json!({
            "cluster_id": "c", "standalone": false, "reported_by": 1, "controller": 1, "brokers": brokers,
        }))
        .unwrap()
    }

    fn plan(keep: &str, decommission: bool) -> Plan {
        Plan {
            keep: keep.split(' ').map(str::to_owned).collect(),
            decommission,
            ..Plan::default()
        }
    }

    fn step(keep: &str, decommission: bool, brokers: &[&str]) -> Step {
        plan(keep, decommission).next(&status(brokers)).unwrap()
    }

    fn waits(keep: &str, decommission: bool, brokers: &[&str], reason: &str) {
        let step = step(keep, decommission, brokers);
        assert!(
            matches!(&step, Step::Wait(text) if text.contains(reason)),
            "{step:?}"
        );
    }

    #[test]
    fn a_surplus_broker_is_decommissioned_once_it_is_empty_and_down() {
        assert_eq!(step("a", true, &["a voter", "b full"]), Step::Drain(2));
        waits("a", false, &["a voter", "b draining full"], "1 segment");
        waits("a", true, &["a voter", "b draining down full"], "is down");
        assert_eq!(step("a", false, &["a voter", "b draining"]), Step::Done);
        waits("a", true, &["a voter", "b draining"], "still running");
        let stopped = ["a voter", "b draining down"];
        assert_eq!(step("a", true, &stopped), Step::Decommission(2));
        assert_eq!(
            step("a", false, &["a voter", "b", "c down"]),
            Step::Drain(3)
        );
    }

    #[test]
    fn an_old_id_goes_only_while_another_runs_at_its_address() {
        assert_eq!(
            step("a b", true, &["a voter", "b down", "b"]),
            Step::Drain(2)
        );
        assert_eq!(
            step("a b", true, &["a voter", "b", "b down"]),
            Step::Drain(3)
        );
        assert_eq!(
            step("a b", true, &["a voter", "b down", "b down"]),
            Step::Done
        );
    }

    #[test]
    fn the_cluster_does_not_shrink_while_a_listed_broker_is_missing() {
        waits("a typo", true, &["a voter", "b"], "running at typo");
        waits("a b", true, &["a voter", "b down", "c"], "running at b");
        assert_eq!(step("a b", true, &["a voter"]), Step::Done);
        let replaced = ["a voter", "b down", "b"];
        assert_eq!(step("a b c", true, &replaced), Step::Drain(2));
        let mut cut_off = status(&["a voter"]);
        cut_off.controller = None;
        assert!(matches!(plan("a", true).next(&cut_off), Ok(Step::Wait(_))));
    }

    #[test]
    fn the_brokers_that_stay_keep_the_quorum() {
        let three = status(&["a voter", "b voter", "c voter"]);
        let refusal = plan("a", false).next(&three).unwrap_err();
        assert!(refusal.to_string().ends_with("go down to 2 first"));
        assert_eq!(plan("a b", false).next(&three).unwrap(), Step::Drain(3));
        waits("a", false, &["a", "b draining voter"], "votes");
    }

    #[test]
    fn two_runs_do_not_keep_undoing_each_other() {
        let [active, draining] = ["b", "b draining full"].map(|b| status(&["a voter", b]));
        let (mut smaller, mut larger) = (plan("a", false), plan("a b", false));
        assert!(matches!(smaller.next(&draining), Ok(Step::Wait(_))));
        assert_eq!(larger.next(&draining).unwrap(), Step::Resume(2));
        assert_eq!(larger.next(&active).unwrap(), Step::Done);
        assert_eq!(larger.next(&draining).unwrap(), Step::Done);
        let error = smaller.next(&active).unwrap_err();
        assert_eq!(error.to_string(), "the drain of broker 2 was cancelled");
    }
}
