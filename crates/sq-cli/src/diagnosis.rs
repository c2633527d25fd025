//! Finds out whether a command failed because its broker serves nobody, or needs a login.
//!
//! The protocol has no error for either: the broker closes the connection, or a request times out.
//!
//! 1. A command records the broker that it connected to.
//! 2. If it fails, that broker is asked for metadata. An answer with a controller ends the search.
//! 3. Otherwise it is asked for its status, which sq gives without a quorum, but not without a login.

use std::time::Duration;

use kafka_protocol::messages::MetadataRequest;
use sq_client::{ClientError, Connection, Dialer};
use sq_config::HostPort;
use sq_protocol::admin::cluster::{AdminCommand, ClusterAdminRequest, ClusterStatus, Readiness};

/// A broker may wait four seconds for its peers before it gives its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

const NOT_SERVING: &str = "the broker may be starting, waiting for other brokers to form a cluster, \
    hung, or at its connection limit; check the address and the broker's log";
const NEEDS_LOGIN: &str =
    "this listener requires a SASL login; pass --sasl-username, --command-config or --profile";
const NO_STATUS: &str = "the broker cannot reach a controller; ask an administrator to check that a \
    majority of the voters is running";

/// The outcome of an attempt to connect.
pub(crate) enum Contact {
    Connected(HostPort, Box<Dialer>),
    Unanswered,
}

impl Contact {
    pub(crate) fn of(dialer: &Dialer, outcome: Result<&HostPort, &ClientError>) -> Option<Self> {
        match outcome {
            Ok(address) => Some(Self::Connected(address.clone(), dialer.clone().into())),
            Err(error) if is_closed(error) || matches!(error, ClientError::Timeout { .. }) => {
                Some(Self::Unanswered)
            }
            // It names its cause, and a refused login must not be repeated.
            Err(_) => None,
        }
    }

    /// The cause of a command's failure, if that lies in the broker's state.
    pub(crate) async fn cause(self) -> Option<String> {
        match self {
            Self::Connected(address, dialer) => Box::pin(find_cause(&address, *dialer)).await,
            Self::Unanswered => Some(NOT_SERVING.to_owned()),
        }
    }
}

fn is_closed(error: &ClientError) -> bool {
    use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    match error {
        ClientError::Closed { .. } => true,
        ClientError::Connection {
            source: sq_protocol::FrameError::Io(error),
            ..
        } => matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof),
        _ => false,
    }
}

async fn find_cause(address: &HostPort, mut dialer: Dialer) -> Option<String> {
    dialer.timeout = dialer.timeout.min(STATUS_TIMEOUT);
    let request = MetadataRequest::default().with_topics(Some(Vec::new()));
    let mut connection = Connection::open(&dialer, address).await.ok()?;
    let was_closed = match connection.call(&request).await {
        Ok(metadata) if metadata.controller_id.0 < 0 => false,
        Err(error) if is_closed(&error) => true,
        _ => return None,
    };
    drop(connection);
    dialer.timeout = STATUS_TIMEOUT;
    let mut connection = Connection::open(&dialer, address).await.ok()?;
    let request = ClusterAdminRequest::of(&AdminCommand::Status);
    let status = match connection.call(&request).await {
        Ok(response) => response.result::<ClusterStatus>(),
        Err(error) => {
            let needs_login = was_closed && is_closed(&error) && dialer.credentials.sasl.is_none();
            return needs_login.then(|| NEEDS_LOGIN.to_owned());
        }
    };
    // The user may not describe the cluster.
    let Ok(status) = status else {
        return Some(NO_STATUS.to_owned());
    };
    if let Some(cause) = missing_controller(&status) {
        return Some(cause);
    }
    let request = ClusterAdminRequest::of(&AdminCommand::Readiness);
    let readiness: Readiness = connection.call(&request).await.ok()?.result().ok()?;
    (was_closed && !readiness.ready).then(|| {
        let (id, reason) = (status.reported_by, readiness.reason);
        format!("broker {id} serves no clients: {reason}; connect to another broker")
    })
}

/// Why the broker has no controller, and what to do about it.
pub(crate) fn missing_controller(status: &ClusterStatus) -> Option<String> {
    const REMEDY: &str = "If they are running, check the network between the brokers, and connect to \
        one of them. If they are gone for good, see \"Recovering the quorum\" in sq/docs/recovery.md";
    if status.standalone || status.controller.is_some() {
        return None;
    }
    let voters = || status.brokers.iter().filter(|b| b.voter == Some(true));
    let silent = voters().filter(|voter| voter.reachable == Some(false));
    let silent: Vec<_> = silent
        .map(|voter| {
            let address = voter.address.as_deref().unwrap_or("no address");
            format!("broker {} ({})", voter.id, address.escape_debug())
        })
        .collect();
    let count = voters().count();
    let (answering, majority) = (count - silent.len(), count / 2 + 1);
    // An older broker does not list the voters.
    let detail = if count == 0 {
        format!("which needs a majority of the voters. Start the stopped brokers. {REMEDY}")
    } else if answering < majority {
        format!(
            "because it reaches {answering} of {count} voters and the quorum needs {majority}. Start {}. {REMEDY}",
            silent.join(", ")
        )
    } else {
        "although a majority of the voters answers. Try again in a few seconds. If this lasts, look \
         in their logs for a disk or network fault"
            .to_owned()
    };
    let id = status.reported_by;
    Some(format!("broker {id} cannot reach a controller, {detail}"))
}

#[test]
fn the_advice_depends_on_which_voters_answer() {
    use serde_json::json;
    let advice = |controller: Option<u32>, answers: &[Option<bool>]| {
        let brokers = answers.iter().zip(1..).map(|(reachable, id): (_, u32)| {
            json!({
                "id": id, "address": format!("b{id}:1"), "state": "active", "leaders": 0,
                "segments": 0, "voter": reachable.map(|_| true), "reachable": reachable,
            })
        });
        let status = json!({
            "cluster_id": "c", "standalone": false, "reported_by": 1, "controller": controller,
            "brokers": brokers.collect::<Vec<_>>(),
        });
        missing_controller(&serde_json::from_value(status).unwrap())
    };
    let (up, down) = (Some(true), Some(false));
    assert_eq!(advice(Some(1), &[up]), None);
    for (answers, part) in [
        (
            [up, down, None, down],
            "1 of 3 voters and the quorum needs 2. Start broker 2 (b2:1), broker 4 (b4:1).",
        ),
        ([up, up, down, None], "Try again"),
        ([None; 4], "Start the stopped brokers"),
    ] {
        let text = advice(None, &answers).unwrap();
        assert!(text.contains(part), "{text}");
    }
}
