//! `DescribeUserScramCredentials` and `AlterUserScramCredentials` (KIP-554).

use std::collections::BTreeMap;

use kafka_protocol::messages as kafka;
use kafka_protocol::messages::alter_user_scram_credentials_request::ScramCredentialUpsertion as Upsertion;
use kafka_protocol::messages::alter_user_scram_credentials_response::AlterUserScramCredentialsResult;
use kafka_protocol::messages::describe_user_scram_credentials_response::{
    CredentialInfo, DescribeUserScramCredentialsResult,
};
use sq_meta::{AccessChange, AccessControl, Credential, DecoyKey};
use sq_protocol::ResponseError::{
    DuplicateResource, PolicyViolation, ResourceNotFound, UnacceptableCredential,
    UnknownServerError, UnsupportedSaslMechanism,
};
use sq_security::sasl::scram::{ITERATIONS, ScramHash};
use sq_security::sasl::secure_random;
use sq_security::{Session, audit_resource, stored_credential};

use super::{catch_up, check_capacity, check_length, commit};
use crate::broker::Broker;
use crate::handlers::admin::{Refusal, distinct, error_fields};
use crate::handlers::text;

/// A mechanism's code and its new credential; `None` deletes it.
type Edit<'a> = (i8, Option<&'a Upsertion>);

pub(crate) async fn describe(
    broker: &Broker,
    request: &kafka::DescribeUserScramCredentialsRequest,
) -> kafka::DescribeUserScramCredentialsResponse {
    broker.topics.catch_up().await;
    let access = broker.security.access();
    let mut users: Vec<_> = request
        .users
        .iter()
        .flatten()
        .map(|user| user.name.as_str())
        .collect();
    if users.is_empty() {
        users.extend(access.credentials().keys().map(|(user, _)| user.as_str()));
        users.dedup();
    }
    let results = distinct(users, |user| *user)
        .into_iter()
        .map(|(user, unique)| {
            let info = |hash| {
                let iterations = stored_credential(&access, user, hash)?
                    .iterations
                    .cast_signed();
                Some(
                    CredentialInfo::default()
                        .with_mechanism(hash as i8)
                        .with_iterations(iterations),
                )
            };
            let infos: Vec<_> = ScramHash::ALL.into_iter().filter_map(info).collect();
            let mut result = DescribeUserScramCredentialsResult::default().with_user(text(user));
            (result.error_code, result.error_message) = error_fields(match unique {
                Err((_, message)) => Err((DuplicateResource, message)),
                Ok(()) if infos.is_empty() => {
                    Err((ResourceNotFound, "the user does not exist".into()))
                }
                Ok(()) => Ok(()),
            });
            if result.error_code == 0 {
                result.credential_infos = infos;
            }
            result
        });
    kafka::DescribeUserScramCredentialsResponse::default()
        .with_error_message(None)
        .with_results(results.collect())
}

pub(crate) async fn alter(
    broker: &Broker,
    by: &Session,
    request: &kafka::AlterUserScramCredentialsRequest,
) -> kafka::AlterUserScramCredentialsResponse {
    let caught_up = catch_up(broker).await;
    let access = broker.security.access();
    let mut edits = BTreeMap::<&str, Vec<Edit<'_>>>::new();
    for deletion in &request.deletions {
        edits
            .entry(&deletion.name)
            .or_default()
            .push((deletion.mechanism, None));
    }
    for new in &request.upsertions {
        edits
            .entry(&new.name)
            .or_default()
            .push((new.mechanism, Some(new)));
    }
    let (mut changes, mut outcomes) = (Vec::new(), Vec::new());
    for (user, edits) in edits {
        tokio::task::consume_budget().await;
        let mut planned = caught_up
            .clone()
            .and_then(|()| plan(&access, changes.len(), user, edits));
        if let Ok(changes) = &planned
            && let Err(refusal) = check_bootstrap_user(broker, by, user, changes).await
        {
            planned = Err(refusal);
        }
        outcomes.push((user, planned.map(|planned| changes.extend(planned))));
    }
    let has_decoy_key = access.decoy_key().is_some();
    // While it is held, the commit would copy the credentials.
    drop(access);
    let committed = async {
        if !changes.is_empty() && !has_decoy_key {
            let key = secure_random().map_err(|error| (UnknownServerError, error.to_string()))?;
            changes.push(AccessChange::InitDecoyKey(DecoyKey(u128::from_be_bytes(
                key,
            ))));
        }
        commit(broker, changes).await
    }
    .await;
    let results = outcomes.into_iter().map(|(user, outcome)| {
        let outcome = outcome.and(committed.clone()).inspect(|()| {
            sq_security::audit!(
                info,
                by,
                "ok",
                "changed a user's credentials",
                resource = audit_resource("user", user)
            );
        });
        let mut result = AlterUserScramCredentialsResult::default().with_user(text(user));
        (result.error_code, result.error_message) = error_fields(outcome);
        result
    });
    kafka::AlterUserScramCredentialsResponse::default().with_results(results.collect())
}

/// A bootstrap password would go on working, so its user may only store that same password.
async fn check_bootstrap_user(
    broker: &Broker,
    by: &Session,
    user: &str,
    changes: &[AccessChange],
) -> Result<(), Refusal> {
    let (security, me) = (&broker.security, broker.meta.broker());
    let other = broker
        .meta
        .applied()
        .brokers_with_bootstrap_user(user)
        .find(|id| *id != me);
    let Some(id) = security.is_bootstrap_user(user).then_some(me).or(other) else {
        return Ok(());
    };
    let mut is_same = false;
    for change in changes {
        if let AccessChange::SetCredential {
            mechanism,
            credential: Some(new),
            ..
        } = change
            && let Some(hash) = hash_of(*mechanism)
        {
            is_same = security
                .has_bootstrap_password((by.peer.ip(), user), hash, new)
                .await;
            if !is_same {
                break;
            }
        }
    }
    let message = format!(
        "broker {} has this user's password in security.bootstrap_password_file or security.bootstrap_password, \
         where it would go on working; change or remove it there, and restart the broker",
        id.0
    );
    is_same.then_some(()).ok_or((PolicyViolation, message))
}

fn hash_of(mechanism: i8) -> Option<ScramHash> {
    ScramHash::ALL
        .into_iter()
        .find(|hash| *hash as i8 == mechanism)
}

/// Validates one user's edits. `pending` counts the changes planned for other users.
fn plan(
    access: &AccessControl,
    pending: usize,
    user: &str,
    edits: Vec<Edit<'_>>,
) -> Result<Vec<AccessChange>, Refusal> {
    check_length("user name", user.len()).map_err(|message| (UnacceptableCredential, message))?;
    if matches!(user, "*" | "ANONYMOUS") || user.contains(char::is_control) {
        return Err((
            UnacceptableCredential,
            "the user name is reserved or has control characters".into(),
        ));
    }
    let set = |mechanism, credential| AccessChange::SetCredential {
        user: user.to_owned(),
        mechanism,
        credential,
    };
    let (mut changes, mut ends_password) = (Vec::new(), false);
    let mut others = Vec::from(ScramHash::ALL);
    for ((mechanism, new), unique) in distinct(edits, |edit| edit.0) {
        unique.map_err(|(_, message)| (DuplicateResource, message))?;
        let hash = hash_of(mechanism)
            .ok_or((UnsupportedSaslMechanism, "unknown SCRAM mechanism".into()))?;
        let old = stored_credential(access, user, hash);
        if old.is_none() {
            new.ok_or((ResourceNotFound, "the credential does not exist".into()))?;
            check_capacity(
                "credentials",
                access.credentials().len() + pending + changes.len() + 1,
            )?;
        }
        let credential = new
            .map(|new| credential(hash, new))
            .transpose()
            .map_err(|message| (UnacceptableCredential, message))?;
        ends_password |= old.is_some() && old != credential.as_ref();
        others.retain(|other| *other != hash);
        changes.push(set(mechanism, credential));
    }
    // The other mechanism would go on taking the old password.
    others.retain(|hash| ends_password && stored_credential(access, user, *hash).is_some());
    changes.extend(others.into_iter().map(|hash| set(hash as i8, None)));
    Ok(changes)
}

fn credential(hash: ScramHash, new: &Upsertion) -> Result<Credential, String> {
    check_length("salt", new.salt.len())?;
    let iterations = new.iterations.cast_unsigned();
    if !ITERATIONS.contains(&iterations) {
        return Err(format!(
            "iterations must be {} to {}",
            ITERATIONS.start(),
            ITERATIONS.end()
        ));
    }
    if new.salted_password.len() != hash.output_bytes() {
        return Err(format!(
            "the salted password must have {} bytes",
            hash.output_bytes()
        ));
    }
    Ok(hash.credential(&new.salted_password, &new.salt, iterations))
}
