//! Decides whether a broker can stop, as a pure function.
//!
//! The answer must also hold if the broker is killed, so it counts on no handover. The reasons name
//! no topic, because the HTTP check needs no login.

use std::collections::BTreeSet;

use sq_meta::BrokerId;
use sq_protocol::admin::cluster::{StopCheck, StopRisk};
use sq_util::words::counted;

use super::name_brokers;
use super::survey::{Presence, Survey};

pub(super) fn check(survey: &Survey, broker: BrokerId, ignore_permanent: bool) -> StopCheck {
    let mut risks = Vec::new();
    if !survey.current.contains(&survey.me) {
        let message = format!("the metadata of broker {} is behind", survey.me);
        risks.push(risk("unknown", message));
    }
    for (presence, kind, text) in [
        (Presence::Silent, "unknown", "no answer from"),
        (
            Presence::Stopping,
            "stopping",
            "a shutdown is in progress on",
        ),
    ] {
        let mut others = survey.with(presence);
        others.remove(&broker);
        if !others.is_empty() {
            risks.push(risk(kind, format!("{text} {}", name_brokers(&others))));
        }
    }
    risks.extend(connections(survey, broker));
    risks.extend(quorum(survey, broker));
    risks.extend(writes(survey, broker));
    risks.extend(segments(survey, broker));
    risks.extend(damage(survey, broker));
    verdict(broker, risks, ignore_permanent)
}

pub(super) fn standalone(broker: BrokerId, ignore_permanent: bool) -> StopCheck {
    let message = "the broker is standalone, so every partition is offline while it is stopped";
    let risks = vec![permanent("standalone", message.to_owned())];
    verdict(broker, risks, ignore_permanent)
}

/// The answer of a broker that cannot tell.
pub(crate) fn unknown(broker: BrokerId, reason: &str) -> StopCheck {
    verdict(broker, vec![risk("unknown", reason.to_owned())], false)
}

fn verdict(broker: BrokerId, reasons: Vec<StopRisk>, ignore_permanent: bool) -> StopCheck {
    StopCheck {
        broker: broker.0,
        safe: reasons
            .iter()
            .all(|risk| risk.permanent && ignore_permanent),
        reasons,
    }
}

fn risk(kind: &str, message: String) -> StopRisk {
    StopRisk {
        kind: kind.to_owned(),
        message,
        permanent: false,
    }
}

fn permanent(kind: &str, message: String) -> StopRisk {
    StopRisk {
        permanent: true,
        ..risk(kind, message)
    }
}

/// A failover needs new connections. Those of the broker itself do not count, since its restart may be the fix.
fn connections(survey: &Survey, broker: BrokerId) -> impl Iterator<Item = StopRisk> {
    let lines = survey
        .connections
        .describe(|id| id != broker && survey.is_running(id));
    lines.into_iter().map(|line| risk("connection", line))
}

fn quorum(survey: &Survey, broker: BrokerId) -> Option<StopRisk> {
    let left = survey.working_voters().filter(|id| *id != broker).count();
    let (voters, needed) = (survey.voters.len(), survey.majority());
    if left >= needed {
        None
    } else if survey.members.len() < 3 && voters == 1 {
        let message =
            "it is the only voter, so the cluster stops with it; three brokers avoid that";
        Some(permanent("quorum", message.to_owned()))
    } else {
        let voters = counted(voters, "voter");
        let message =
            format!("the metadata quorum needs {needed} of {voters}, and would have {left}");
        Some(risk("quorum", message + &down(survey, broker)))
    }
}

/// A partition rolls onto any live brokers, so only their number decides whether it takes writes.
fn writes(survey: &Survey, broker: BrokerId) -> Vec<StopRisk> {
    let others = || survey.members.keys().filter(|id| **id != broker);
    let (all, live) = (
        others().count(),
        others().filter(|id| survey.is_up(**id)).count(),
    );
    let above = |brokers: usize| -> usize {
        let needing_more = survey.partitions.range(brokers + 1..);
        needing_more.map(|(_, count)| count).sum()
    };
    let message = |count, brokers| {
        let (count, brokers) = (counted(count, "partition"), counted(brokers, "broker"));
        format!("{count} would reject writes, since min.insync.replicas needs more than {brokers}")
    };
    let (always, now) = (above(all), above(live) - above(all));
    let now = (now > 0).then(|| risk("min-insync", message(now, live) + &down(survey, broker)));
    let always = (always > 0).then(|| permanent("min-insync", message(always, all)));
    now.into_iter().chain(always).collect()
}

fn segments(survey: &Survey, broker: BrokerId) -> Vec<StopRisk> {
    let (mut unreplicated, mut last, mut few) = (0, 0, 0);
    for (placement, count) in &survey.segments {
        if !placement.replicas.contains(broker) {
            continue;
        }
        let others = placement.replicas.iter().filter(|id| *id != broker);
        let left = others.filter(|id| survey.is_up(*id)).count();
        // No repair goes beyond the factor, and a cluster of two cannot keep two other replicas.
        let most = placement.factor.min(survey.members.len()).saturating_sub(1);
        if left == 0 && placement.factor == 1 {
            unreplicated += count;
        } else if left == 0 {
            last += count;
        } else if !placement.is_open && left < placement.min_insync.min(most) {
            few += count;
        }
    }
    let mut risks = Vec::new();
    let wait = if survey.without_room > 0 {
        "; repair lacks disk space, so free some or add a broker".to_owned()
    } else {
        format!("; wait for repair{}", down(survey, broker))
    };
    if last > 0 {
        let message = format!(
            "it has the last live replica of {}",
            counted(last, "segment")
        );
        risks.push(risk("last-replica", message + &wait));
    }
    if few > 0 {
        let few = counted(few, "segment");
        let message = format!("{few} would have fewer live replicas than min.insync.replicas");
        risks.push(risk("under-replicated", message + &wait));
    }
    if unreplicated > 0 {
        let count = counted(unreplicated, "segment");
        let message = format!("it has the only replica of {count} with a replication factor of 1");
        risks.push(
            if survey.members.get(&broker).is_some_and(|m| m.is_draining) {
                risk("unreplicated", message + "; wait for the drain")
            } else {
                permanent(
                    "unreplicated",
                    message + "; raise the factor, or drain the broker",
                )
            },
        );
    }
    risks
}

/// A broker does not say which replicas it lacks, so any of them may be the one that matters.
fn damage(survey: &Survey, broker: BrokerId) -> Option<StopRisk> {
    let (mut segments, mut holders) = (0, BTreeSet::new());
    let mut copy = "the last intact replica";
    for (placement, count) in &survey.segments {
        let replicas = &placement.replicas;
        let left = || {
            replicas
                .iter()
                .filter(|id| *id != broker && survey.is_up(*id))
        };
        let is_in_doubt = left().next().is_some() && left().all(|id| survey.damaged.contains(&id));
        let unverified = || left().filter(|id| survey.unverified.contains_key(id));
        let is_needed = unverified().count() > left().count().saturating_sub(placement.min_insync);
        if replicas.contains(broker) && (is_in_doubt || is_needed) {
            segments += count;
            holders.extend(left().filter(|_| is_in_doubt).chain(unverified()));
            if !is_in_doubt {
                copy = "one of too few intact replicas";
            }
        }
    }
    (segments > 0).then(|| {
        let (segments, holders) = (counted(segments, "segment"), name_brokers(&holders));
        let message = format!(
            "it may have {copy} of {segments}, because replicas on {holders} are \
             missing, damaged or not checked yet; wait for repair, or see the log there and \
             \"Damaged records\" in sq/docs/recovery.md"
        );
        risk("damaged", message)
    })
}

/// Names the other members that are down, as the end of a message.
fn down(survey: &Survey, broker: BrokerId) -> String {
    let mut down = survey.with(Presence::Down);
    down.remove(&broker);
    if down.is_empty() {
        String::new()
    } else {
        format!(" (down: {})", name_brokers(&down))
    }
}
