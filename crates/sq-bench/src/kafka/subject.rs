//! What is measured, and in which order.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;

use super::job::Job;
use super::results::Turn;
use super::{Args, cost};
use crate::wire::Connection;

pub(super) const SQ: &str = "sq";
pub(super) const SQ_CACHED: &str = "sq, cached";
pub(super) const KAFKA: &str = "Kafka, default";
pub(super) const KAFKA_SYNCED: &str = "Kafka, synced";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Kind {
    /// sq with its defaults, which sync before every acknowledgement.
    Sq,
    /// sq with write.caching=true on its topics.
    SqCached,
    /// Kafka with its defaults, which leave records in the page cache.
    Kafka,
    /// Kafka with log.flush.interval.messages=1.
    KafkaSynced,
}

impl Kind {
    pub(super) fn is_kafka(self) -> bool {
        matches!(self, Self::Kafka | Self::KafkaSynced)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Mode {
    /// One broker. With --bootstrap, replication factor 1.
    Standalone,
    /// Three brokers and replication factor 3.
    Cluster,
}

impl Mode {
    /// The number of brokers, which is also the replication factor.
    pub(super) fn brokers(self) -> u8 {
        match self {
            Self::Standalone => 1,
            Self::Cluster => 3,
        }
    }
}

pub(super) struct Subject {
    pub(super) name: String,
    pub(super) source: Source,
}

pub(super) enum Source {
    Sq {
        binary: PathBuf,
        settings: String,
        is_cached: bool,
    },
    Kafka {
        settings: Vec<String>,
    },
    External {
        address: SocketAddr,
        brokers: usize,
    },
}

impl Subject {
    /// The subjects in the order of the columns. It fails if a binary is missing or a broker does not answer.
    pub(super) fn all(args: &Args, kinds: &[Kind]) -> Result<Vec<Self>> {
        let sq = |binary: PathBuf, given: &[String], is_cached| {
            ensure!(
                binary.is_file(),
                "{} is not a file; give the path of an sq binary",
                binary.display()
            );
            // Without a directory, the name would be looked up in PATH.
            let binary = std::path::absolute(binary)?;
            Ok(Source::Sq {
                binary,
                settings: args.settings(given, cost::SQ_SETTINGS).join("\n"),
                is_cached,
            })
        };
        let kafka = |extra: Option<&str>| {
            let mut settings = args.settings(&args.kafka_set, cost::KAFKA_SETTINGS);
            settings.extend(extra.map(str::to_owned));
            Source::Kafka { settings }
        };
        let mut subjects = Vec::new();
        let mut add = |name: String, source| subjects.push(Self { name, source });
        for kind in kinds {
            match kind {
                Kind::Sq | Kind::SqCached => {
                    let is_cached = *kind == Kind::SqCached;
                    let source = sq(args.broker.sq()?, &args.set, is_cached)?;
                    add(if is_cached { SQ_CACHED } else { SQ }.to_owned(), source);
                }
                Kind::Kafka => add(KAFKA.to_owned(), kafka(None)),
                Kind::KafkaSynced => add(
                    KAFKA_SYNCED.to_owned(),
                    kafka(Some("log.flush.interval.messages=1")),
                ),
            }
        }
        if let Some(path) = &args.beside {
            let name = path.file_name().unwrap_or_default().display();
            add(format!("Beside ({name})"), sq(path.clone(), &[], false)?);
        }
        for &address in &args.bootstrap {
            let metadata = Connection::open(address).and_then(|mut broker| broker.metadata(&[]));
            let metadata = metadata.with_context(|| {
                format!("no broker answers at {address}; --bootstrap needs a plaintext listener without authentication")
            })?;
            let brokers = metadata.brokers.len();
            add(address.to_string(), Source::External { address, brokers });
        }
        Ok(subjects)
    }

    pub(super) fn is_sq(&self) -> bool {
        matches!(self.source, Source::Sq { .. })
    }

    /// Whether its topics have `write.caching`.
    pub(super) fn is_cached(&self) -> bool {
        matches!(
            self.source,
            Source::Sq {
                is_cached: true,
                ..
            }
        )
    }

    /// Why it cannot run a job.
    pub(super) fn obstacle(&self, job: Job, mode: Mode) -> Option<&'static str> {
        match self.source {
            Source::External { brokers, .. } if brokers < mode.brokers().into() => {
                Some("it has fewer than three brokers")
            }
            Source::External { .. } if job.needs_processes() => {
                Some("sq-bench did not start these brokers")
            }
            Source::Kafka { .. } if job == Job::DiskRestart => Some("Kafka has no journal"),
            _ if self.is_cached() && job == Job::DiskRestart => {
                Some("cached writes bypass the journal")
            }
            _ => None,
        }
    }
}

/// Each round starts with the next subject, so that none always runs first or last.
pub(super) fn turns(rounds: u32, modes: &[Mode], subjects: usize) -> Vec<Turn> {
    let mut turns = Vec::new();
    for round in 0..rounds {
        for &mode in modes {
            let order = (0..subjects).map(|place| (round as usize + place) % subjects);
            turns.extend(order.map(|subject| Turn {
                round,
                mode,
                subject,
            }));
        }
    }
    turns
}

#[cfg(test)]
mod tests {
    use super::{Job, Mode, Source, Subject, turns};

    #[test]
    fn each_subject_takes_each_place_once() {
        let order: Vec<_> = turns(3, &[Mode::Cluster], 3)
            .iter()
            .map(|turn| turn.subject)
            .collect();
        assert_eq!(order, [0, 1, 2, 1, 2, 0, 2, 0, 1]);
    }

    #[test]
    fn the_subjects_of_a_ratio_run_next_to_each_other() {
        let turns = turns(2, &[Mode::Standalone, Mode::Cluster], 2);
        let seen: Vec<_> = turns
            .iter()
            .map(|turn| (turn.round, turn.mode.brokers()))
            .collect();
        assert_eq!(
            seen,
            [
                (0, 1),
                (0, 1),
                (0, 3),
                (0, 3),
                (1, 1),
                (1, 1),
                (1, 3),
                (1, 3)
            ]
        );
    }

    #[test]
    fn a_running_broker_is_never_killed_or_asked_for_too_many_replicas() {
        let external = |brokers| Subject {
            name: String::new(),
            source: Source::External {
                address: ([127, 0, 0, 1], 0).into(),
                brokers,
            },
        };
        assert!(
            external(1)
                .obstacle(Job::Single, Mode::Standalone)
                .is_none()
        );
        assert!(external(2).obstacle(Job::Single, Mode::Cluster).is_some());
        assert!(external(3).obstacle(Job::Single, Mode::Cluster).is_none());
        assert!(
            external(3)
                .obstacle(Job::KillLeader, Mode::Cluster)
                .is_some()
        );
        assert!(external(3).obstacle(Job::SlowDisk, Mode::Cluster).is_some());
    }
}
