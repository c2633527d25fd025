//! Decides whether a broker with an empty directory founds a cluster, as a pure function of what
//! its seeds answer. Every broker may have been asked to bootstrap, so the order of the seeds
//! chooses one.
//!
//! 1. If a seed is a member of a cluster, the broker joins that.
//! 2. If a seed may be one, because it is silent or fails the handshake, the broker waits.
//! 3. It also waits unless every seed that is listed before it has answered that it only joins.
//! 4. It waits for every **initial broker** that is absent, since its disk may hold the cluster.
//! 5. Otherwise it founds a cluster, once the answers have allowed that for a while.
//!
//! It does not wait for other absent seeds that are listed after it, since an orchestrator may start
//! them only when this broker is ready.

use std::time::Duration;

use crate::peer::{Intent, Occupant, PeerError};

/// Long enough for a member that expects this broker to call it, even without a controller.
const WAIT: Duration = Duration::from_secs(2);
/// Lets members that were started at the same time begin to listen.
const WAIT_IF_REFUSED: Duration = Duration::from_secs(5);
/// Their names appear later still.
const WAIT_IF_UNRESOLVED: Duration = Duration::from_secs(10);

/// A seed's address, and who listens there.
pub(super) type Answer = (String, Result<Occupant, PeerError>);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Join the cluster with this id, through these seeds.
    Join(String, Vec<String>),
    /// Found a cluster, once this has been the decision for so long.
    Found(Duration),
    /// Ask again, for this reason.
    Wait(String),
}

/// `answers` are in the order of the seeds. With `is_only_founder`, a broker that is not among its
/// seeds passes over those that refuse connections.
pub(super) fn decide(
    answers: &[Answer],
    initial_brokers: &[String],
    incarnation: u64,
    is_only_founder: bool,
) -> Decision {
    if let Some(decision) = join(answers) {
        return decision;
    }
    let position = answers
        .iter()
        .position(|(_, found)| *found == Ok(Occupant::Myself));
    let mut wait = WAIT;
    for (index, (seed, found)) in answers.iter().enumerate() {
        let is_ahead = position.is_none_or(|own| index < own);
        let reason = match found {
            Ok(Occupant::Myself) => continue,
            Ok(Occupant::Nobody) if !is_ahead || (is_only_founder && position.is_none()) => {
                wait = wait.max(WAIT_IF_REFUSED);
                continue;
            }
            Ok(Occupant::Unresolved) if !is_ahead => {
                wait = wait.max(WAIT_IF_UNRESOLVED);
                continue;
            }
            Ok(Occupant::Newcomer(other)) => match other.intent {
                Intent::HasSeenCluster => "has seen a cluster, so none is founded".to_owned(),
                // The two have their seeds in different orders.
                Intent::Founds if other.incarnation < incarnation || is_ahead => {
                    "is about to found the cluster".to_owned()
                }
                Intent::MayFound if is_ahead => "comes first, and may found the cluster".to_owned(),
                _ => continue,
            },
            Ok(Occupant::Nobody) => format!("refuses connections. {FIRST_SEED_FOUNDS}"),
            Ok(Occupant::Unresolved) => format!("does not resolve. {FIRST_SEED_FOUNDS}"),
            Ok(_) => "belongs to a cluster".to_owned(),
            Err(_) if initial_brokers.contains(seed) => continue,
            Err(error) => format!(
                "may belong to a cluster, so none is founded: {error}. Repair or stop that broker, \
                 or remove it from the seeds. In a secured cluster the seeds must be peer addresses"
            ),
        };
        return Decision::Wait(format!("the seed {seed} {reason}"));
    }
    wait_for_absent(answers, initial_brokers).unwrap_or(Decision::Found(wait))
}

/// `None` if every initial broker has answered.
fn wait_for_absent(answers: &[Answer], initial_brokers: &[String]) -> Option<Decision> {
    let absent: Vec<_> = answers
        .iter()
        .filter(|(address, _)| initial_brokers.contains(address))
        .filter_map(|(address, found)| match found {
            Ok(Occupant::Nobody) => Some(format!("{address} (refuses connections)")),
            Ok(Occupant::Unresolved) => Some(format!("{address} (does not resolve)")),
            Err(error) => Some(format!("{address} ({error})")),
            Ok(_) => None,
        })
        .collect();
    (!absent.is_empty()).then(|| {
        Decision::Wait(format!(
            "this broker is empty, and a cluster may exist on brokers that have not answered: {}. \
             Start them. If they have no data, you can instead restart this broker without them in \
             cluster.initial_brokers and the seeds (with Helm, lower `replicas` with --no-hooks and \
             delete this pod)",
            absent.join(", ")
        ))
    })
}

const FIRST_SEED_FOUNDS: &str =
    "Only the first seed founds a cluster; start it, or list this broker first";

/// `None` if no seed is a member of a cluster.
fn join(answers: &[Answer]) -> Option<Decision> {
    let members = answers.iter().filter_map(|(seed, found)| match found {
        Ok(Occupant::Foreign(cluster)) => Some((seed, cluster)),
        _ => None,
    });
    let (first, cluster) = members.clone().next()?;
    Some(match members.clone().find(|(_, other)| *other != cluster) {
        Some((second, other)) => Decision::Wait(format!(
            "the seed {first} belongs to cluster {cluster}, but {second} to cluster {other}; stop \
             the one that is wrong, or remove it from the seeds"
        )),
        None => Decision::Join(
            cluster.clone(),
            members.map(|(seed, _)| seed.clone()).collect(),
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::Newcomer;

    /// One letter for each seed. The asker has incarnation 5.
    fn answers(seeds: &str) -> Vec<Answer> {
        let newcomer = |incarnation, intent| {
            Ok(Occupant::Newcomer(Newcomer {
                incarnation,
                intent,
            }))
        };
        let answer = |letter| match letter {
            '*' => Ok(Occupant::Myself),
            '-' => Ok(Occupant::Nobody),
            '?' => Ok(Occupant::Unresolved),
            '!' => Err(PeerError::Unreachable("timed out".into())),
            'j' => newcomer(1, Intent::OnlyJoins),
            'm' => newcomer(1, Intent::MayFound),
            's' => newcomer(1, Intent::HasSeenCluster),
            '<' => newcomer(1, Intent::Founds),
            '>' => newcomer(9, Intent::Founds),
            cluster => Ok(Occupant::Foreign(String::from(cluster))),
        };
        let answers = seeds.chars().enumerate();
        answers
            .map(|(n, letter)| (n.to_string(), answer(letter)))
            .collect()
    }

    fn decision(seeds: &str, is_only_founder: bool) -> Decision {
        decide(&answers(seeds), &[], 5, is_only_founder)
    }

    #[test]
    fn an_absent_initial_broker_is_waited_for() {
        let decision = |seeds| decide(&answers(seeds), &["0".into(), "1".into()], 5, true);
        for seeds in ["*-m", "*?m", "*!m", "j-", "j!*"] {
            assert!(
                matches!(decision(seeds), Decision::Wait(why) if why.contains("answered: 1 (")),
                "{seeds}"
            );
        }
        assert_eq!(decision("*mm"), Decision::Found(WAIT));
        assert_eq!(decision("*j?"), Decision::Found(WAIT_IF_UNRESOLVED));
        assert!(matches!(decision("*-A"), Decision::Join(..)));
    }

    #[test]
    fn the_first_seed_that_may_found_does() {
        for (seeds, wait) in [
            ("*", WAIT),
            ("*mj>", WAIT),
            ("j*m", WAIT),
            ("jj", WAIT),
            ("*m-", WAIT_IF_REFUSED),
            ("*?-", WAIT_IF_UNRESOLVED),
        ] {
            assert_eq!(decision(seeds, false), Decision::Found(wait), "{seeds}");
        }
    }

    #[test]
    fn any_doubt_means_waiting() {
        for seeds in ["*-!", "*s", "*<", "-*", "?*", "m*", ">*", "?-", "jm", "*AB"] {
            for is_only_founder in [false, true] {
                let decided = decision(seeds, is_only_founder);
                assert!(matches!(decided, Decision::Wait(_)), "{seeds}");
            }
        }
    }

    #[test]
    fn an_unlisted_broker_passes_over_absent_seeds_only_as_the_only_founder() {
        assert!(matches!(decision("--", false), Decision::Wait(_)));
        assert_eq!(decision("--", true), Decision::Found(WAIT_IF_REFUSED));
    }

    #[test]
    fn a_member_among_the_seeds_is_joined() {
        let expected = Decision::Join("A".into(), vec!["2".into(), "4".into()]);
        assert_eq!(decision("*!A-A", false), expected);
    }
}
