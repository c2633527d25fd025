//! Serves control-plane requests, and carries Raft's own over the peer connections.

use std::io;
use std::pin::Pin;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use prost::Message;
use sq_meta::{
    AUTOMATIC_LEVEL, BrokerId, MemberState, MetaLog, Operation, Outcome, ProposalId, ProposeError,
    Transport, asks_for_vote,
};
use uuid::Uuid;

use super::Cluster;
use super::controller::HEARTBEAT_INTERVAL;
use super::messages::{
    self, Forward, Join, Joined, Quorum, Request, RequestEnvelope, Response, ResponseEnvelope,
};
use super::upgrade::Release;
use crate::peer::{Endpoint, Handler, UNASSIGNED};

type Failure = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug)]
pub(super) struct RaftTransport(pub(super) Arc<Endpoint>);

#[async_trait]
impl Transport for RaftTransport {
    async fn call(&self, to: BrokerId, request: Bytes) -> io::Result<Bytes> {
        match messages::ask(&self.0, to, Request::Raft(request)).await {
            Ok(Response::Raft(response)) => Ok(response),
            Ok(other) => Err(io::Error::other(format!("{other:?}"))),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

/// The cluster handle together with the metadata log, for the tasks that need both.
#[derive(Clone)]
pub(super) struct Service {
    pub(super) cluster: Cluster,
    pub(super) log: MetaLog,
}

impl Handler for Service {
    fn handle(
        &self,
        from: BrokerId,
        request: Bytes,
    ) -> Pin<Box<dyn Future<Output = Vec<Bytes>> + Send>> {
        let request = RequestEnvelope::decode(request)
            .ok()
            .and_then(|envelope| envelope.request);
        // Recorded here because the futures may run out of order.
        if let Some(Request::Heartbeat(heartbeat)) = &request {
            self.cluster
                .detect(|detector| detector.heartbeat(from, heartbeat.stopping, heartbeat.stalled));
            let usage = heartbeat.usage.map(|usage| (from.0, usage));
            let timings = heartbeat.timings.clone().map(|timings| (from, *timings));
            let mut reports = self.cluster.inner.usage.lock();
            reports.last.extend(usage);
            reports.timings.reported.extend(timings);
        }
        let this = self.clone();
        Box::pin(async move {
            let response = this.respond(from, request).await;
            let response =
                Some(response.unwrap_or_else(|error| Response::Failed(error.to_string())));
            vec![ResponseEnvelope { response }.encode_to_vec().into()]
        })
    }
}

impl Service {
    async fn respond(&self, from: BrokerId, request: Option<Request>) -> Result<Response, Failure> {
        let directory = &*self.cluster.inner.directory;
        Ok(match request.ok_or("malformed request")? {
            Request::Join(join) => self.join(join).await?,
            _ if from == UNASSIGNED => return Err("the sender has not joined the cluster".into()),
            Request::FeatureLevel(()) => Response::FeatureLevel(directory.level()),
            Request::Release(()) => Response::Release(Release::own(directory)),
            _ if self.has_left(from).await => Response::Removed(()),
            Request::RaiseDirectory(level) => Response::Done(directory.raise(level).await?),
            // Survivors that include a majority of the old voters would depose the recovered quorum.
            Request::Raft(request)
                if self.cluster.inner.admission.awaits_recovery() && asks_for_vote(&request) =>
            {
                return Err("the broker is waiting for the recovered metadata".into());
            }
            Request::Raft(request) => {
                self.cluster.inner.admission.keep_old_log().await?;
                Response::Raft(self.log.receive(&request).await?)
            }
            Request::Forward(Forward {
                session,
                sequence,
                operation,
            }) => {
                let id = ProposalId {
                    broker: from,
                    session,
                    sequence,
                };
                self.log
                    .append(id, sq_meta::codec::operation::decode(&operation)?)
                    .await?;
                Response::Done(())
            }
            Request::Heartbeat(heartbeat) => {
                let view = self.cluster.poll_view(heartbeat.known_version).await;
                Response::View(view.ok_or("not the controller")?)
            }
            Request::Probe(hold) => {
                if hold {
                    self.cluster.probed_by(from);
                    self.cluster.clock().sleep(HEARTBEAT_INTERVAL).await;
                    // Tells the sender that it has no heartbeats to expect.
                    if self.cluster.controller() != Some(from) {
                        return Err("the sender is not the controller".into());
                    }
                }
                Response::Done(())
            }
            Request::CutOff(()) if self.cluster.controller() == Some(from) => {
                self.cluster.cut_off();
                Response::Done(())
            }
            Request::CutOff(()) => return Err("the sender is not the controller".into()),
            Request::Busy(()) => {
                self.cluster.record_busy(from);
                Response::Done(())
            }
            Request::NeedsVote(()) => {
                Response::NeedsVote(self.cluster.needs_vote(&self.log.quorum().await?, from))
            }
            Request::Addresses(address) => {
                Response::Addresses(self.cluster.exchange_addresses(from, &address))
            }
            Request::OwnQuorum(()) => {
                Response::Quorum(Quorum::new(self.cluster.id(), &self.log.quorum().await?))
            }
            Request::DescribeQuorum(()) => Response::Quorum(self.describe_quorum().await?),
        })
    }

    /// A decommissioned voter is still needed until Raft's membership change has committed.
    async fn has_left(&self, id: BrokerId) -> bool {
        let is_removed = self.cluster.inner.state.borrow().is_removed(id);
        is_removed
            && self
                .log
                .quorum()
                .await
                .is_ok_and(|quorum| !quorum.nodes.contains_key(&id))
    }

    async fn join(&self, join: Join) -> Result<Response, Failure> {
        // The founder must first create the member table, and commit its level.
        if self.cluster.applied().feature_level() < AUTOMATIC_LEVEL {
            return Err("the broker is still starting".into());
        }
        // This broker's metadata may be behind the cluster's.
        let catch_up = Operation::Batch(Vec::new());
        self.cluster.propose(catch_up).await?;
        if let Some(refusal) = self.cluster.join_refusal(&join) {
            return Ok(Response::Rejected(refusal));
        }
        let add = Operation::AddMember {
            directory: Uuid::from_slice(&join.directory)?,
            peer_address: join.address.clone(),
        };
        match self.cluster.propose(add).await {
            // The level rose meanwhile, and the joiner could not read the metadata.
            Ok(Outcome::MemberAdded(broker))
                if let Some(refusal) = self.cluster.join_refusal(&join) =>
            {
                let remove = Operation::SetMemberState {
                    broker,
                    state: MemberState::Removed,
                    force: false,
                };
                if self.cluster.applied().broker(broker).is_none() {
                    self.cluster.propose(remove).await?;
                }
                Ok(Response::Rejected(refusal))
            }
            Ok(Outcome::MemberAdded(id)) => Ok(Response::Joined(Joined {
                cluster_id: self.cluster.cluster_id().to_owned(),
                id: id.0,
                feature_level: self.cluster.applied().feature_level(),
            })),
            Ok(other) => Err(format!("unexpected outcome {other:?}").into()),
            Err(ProposeError::Rejected(rejection)) => Ok(Response::Rejected(rejection.to_string())),
            Err(error) => Err(error.into()),
        }
    }

    async fn describe_quorum(&self) -> Result<Quorum, Failure> {
        let status = self.log.quorum().await?;
        if !self.cluster.is_controller() {
            return Err("not the controller".into());
        }
        Ok(Quorum::new(self.cluster.id(), &status))
    }
}
