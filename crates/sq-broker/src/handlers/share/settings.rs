//! Checks a change to the settings of dead-letter topics, and records who made it.

use sq_config::DeadLetterConfig as Keys;
use sq_meta::OverrideChange;
use sq_protocol::ResponseError;
use sq_security::acl::Subject;
use sq_security::{Operation, Resource, Session};
use sq_util::quote::quote;

use crate::broker::Broker;
use crate::handlers::admin::Refusal;

/// Dead letters are written with the rights of the last user who chose their topic or turned copies on.
pub(in crate::handlers) fn check_dead_letters(
    broker: &Broker,
    by: &Session,
    change: &mut OverrideChange,
) -> Result<(), Refusal> {
    change.unset.remove(Keys::SET_BY_KEY);
    let state = broker.meta.applied();
    let after = change.applied_to(state.overrides().of(&change.scope));
    let topic = after.get(Keys::TOPIC_KEY).filter(|name| !name.is_empty());
    let is_chosen = change.set.contains_key(Keys::TOPIC_KEY)
        || change
            .set
            .get(Keys::COPY_KEY)
            .is_some_and(|text| text == "true");
    match topic.zip(broker.security.policy()) {
        _ if topic.is_some() && !is_chosen => {}
        Some((topic, policy)) => {
            // The user's groups are unknown when a letter is written.
            let (principal, address) = (by.principal.as_str(), by.peer.ip());
            let user = Subject::user(principal, address);
            let may_write = |who| policy.allows(who, Operation::Write, Resource::Topic(topic));
            if !may_write(user) || !may_write(by.subject()) {
                broker
                    .security
                    .record_denial(by, Operation::Write, Resource::Topic(topic));
                let message = format!(
                    "not authorized: requires Write on the dead-letter topic {:?}",
                    quote(topic)
                );
                return Err((ResponseError::TopicAuthorizationFailed, message));
            }
            change.set.insert(
                Keys::SET_BY_KEY.to_owned(),
                format!("{address} {principal}"),
            );
        }
        _ if after.contains_key(Keys::SET_BY_KEY) => {
            change.unset.insert(Keys::SET_BY_KEY.to_owned());
        }
        _ => {}
    }
    Ok(())
}
