//! The running brokers of a subject, behind one interface.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use kafka_protocol::messages::DescribeQuorumRequest;
use kafka_protocol::messages::describe_quorum_request::{PartitionData, TopicData};

use super::cost_tls::Listener;
use super::monitor::Monitor;
use super::subject::{Mode, Source};
use crate::broker::{Broker, create_dir, free_address};
use crate::cluster::brokers::Cluster;
use crate::disk::set::Disks;
use crate::launcher::{self, Supervisor};
use crate::machine::Pid;
use crate::wire::{Connection, topic_name};
use crate::writes::crossing::roll_offsets;
use crate::writes::producer::resolve;

/// Killed when dropped, unless they are external.
pub(super) struct Brokers {
    processes: Processes,
    pub(super) bootstrap: String,
    /// By broker id; empty for external brokers.
    pub(super) pids: BTreeMap<i32, Pid>,
    /// In the order in which the brokers started; empty unless they are sq on modelled disks.
    pub(super) monitors: Vec<Monitor>,
    pub(super) tls: Option<Listener>,
}

enum Processes {
    Sq(Standalone),
    SqCluster(Cluster),
    Kafka {
        _supervisor: Supervisor,
        data_dir: PathBuf,
    },
    External,
}

struct Standalone {
    /// `None` once it has been killed.
    broker: Option<Broker>,
    binary: PathBuf,
    dir: PathBuf,
    settings: String,
}

impl Brokers {
    pub(super) fn start(
        source: &Source,
        mode: Mode,
        dir: &Path,
        heap: &str,
        disks: Option<&Disks>,
        certificate: Option<&Path>,
    ) -> Result<Self> {
        let (mut monitors, mut tls) = (Vec::new(), None);
        let mut prepare = |binary: &Path, dir: &Path, settings: &str| {
            let Some(disks) = disks else {
                return Ok(settings.to_owned());
            };
            let (index, data_dir, http) = (monitors.len(), dir.join("data"), free_address()?);
            create_dir(dir)?;
            disks.place_data(index, &data_dir)?;
            let journal = disks.place_journal(index, binary, &data_dir)?;
            monitors.push(Monitor {
                http,
                dir: dir.to_owned(),
            });
            anyhow::Ok(format!("http.listen = \"{http}\"\n{journal}\n{settings}"))
        };
        let (processes, bootstrap, pids) = match source {
            Source::Sq {
                binary, settings, ..
            } if mode == Mode::Standalone => {
                let settings = prepare(binary, dir, settings)?;
                let broker = if let Some(certificate) = certificate {
                    let address = *tls.insert(free_address()?);
                    Broker::start_with_tls(binary, dir, &settings, (address, certificate))?
                } else {
                    Broker::start_with(binary, dir, &settings)?
                };
                let (bootstrap, pids) = (broker.address().to_string(), [(0, broker.pid())].into());
                let sq = Standalone {
                    broker: Some(broker),
                    binary: binary.clone(),
                    dir: dir.to_owned(),
                    settings,
                };
                (Processes::Sq(sq), bootstrap, pids)
            }
            Source::Sq {
                binary, settings, ..
            } => {
                let cluster = Cluster::start_prepared(binary, dir, mode.brokers().into(), |dir| {
                    prepare(binary, dir, settings)
                })?;
                let pids = cluster
                    .brokers()
                    .map(|(id, broker)| (id.cast_signed(), broker.pid()));
                let (bootstrap, pids) = (cluster.bootstrap(), pids.collect());
                (Processes::SqCluster(cluster), bootstrap, pids)
            }
            Source::Kafka { settings } => {
                if let Some(disks) = disks {
                    for index in 0..mode.brokers().into() {
                        disks.place_data(index, &dir.join(format!("kafka-{}", index + 1)))?;
                    }
                }
                let (supervisor, bootstrap, pids) =
                    launcher::start(dir, mode.brokers(), heap, settings, certificate)?;
                tls = supervisor.tls;
                // Every node has every partition.
                let data_dir = dir.join("kafka-1");
                (
                    Processes::Kafka {
                        _supervisor: supervisor,
                        data_dir,
                    },
                    bootstrap,
                    pids,
                )
            }
            Source::External { address, .. } => {
                (Processes::External, address.to_string(), BTreeMap::new())
            }
        };
        Ok(Self {
            processes,
            bootstrap,
            pids,
            monitors,
            tls: tls.zip(certificate).map(|(address, certificate)| Listener {
                address,
                certificate: certificate.to_owned(),
            }),
        })
    }

    fn standalone(&mut self) -> Result<&mut Standalone> {
        match &mut self.processes {
            Processes::Sq(sq) => Ok(sq),
            _ => bail!("only a standalone sq can be restarted"),
        }
    }

    pub(super) fn kill_standalone(&mut self) -> Result<()> {
        self.standalone()?
            .broker
            .take()
            .map_or(Ok(()), Broker::kill)
    }

    /// Starts the killed broker on a new port, and waits for its first response.
    pub(super) fn restart_standalone(&mut self) -> Result<()> {
        let sq = self.standalone()?;
        let broker = sq
            .broker
            .insert(Broker::start_with(&sq.binary, &sq.dir, &sq.settings)?);
        (self.bootstrap, self.pids) = (broker.address().to_string(), [(0, broker.pid())].into());
        Ok(())
    }

    pub(super) fn address(&self) -> Result<SocketAddr> {
        resolve(self.bootstrap.split(',').next().unwrap_or_default())
    }

    /// The base offsets of a topic's segments after the first. The topic has one partition.
    pub(super) fn rolls(&self, topic: &str) -> Result<BTreeSet<i64>> {
        match &self.processes {
            Processes::Sq(sq) => roll_offsets(&sq.dir.join("data"), topic),
            Processes::Kafka { data_dir, .. } => roll_offsets(data_dir, topic),
            Processes::SqCluster(cluster) => {
                let segments = cluster
                    .partitions_of(topic)?
                    .into_iter()
                    .flat_map(|p| p.segments);
                let used = segments.filter(|segment| segment.state != "prepared");
                let bases = used
                    .filter_map(|segment| segment.base_offset)
                    .filter(|base| *base > 0);
                Ok(bases.map(u64::cast_signed).collect())
            }
            Processes::External => bail!("the segments of an external broker are unknown"),
        }
    }

    /// The broker that leads the metadata quorum. Kafka's Metadata response names a random one instead.
    pub(super) fn controller(&self) -> Result<i32> {
        if let Processes::SqCluster(cluster) = &self.processes {
            let controller = cluster.status()?.controller;
            return Ok(controller
                .context("the cluster has no controller")?
                .cast_signed());
        }
        let topic = TopicData::default()
            .with_topic_name(topic_name("__cluster_metadata"))
            .with_partitions(vec![PartitionData::default()]);
        let request = DescribeQuorumRequest::default().with_topics(vec![topic]);
        let response = Connection::open(self.address()?)?.call(&request, 0)?;
        let quorum = response
            .topics
            .iter()
            .flat_map(|topic| &topic.partitions)
            .next();
        let quorum = quorum.with_context(|| format!("no quorum: {response:?}"))?;
        ensure!(quorum.error_code == 0, "no quorum: {quorum:?}");
        Ok(quorum.leader_id.0)
    }
}
