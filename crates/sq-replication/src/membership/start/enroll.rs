//! Gives a directory its cluster id and broker id.
//!
//! - A **joiner** stores a random directory id and sends it to a **seed**, which checks its feature
//!   level and protection, commits `AddMember` and returns the broker id.
//! - A **founder** takes the configured ids. If it has seeds, it first asks them who they are, and
//!   becomes a joiner if a cluster exists. `founder` has the rule.
//!
//! Both answer such inquiries meanwhile.
//!
//! Invariant: a directory that has seen a cluster never founds one while it has seeds. It stores
//! that cluster's id, without a broker id.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use sq_meta::{BrokerId, FEATURE_LEVEL, MetaLog};
use sq_sim::{FileSystem, Listener};
use sq_storage::journal::JournaledFileSystem;

use super::founder::{self, Answer, Decision};
use super::{ClusterConfig, StartError, StartMode};
use crate::membership::admission::Exclusion;
use crate::membership::identity::Identity;
use crate::membership::messages::{self, Join, Joined, Request, Response};
use crate::membership::{PROPOSE_TIMEOUT, TICK};
use crate::peer::{
    Endpoint, Intent, Lobby, Local, Newcomer, Occupant, OlderBroker, PeerError, UNASSIGNED,
};

const JOIN_TIMEOUT: Duration = Duration::from_mins(1);
const RETRY_INTERVAL: Duration = TICK.saturating_mul(2);

/// Stores the ids, and returns the broker's.
pub(super) async fn enroll(
    fs: &Arc<JournaledFileSystem>,
    config: &ClusterConfig,
    (listener, local): (&mut dyn Listener, &Local),
    identity: &mut Identity,
) -> Result<BrokerId, StartError> {
    let (intent, seeds) = match &config.mode {
        StartMode::Join(seeds) => (Intent::OnlyJoins, seeds.as_slice()),
        StartMode::Bootstrap(_) => (Intent::MayFound, config.seeds.as_slice()),
        StartMode::Resume => (Intent::OnlyJoins, [].as_slice()),
    };
    let incarnation = config.broker.incarnation;
    let enrollment = Enrollment {
        fs: &**fs,
        config,
        local: Local {
            network: Arc::clone(&config.seed_network),
            ..local.clone()
        },
        seeds,
        lobby: Lobby::new(Newcomer {
            incarnation,
            intent,
        }),
    };
    if identity.id.is_none() {
        let stored = MetaLog::inspect(Arc::clone(fs), &config.log.store).await?;
        if stored
            .as_ref()
            .is_some_and(|state| state.members().len() > 0)
        {
            return Err(StartError::StateLost);
        }
        config.enrolling.send_replace(Some(local.address.clone()));
        tokio::select! {
            biased;
            enrolled = Box::pin(enrollment.run(identity, stored.is_some())) => enrolled?,
            never = Box::pin(enrollment.lobby.serve(local, listener)) => match never {},
        }
    } else if !identity.has_registered && !identity.is_founder && !seeds.is_empty() {
        // The first start was interrupted, perhaps to correct the address. Failure is not fatal:
        // the broker may already be a voter that the quorum is waiting for.
        if let Err(error) | Ok(Err(error)) = enrollment.ask_to_join(seeds, identity).await {
            tracing::warn!(%error, "could not update this broker's peer address");
        }
    }
    let id = identity.id.ok_or(StartError::NotMember)?;
    identity.store(&**fs, &config.data_dir).await?;
    Ok(BrokerId(id))
}

struct Enrollment<'a> {
    fs: &'a dyn FileSystem,
    config: &'a ClusterConfig,
    /// Connects through the seed network.
    local: Local,
    seeds: &'a [String],
    lobby: Lobby,
}

impl Enrollment<'_> {
    async fn run(&self, identity: &mut Identity, has_metadata: bool) -> Result<(), StartError> {
        let others = self.seeds.iter().chain(&self.config.initial_brokers);
        let others = others.cloned().collect();
        self.local.resolve(&others).await;
        let is_alone = self.seeds.is_empty() && self.config.initial_brokers.is_empty();
        let (joined, new_cluster_id) = match &self.config.mode {
            StartMode::Resume => return Err(StartError::NotMember),
            StartMode::Join(_) if has_metadata => return Err(StartError::NotEmpty),
            StartMode::Join(_) => (Some(self.join(identity).await?), ""),
            StartMode::Bootstrap(id) if has_metadata || is_alone => {
                self.refuse_second_cluster().await?;
                (None, id.as_str())
            }
            StartMode::Bootstrap(id) => (self.join_if_any(identity).await?, id.as_str()),
        };
        match &joined {
            Some(joined) => self.config.directory.raise(joined.feature_level).await?,
            None if has_metadata => {}
            None => self.config.directory.raise(FEATURE_LEVEL).await?,
        }
        identity.is_founder = joined.is_none();
        (identity.id, identity.cluster_id) = match joined {
            Some(joined) => (Some(joined.id), joined.cluster_id),
            None => (Some(self.config.broker.id.0), new_cluster_id.to_owned()),
        };
        Ok(())
    }

    /// A directory with data cannot join. It waits for no seed, since after a restore they may be
    /// gone for good.
    async fn refuse_second_cluster(&self) -> Result<(), StartError> {
        for (seed, found) in self.ask_seeds(&[]).await? {
            if let Ok(Occupant::Foreign(cluster)) = found {
                let reason = format!(
                    "it belongs to cluster {cluster}, and this directory has data of its own. Join with \
                     an empty directory, or start without seeds to make this one a separate cluster"
                );
                return Err(StartError::Join(seed, reason));
            }
        }
        Ok(())
    }

    /// Joins the cluster of the seeds. Returns `None` if this broker is to found it.
    async fn join_if_any(&self, identity: &mut Identity) -> Result<Option<Joined>, StartError> {
        let clock = &*self.local.clock;
        let (mut allowed_since, mut next_warning) = (None, clock.now() + 5 * TICK);
        let mut intent = Intent::MayFound;
        loop {
            if !identity.cluster_id.is_empty() {
                intent = Intent::HasSeenCluster;
            }
            self.lobby.own.lock().intent = std::mem::replace(&mut intent, Intent::MayFound);
            let allowed_before = allowed_since.take();
            let reason = match self.decide(&identity.cluster_id).await? {
                Decision::Join(cluster_id, members) => {
                    self.lobby.own.lock().intent = Intent::HasSeenCluster;
                    identity.cluster_id = cluster_id;
                    identity.store(self.fs, &self.config.data_dir).await?;
                    match self.ask_to_join(&members, identity).await? {
                        Ok(joined) => return Ok(Some(joined)),
                        Err(error) => error.to_string(),
                    }
                }
                Decision::Found(wait) => {
                    let since = *allowed_since.insert(allowed_before.unwrap_or(clock.now()));
                    if clock.now() - since >= wait {
                        tracing::warn!(seeds = ?self.seeds, "no seed belongs to a cluster; founding a new one");
                        return Ok(None);
                    }
                    intent = Intent::Founds;
                    format!("this broker founds one unless a member appears within {wait:?}")
                }
                Decision::Wait(reason) => reason,
            };
            if clock.now() >= next_warning {
                next_warning = clock.now() + PROPOSE_TIMEOUT;
                tracing::warn!("not in a cluster yet: {reason}");
            }
            clock.sleep(RETRY_INTERVAL).await;
        }
    }

    /// `seen` is the id of a cluster that this directory has seen, or empty.
    async fn decide(&self, seen: &str) -> Result<Decision, StartError> {
        let config = self.config;
        let answers = self.ask_seeds(&config.initial_brokers).await?;
        let decision = founder::decide(
            &answers,
            &config.initial_brokers,
            config.broker.incarnation,
            config.is_only_founder,
        );
        let has_member = |(_, found): &Answer| matches!(found, Ok(Occupant::Foreign(_)));
        Ok(match self.lobby.caller.lock().take() {
            _ if answers.iter().any(has_member) => decision,
            // The seeds may not name a member that is up, or their names may fail to resolve.
            Some((cluster_id, address)) => Decision::Join(cluster_id, vec![address]),
            None if seen.is_empty() => decision,
            None => Decision::Wait(format!(
                "cluster {} exists, but none of its members answers. Start them, or if it is gone \
                 for good, empty this data directory",
                seen.escape_debug()
            )),
        })
    }

    /// The answers of `others` follow those of the seeds.
    async fn ask_seeds(&self, others: &[String]) -> Result<Vec<Answer>, StartError> {
        // A member names its cluster only to a sender with a broker id.
        let id = self.config.broker.id;
        let endpoint = Endpoint::new(Local {
            id,
            ..self.local.clone()
        });
        let answers: Vec<_> = self
            .seeds
            .iter()
            .chain(others.iter().filter(|other| !self.seeds.contains(other)))
            .map(|seed| self.ask_seed(&endpoint, seed))
            .collect();
        let answers = join_all(answers).await;
        OlderBroker::check(&answers).map_err(Exclusion::Older)?;
        Ok(answers)
    }

    async fn ask_seed(&self, endpoint: &Endpoint, seed: &str) -> Answer {
        let own = &self.config.broker;
        // This broker's name may not resolve yet, and its client listener may not answer.
        let client_address = super::host_and_port(&own.host, own.port);
        if seed == self.local.address || seed == client_address {
            return (seed.to_owned(), Ok(Occupant::Myself));
        }
        let found = match endpoint.identify(&*self.local.network, seed).await {
            Ok(Occupant::Newcomer(other)) if other.incarnation == own.incarnation => {
                Ok(Occupant::Myself)
            }
            found => found,
        };
        (seed.to_owned(), found)
    }

    async fn join(&self, identity: &Identity) -> Result<Joined, StartError> {
        identity.store(self.fs, &self.config.data_dir).await?;
        let clock = &*self.local.clock;
        let started = clock.now();
        let mut next_warning = started;
        loop {
            self.ask_seeds(&[]).await?;
            let error = match self.ask_to_join(self.seeds, identity).await? {
                Ok(joined) => return Ok(joined),
                Err(error) => error,
            };
            if clock.now() - started >= JOIN_TIMEOUT {
                return Err(error);
            }
            if clock.now() >= next_warning {
                next_warning += PROPOSE_TIMEOUT;
                tracing::warn!(%error, "retrying for up to {JOIN_TIMEOUT:?}; a secured cluster must be joined by a peer address");
            }
            clock.sleep(RETRY_INTERVAL).await;
        }
    }

    /// Asks each seed once. The inner error is one that a retry may fix.
    async fn ask_to_join(
        &self,
        seeds: &[String],
        identity: &Identity,
    ) -> Result<Result<Joined, StartError>, StartError> {
        let (local, own) = (&self.local, self.config.protection);
        let request = Request::Join(Join {
            directory: identity.directory.clone(),
            address: local.address.clone(),
            feature_level: FEATURE_LEVEL,
            protection: own.protection as u32,
            force_protection: own.force,
        });
        let mut error = StartError::Join(
            local.address.clone(),
            "no other broker's address was given".to_owned(),
        );
        for seed in seeds.iter().filter(|seed| **seed != local.address) {
            let endpoint = Endpoint::new(local.clone());
            let _stop_on_drop = endpoint.stop.clone().drop_guard();
            endpoint.set_address(UNASSIGNED, seed);
            let failed = |reason| StartError::Join(seed.clone(), reason);
            error = match messages::ask(&endpoint, UNASSIGNED, request.clone()).await {
                Ok(Response::Joined(joined)) => return Ok(Ok(joined)),
                Ok(Response::Rejected(reason)) | Err(PeerError::Handshake(reason)) => {
                    return Err(failed(reason));
                }
                Ok(Response::Failed(reason)) => failed(reason),
                Ok(other) => failed(format!("unexpected response {other:?}")),
                Err(error) => failed(error.to_string()),
            };
        }
        Ok(Err(error))
    }
}
