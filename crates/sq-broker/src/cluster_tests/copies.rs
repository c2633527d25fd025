//! Nothing keeps an earlier state that a change would have to copy.

use kafka_protocol::messages as kafka;
use kafka_protocol::messages::alter_user_scram_credentials_request::ScramCredentialUpsertion;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use sq_security::Principal;

use super::*;
use crate::handlers::security::{acls, users};
use crate::topics::Alteration;

fn root() -> sq_security::Session {
    let mut session = sq_security::Session::anonymous(([127, 0, 0, 1], 0).into());
    session.principal = Principal::user("root");
    session
}

/// Sets a user's password, adds an ACL and alters a topic, all called `name`.
async fn change(broker: &TestBroker, name: &str, salt: &'static str) {
    let by = root();
    let user = ScramCredentialUpsertion::default()
        .with_name(text(name))
        .with_mechanism(1)
        .with_iterations(4096)
        .with_salt(salt.into())
        .with_salted_password(vec![0; 32].into());
    let request = kafka::AlterUserScramCredentialsRequest::default().with_upsertions(vec![user]);
    assert_eq!(
        users::alter(broker, &by, &request).await.results[0].error_code,
        0
    );

    let acl = AclCreation::default()
        .with_resource_type(2)
        .with_resource_name(text(name))
        .with_resource_pattern_type(3)
        .with_principal(text("User:u"))
        .with_host(text("*"))
        .with_operation(3)
        .with_permission_type(3);
    let request = kafka::CreateAclsRequest::default().with_creations(vec![acl]);
    assert_eq!(
        acls::create(broker, &by, &request).await.results[0].error_code,
        0
    );

    let created = broker.topics.create(new_topic(name)).await.unwrap();
    let grow = Alteration::PartitionCount(9, Vec::new());
    broker
        .topics
        .alter(created.record.id, grow, false)
        .await
        .unwrap();
}

/// Where the first entry of each collection lies. A copy would move it.
fn addresses(broker: &TestBroker) -> [usize; 4] {
    fn of<T>(entry: Option<&T>) -> usize {
        std::ptr::from_ref(entry.unwrap()).addr()
    }
    let (state, topics) = (broker.meta.state(), broker.topics.current());
    let names = state.access().acls_of("User:u").next();
    [
        of(state.brokers().next()),
        of(topics.by_name("a")),
        of(state.access().credentials().values().next()),
        of(names),
    ]
}

#[tokio::test(start_paused = true)]
async fn changes_copy_nothing() {
    let mut cluster = Cluster {
        settings: "security.authorization = true",
        ..Cluster::default()
    };
    cluster.boot(&[1]).await;
    let broker = &cluster.brokers[&1];
    change(broker, "a", "1").await;
    // The coordinator now remembers which topics and ACLs it has seen.
    broker
        .coordinator
        .submit("g", |_, _| ())
        .await
        .response()
        .await
        .unwrap();
    pass(5).await;

    let before = addresses(broker);
    change(broker, "b", "2").await;
    assert_eq!(addresses(broker), before);
    let filter = DeleteAclsFilter::default()
        .with_resource_type_filter(2)
        .with_resource_name_filter(Some(text("b")))
        .with_principal_filter(Some(text("User:u")))
        .with_host_filter(None)
        .with_operation(1)
        .with_permission_type(1);
    let request = kafka::DeleteAclsRequest::default().with_filters(vec![filter]);
    let deleted = acls::delete(broker, &root(), &request).await;
    assert_eq!(deleted.filter_results[0].matching_acls.len(), 1);
    assert_eq!(broker.security.access().acl_count(), 1);
    assert_eq!(addresses(broker), before);
}
