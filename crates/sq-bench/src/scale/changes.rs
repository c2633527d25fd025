//! The cost of one metadata change on a standalone broker, by how much is stored.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use kafka_protocol::messages::alter_user_scram_credentials_request::ScramCredentialUpsertion;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::{AlterUserScramCredentialsRequest, CreateAclsRequest};

use super::{Bench, growth};
use crate::stats::median;
use crate::table::{Row, Unit};
use crate::time::{now, sleep};
use crate::wire::Connection;

const AUTHORIZATION: &str = "[security]\nauthorization = true\nsuper_users = ['User:ANONYMOUS']\n";
const SAMPLES: u32 = 500;
/// The users or ACLs of one request.
const BATCH: u32 = 1000;

type Store = fn(&mut Connection, Range<u32>) -> Result<()>;
type Change = fn(&mut Connection, u32) -> Result<()>;

pub(super) fn one_of_many(bench: &Bench) -> Result<Vec<Row>> {
    let kinds: [(_, _, Store, Change); 3] = [
        ("topic", 1000, create_topics, |connection, n| {
            connection.alter_topic("topic-0", "delete.retention.ms", &n.to_string())
        }),
        ("user", 10_000, set_users, |c, n| set_users(c, n..n + 1)),
        ("ACL", 10_000, add_acls, |c, n| add_acls(c, n..n + 1)),
    ];
    let rows = kinds.into_iter().map(|(kind, few, store, change)| {
        let cost_us = |stored: u32| {
            bench.with_broker(AUTHORIZATION, |broker| {
                let mut connection = Connection::open(broker.address())?;
                for first in (0..stored).step_by(BATCH as usize) {
                    store(&mut connection, first..first + BATCH)?;
                }
                // New partitions open in the background.
                sleep(Duration::from_secs(2));
                let samples = (stored..stored + SAMPLES).map(|n| {
                    let began = now();
                    change(&mut connection, n).map(|()| (now() - began).as_secs_f64() * 1e6)
                });
                Ok(median(samples.collect::<Result<Vec<_>>>()?))
            })
        };
        let name = format!("one {kind} change, p50: {} stored / {few}", 10 * few);
        let costs = [cost_us(few)?, cost_us(10 * few)?];
        Ok(growth(name, costs, Unit::Microseconds, 1.5))
    });
    rows.collect()
}

pub(super) fn creation(bench: &Bench) -> Result<Vec<Row>> {
    let time_ms = |count| {
        bench.with_broker("", |broker| {
            let (mut connection, began) = (Connection::open(broker.address())?, now());
            create_topics(&mut connection, 0..count)?;
            Ok((now() - began).as_secs_f64() * 1e3)
        })
    };
    let (name, times) = (
        "creating topics one by one: 10000 / 1000",
        [time_ms(1000)?, time_ms(10_000)?],
    );
    Ok(vec![growth(name, times, Unit::Milliseconds, 12.0)])
}

fn create_topics(connection: &mut Connection, mut numbers: Range<u32>) -> Result<()> {
    numbers.try_for_each(|n| connection.create_topic(&format!("topic-{n}"), 1, &[]))
}

fn set_users(connection: &mut Connection, numbers: Range<u32>) -> Result<()> {
    let users = numbers.map(|n| {
        ScramCredentialUpsertion::default()
            .with_name(format!("user-{n}").into())
            .with_mechanism(1)
            .with_iterations(4096)
            .with_salt(vec![1; 32].into())
            .with_salted_password(vec![2; 32].into())
    });
    let request = AlterUserScramCredentialsRequest::default().with_upsertions(users.collect());
    let results = connection.call(&request, 0)?.results;
    let failed = results.iter().find(|result| result.error_code != 0);
    ensure!(failed.is_none(), "a user was not set: {failed:?}");
    Ok(())
}

/// Allows one principal to read each topic.
fn add_acls(connection: &mut Connection, numbers: Range<u32>) -> Result<()> {
    let acls = numbers.map(|n| {
        AclCreation::default()
            .with_resource_type(2)
            .with_resource_name(format!("topic-{n}").into())
            .with_resource_pattern_type(3)
            .with_principal("User:reader".into())
            .with_host("*".into())
            .with_operation(3)
            .with_permission_type(3)
    });
    let request = CreateAclsRequest::default().with_creations(acls.collect());
    let results = connection.call(&request, 2)?.results;
    let failed = results.iter().find(|result| result.error_code != 0);
    ensure!(failed.is_none(), "an ACL was not added: {failed:?}");
    Ok(())
}
