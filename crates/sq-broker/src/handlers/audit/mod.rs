//! Writes administrative changes to the audit log, between the authorizer and the handlers.
//!
//! 1. [`requests`] names the resources that a request changes.
//! 2. Their [`values`] are read before the handler runs, and again after it.
//! 3. Each resource gets a line with the values that differ, and with its outcome in the [`responses`].
//!
//! Rules:
//! - A line has only values that the broker has stored, because a refused request may hold a secret.
//!   Checked by `every_change_leaves_one_line_without_secrets`.
//! - A request whose client leaves may still take effect, so it is logged with the outcome `unknown`.

mod commands;
mod commits;
mod requests;
mod responses;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sq_protocol::table::{AnyRequest, AnyResponse};
use sq_security::{Session, audit, audit_resource};

use super::Started;
use crate::broker::Broker;
pub(crate) use commits::Commits;
use responses::{Outcome, Outcomes};
use values::{Aspect, Values};

/// What a request asks for.
struct Change {
    action: &'static str,
    /// By name. They all have the aspect.
    resources: Vec<String>,
    /// By topic. Only those that the request names are read, because a topic may have thousands.
    partitions: BTreeMap<String, BTreeSet<i32>>,
    aspect: Aspect,
    /// The options of an admin command.
    command: Option<commands::Command>,
}

/// A change in progress.
pub(crate) struct Audit {
    broker: Arc<Broker>,
    session: Arc<Session>,
    change: Change,
    /// For each resource that has no line yet.
    before: Vec<Values>,
}

/// `None` for a request that changes nothing.
pub(crate) async fn begin(
    broker: &Arc<Broker>,
    session: &Arc<Session>,
    continues_commits: bool,
    request: &AnyRequest,
) -> Option<Box<Audit>> {
    let mut change = requests::change(broker, session, continues_commits, request)?;
    let reading = Box::pin(async move {
        change.resources.sort_unstable();
        change.resources.dedup();
        let before = change.read_values(broker).await;
        // Every transactional producer starts that way, and changes nothing of note unless it aborts.
        let is_idle =
            matches!(change.aspect, Aspect::OpenTransaction) && before.iter().all(Values::is_empty);
        (!is_idle).then(|| {
            Box::new(Audit {
                broker: Arc::clone(broker),
                session: Arc::clone(session),
                change,
                before,
            })
        })
    });
    reading.await
}

impl Audit {
    /// Writes the lines before the client gets the response.
    pub(crate) async fn follow(self: Box<Self>, started: Started) -> Started {
        match started {
            Started::Ready(response) => Started::Ready(self.finish(response).await),
            Started::Deferred(response) => Started::Deferred(self.after(response)),
            Started::Concurrent(response) => Started::Concurrent(self.after(response)),
            queued @ Started::Queued(_) => queued,
        }
    }

    fn after(self: Box<Self>, response: super::Answering) -> super::Answering {
        Box::pin(async move {
            let (response, memory) = response.await;
            (self.finish(response).await, memory)
        })
    }

    async fn finish(mut self: Box<Self>, response: AnyResponse) -> AnyResponse {
        let outcomes = Outcomes::of(&response, self.change.command.as_ref());
        let after = self.change.read_values(&self.broker).await;
        let before = std::mem::take(&mut self.before);
        for ((name, old), new) in self.change.resources.iter().zip(before).zip(after) {
            self.write(
                name,
                &outcomes.for_resource(name),
                values::differences(old, new),
            );
        }
        values::note_user(&self.broker, &response, self.session.principal.as_str()).await;
        response
    }

    fn write(&self, name: &str, outcome: &Outcome, (old, new): (String, String)) {
        let (action, session) = (self.change.action, &*self.session);
        let resource = &*audit_resource(self.change.aspect.kind(), name);
        let new = self
            .change
            .command
            .as_ref()
            .map_or(new, |command| command.options.clone());
        match outcome {
            Outcome::Pending => {}
            // Its handler has written a line for each setting, ACL or user.
            Outcome::Done if matches!(self.change.aspect, Aspect::InHandler) => {}
            Outcome::Done => audit!(info, session, "ok", action, resource, old, new),
            Outcome::Unknown => audit!(info, session, "unknown", action, resource, old, new),
            Outcome::Failed(error) => {
                let event = (session.principal.as_str(), action, resource);
                if let Some(left_out) = self.broker.security.admit_failure(event) {
                    audit!(
                        info, session, "failed", action, resource, old, new, error, left_out
                    );
                }
            }
        }
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        for (name, old) in self.change.resources.iter().zip(&self.before) {
            let values = values::differences(old.clone(), Values::new());
            self.write(name, &Outcome::Unknown, values);
        }
    }
}
