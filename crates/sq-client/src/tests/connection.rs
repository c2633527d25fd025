//! One connection: versions, sessions, timeouts and bad responses.

use std::io::{Cursor, ErrorKind};
use std::time::Duration;

use kafka_protocol::messages::{
    ApiKey, ListGroupsRequest, MetadataRequest, MetadataResponse, SaslAuthenticateResponse,
    SaslHandshakeResponse,
};
use sq_protocol::FrameError;
use sq_security::Mechanism;

use super::network::{Brokers, Received, Reply, TIMEOUT, address};
use crate::{BlockingTransport, ClientError, Connection, Login};

async fn ask(brokers: &Brokers) -> Result<MetadataResponse, ClientError> {
    let mut connection = Connection::open(&brokers.dialer(), &address(1)).await?;
    connection.call(&MetadataRequest::default()).await
}

/// The error of a request whose valid response `change` has spoiled.
fn error_after(change: fn(Vec<u8>) -> Reply) -> ClientError {
    let brokers = Brokers::new(move |request| change(request.frame(&MetadataResponse::default())));
    let error = brokers.run(ask(&brokers)).unwrap_err();
    assert_eq!(brokers.clock.elapsed(), Duration::ZERO);
    error
}

#[test]
fn requests_use_the_highest_common_version() {
    let brokers = Brokers::new(|request| request.reply(&MetadataResponse::default()));
    let error = brokers.run(async {
        let mut connection = Connection::open(&brokers.dialer(), &address(1)).await?;
        connection.call(&MetadataRequest::default()).await?;
        connection.call_in(&MetadataRequest::default(), 4).await?;
        connection.call(&ListGroupsRequest::default()).await
    });
    assert!(matches!(
        error,
        Err(ClientError::NoCommonVersion { api_key: 16, .. })
    ));
    assert_eq!(
        brokers.state.lock().requests,
        [(1, ApiKey::Metadata, 9), (1, ApiKey::Metadata, 4)]
    );
}

#[test]
fn connecting_and_waiting_time_out_on_the_given_clock() {
    for unreachable in [vec![], vec![1]] {
        let brokers = Brokers::new(|_| Reply::Nothing);
        brokers.state.lock().unreachable = unreachable;
        let error = brokers.run(ask(&brokers)).unwrap_err();
        assert_eq!(error.to_string(), "b1:9092 did not answer within 10s");
        assert_eq!(brokers.clock.elapsed(), TIMEOUT);
    }
}

#[test]
fn a_closed_connection_is_reported() {
    let error = error_after(|_| Reply::SendAndClose(Vec::new()));
    assert!(matches!(error, ClientError::Closed { .. }), "{error}");
}

#[test]
fn a_truncated_response_is_reported() {
    let error = error_after(|frame| Reply::SendAndClose(frame[..6].to_vec()));
    let ClientError::Connection { source, .. } = error else {
        panic!("{error}");
    };
    assert!(matches!(source, FrameError::Truncated { have: 6, .. }));

    // A whole frame that holds only the correlation id.
    let error = error_after(|frame| Reply::Send([&[0, 0, 0, 4], &frame[4..8]].concat()));
    assert!(matches!(error, ClientError::NotKafka { .. }), "{error}");
}

#[test]
fn an_oversized_response_is_refused_by_its_length() {
    let error = error_after(|_| Reply::Send(vec![0x40, 0, 0, 1]));
    let ClientError::Connection { source, .. } = error else {
        panic!("{error}");
    };
    assert!(matches!(source, FrameError::TooLarge { .. }));
}

#[test]
fn the_response_to_another_request_is_refused() {
    let error = error_after(|mut frame| {
        frame[7] += 1;
        Reply::Send(frame)
    });
    let message = error.to_string();
    assert!(message.ends_with("unexpected correlation id"), "{message}");
}

#[test]
fn a_tls_alert_names_the_remedy() {
    let error = error_after(|_| Reply::SendAndClose(vec![0x15, 3, 3, 0, 2, 2, 50]));
    let message = error.to_string();
    assert!(message.contains("this is a TLS listener"), "{message}");
}

#[test]
fn a_session_is_renewed_after_half_its_lifetime() {
    let brokers = Brokers::new(|request: &Received| match request.api {
        ApiKey::SaslHandshake => request.reply(&SaslHandshakeResponse::default()),
        ApiKey::SaslAuthenticate => {
            request.reply(&SaslAuthenticateResponse::default().with_session_lifetime_ms(60_000))
        }
        _ => request.reply(&MetadataResponse::default()),
    });
    let mut dialer = brokers.dialer();
    dialer.credentials.sasl = Some(Login {
        mechanism: Mechanism::Plain,
        username: "al".to_owned(),
        password: "secret".to_owned(),
        tokens: None,
    });
    brokers.run(async {
        let mut connection = Connection::open(&dialer, &address(1)).await.unwrap();
        for (seconds, logins) in [(29, 1), (1, 2), (29, 2), (1, 3)] {
            brokers.clock.advance(Duration::from_secs(seconds));
            connection.call(&MetadataRequest::default()).await.unwrap();
            assert_eq!(brokers.asked(ApiKey::SaslAuthenticate).len(), logins);
        }
        assert!(!format!("{connection:?}").contains("secret"));
    });
}

#[test]
fn a_blocking_transport_reads_pipelined_responses_into_one_buffer() {
    let stream = |bytes: &[u8]| BlockingTransport::new(Cursor::new(bytes.to_vec()));
    let mut transport = stream(b"\0\0\0\x03abc\0\0\0\x01d\0\0\0\x02e");
    let first = transport.receive().unwrap();
    let buffer = first.as_ptr();
    assert_eq!(first, b"abc");
    let second = transport.receive().unwrap();
    assert_eq!((second, second.as_ptr()), (&b"d"[..], buffer));
    let truncated = transport.receive().unwrap_err();
    assert_eq!(truncated.kind(), ErrorKind::UnexpectedEof);
    let oversized = stream(&[0xff; 4]).receive().unwrap_err();
    assert_eq!(oversized.kind(), ErrorKind::InvalidData);
}

#[tokio::test]
async fn an_own_api_is_sent_in_the_version_that_the_broker_lists() {
    use sq_protocol::admin::cluster::{AdminCommand, ClusterAdminRequest};

    for (lists_own_apis, version) in [(false, 0), (true, 1)] {
        let brokers = Brokers::new(|_| Reply::Nothing);
        brokers.state.lock().lists_own_apis = lists_own_apis;
        let dialer = brokers.dialer();
        let mut connection = Connection::open(&dialer, &address(1)).await.unwrap();
        let request = ClusterAdminRequest::of(&AdminCommand::Status);
        let response = connection.call(&request).await.unwrap();
        assert_eq!(response.result::<i16>().unwrap(), version);
    }
}
