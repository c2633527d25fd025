//! Permission checks for one request.

use std::sync::Arc;

use kafka_protocol::protocol::StrBytes;
use sq_protocol::ResponseError;
use sq_security::acl::{Policy, ResourceType};
use sq_security::{Operation, Resource, Security, Session};

use super::operations::NOT_ASKED;
use super::text;
use crate::topics::OFFSETS_VIEW;

/// A client and the ACLs that were in force when its request arrived.
pub(crate) struct Authorizer {
    security: Arc<Security>,
    session: Arc<Session>,
    policy: Policy,
}

/// A missing permission.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("not authorized: requires {0:?} on the {1:?} resource")]
pub(super) struct Denied(Operation, ResourceType);

impl Denied {
    pub(super) fn code(self) -> i16 {
        let error = match self.1 {
            ResourceType::Topic => ResponseError::TopicAuthorizationFailed,
            ResourceType::Group => ResponseError::GroupAuthorizationFailed,
            ResourceType::Cluster => ResponseError::ClusterAuthorizationFailed,
            ResourceType::TransactionalId => ResponseError::TransactionalIdAuthorizationFailed,
        };
        error.code()
    }

    #[expect(
        clippy::unnecessary_wraps,
        reason = "the type of every error_message field"
    )]
    pub(super) fn message(self) -> Option<StrBytes> {
        Some(text(self))
    }
}

impl Authorizer {
    /// `None` if authorization is off.
    pub(crate) fn new(security: &Arc<Security>, session: &Arc<Session>) -> Option<Self> {
        let policy = security.policy()?;
        Some(Self {
            security: Arc::clone(security),
            session: Arc::clone(session),
            policy,
        })
    }

    /// Decides without logging, for listings and alternative permissions.
    pub(super) fn allows(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.policy
            .allows(self.session.subject(), operation, resource)
    }

    pub(crate) fn may_read(&self, topic: &str) -> bool {
        self.allows(Operation::Read, Resource::Topic(topic))
    }

    /// Decides on `__consumer_offsets`, and logs the first permission that is missing.
    pub(super) fn may_read_offsets_view(&self) -> bool {
        let view = Resource::Topic(OFFSETS_VIEW);
        if !self
            .policy
            .allows_all_offsets(self.session.subject(), OFFSETS_VIEW)
        {
            self.security
                .record_denial(&self.session, Operation::Read, view);
            return false;
        }
        self.check(Operation::Read, view).is_ok()
            && self.check(Operation::Describe, Resource::Cluster).is_ok()
    }

    pub(super) fn allows_any_topic(&self, operation: Operation) -> bool {
        self.policy
            .allows_any_topic(self.session.subject(), operation)
    }

    /// Decides, and logs and counts a denial.
    pub(super) fn check(&self, operation: Operation, resource: Resource<'_>) -> Result<(), Denied> {
        if self.allows(operation, resource) {
            return Ok(());
        }
        self.security
            .record_denial(&self.session, operation, resource);
        Err(Denied(operation, resource.type_and_name().0))
    }

    /// Clears the denied operations in an authorized-operations field (KIP-430).
    pub(super) fn restrict(&self, bits: &mut i32, resource: Resource<'_>) {
        if *bits != NOT_ASKED {
            let is_visible = self.allows(Operation::Describe, resource);
            let operations = resource.type_and_name().0.operations().iter();
            let allowed =
                operations.filter(|operation| is_visible && self.allows(**operation, resource));
            *bits &= allowed.map(|operation| 1 << *operation as i8).sum::<i32>();
        }
    }
}
