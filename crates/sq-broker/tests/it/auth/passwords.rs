//! A password that was changed or deleted works nowhere.

use sq_security::sasl::scram::ScramHash;

use super::{ADMIN_PASSWORD, Mechanism, PASSWORD, Secured};
use crate::support::Client;

/// Changes or deletes one credential, as an admin client does. Returns the error code.
pub(super) async fn set(
    admin: &mut Client,
    user: &'static str,
    code: i8,
    password: Option<&str>,
) -> i16 {
    let request = if let Some(password) = password {
        let hash = ScramHash::ALL.into_iter().find(|hash| *hash as i8 == code);
        let new = message!(
            alter_user_scram_credentials_request::ScramCredentialUpsertion {
                name: user.into(),
                mechanism: code,
                iterations: 4096,
                salt: "salt".into(),
                salted_password: hash
                    .unwrap()
                    .salted_password(password, b"salt", 4096)
                    .into(),
            }
        );
        message!(AlterUserScramCredentialsRequest {
            upsertions: vec![new]
        })
    } else {
        let old = message!(
            alter_user_scram_credentials_request::ScramCredentialDeletion {
                name: user.into(),
                mechanism: code,
            }
        );
        message!(AlterUserScramCredentialsRequest {
            deletions: vec![old]
        })
    };
    admin.call(0, &request).await.results[0].error_code
}

/// Whether SCRAM-SHA-512, SCRAM-SHA-256 and PLAIN take it.
async fn works(broker: &Secured, user: &str, password: &str) -> Vec<bool> {
    let mut all = Vec::new();
    for mechanism in Mechanism::ALL {
        all.push(broker.log_in(*mechanism, user, password).await.is_ok());
    }
    all
}

#[tokio::test]
async fn an_old_password_works_with_no_mechanism() {
    let broker = Secured::start().await;
    let admin = &mut broker.admin().await;
    assert_eq!(set(admin, "checkout", 2, Some("new")).await, 0);
    assert_eq!(works(&broker, "checkout", PASSWORD).await, [false; 3]);
    // Kafka's tools need a request for each mechanism.
    assert_eq!(set(admin, "checkout", 1, Some("new")).await, 0);
    assert_eq!(works(&broker, "checkout", "new").await, [true; 3]);
    assert_eq!(set(admin, "checkout", 1, None).await, 0);
    assert_eq!(works(&broker, "checkout", "new").await, [false; 3]);
}

#[test]
fn the_bootstrap_password_cannot_be_replaced() {
    let broker = Secured::run(tempfile::tempdir().unwrap(), &[]);
    broker.sq("user add admin", ADMIN_PASSWORD).unwrap();
    for line in ["user add admin", "user delete admin"] {
        let error = broker.sq(line, "other").unwrap_err();
        assert!(
            error.contains("security.bootstrap_password_file"),
            "{error}"
        );
    }
}
