//! The refusals of brokers up to version 0.1.3, which send and read only sentences.
//!
//! These sentences must never change, and no other module may depend on them.

use sq_meta::BrokerId;

use super::lobby::{Intent, Newcomer};
use super::refusal::{Kind, Refusal};

const IS_BROKER: &str = " is broker ";
const NOT_BROKER: &str = ", not broker ";
const BELONGS_TO: &str = " belongs to cluster ";
const NOT: &str = ", not ";
const NOT_IN_A_CLUSTER: &str = " is not in a cluster yet: process ";

fn words(intent: Intent) -> &'static str {
    match intent {
        Intent::OnlyJoins => "waits to join one",
        Intent::MayFound => "may found one",
        Intent::Founds => "is about to found one",
        Intent::HasSeenCluster => "has seen one",
    }
}

pub(super) fn other_member(address: &str, id: BrokerId, wanted: u32) -> Refusal {
    Refusal {
        kind: Kind::OtherMember(id, address.to_owned()),
        message: format!("{address}{IS_BROKER}{id}{NOT_BROKER}{wanted}"),
    }
}

pub(super) fn other_cluster(address: &str, id: &str, wanted: &str) -> Refusal {
    Refusal {
        kind: Kind::OtherCluster(id.to_owned()),
        message: format!("{address}{BELONGS_TO}{id}{NOT}{}", wanted.escape_debug()),
    }
}

pub(super) fn newcomer(address: &str, own: Newcomer) -> Refusal {
    let intent = words(own.intent);
    Refusal {
        kind: Kind::Newcomer(own),
        message: format!("{address}{NOT_IN_A_CLUSTER}{} {intent}", own.incarnation),
    }
}

pub(super) fn read(message: &str) -> Kind {
    let member = || {
        let (address, ids) = message.split_once(IS_BROKER)?;
        Some(Kind::member(
            ids.split_once(NOT_BROKER)?.0.parse().ok()?,
            address,
        ))
    };
    let cluster = || {
        let (id, _) = message.split_once(BELONGS_TO)?.1.split_once(NOT)?;
        Some(Kind::OtherCluster(id.to_owned()))
    };
    let newcomer = || {
        let (incarnation, rest) = message.split_once(NOT_IN_A_CLUSTER)?.1.split_once(' ')?;
        Some(Kind::Newcomer(Newcomer {
            incarnation: incarnation.parse().ok()?,
            intent: Intent::ALL
                .into_iter()
                .find(|intent| words(*intent) == rest)?,
        }))
    };
    member()
        .or_else(cluster)
        .or_else(newcomer)
        .unwrap_or(Kind::Other)
}

#[test]
fn released_refusals_are_written_and_read() {
    let mut all = vec![
        (
            other_member("a:1", BrokerId(2), 3),
            "a:1 is broker 2, not broker 3".to_owned(),
        ),
        (
            other_cluster("a:1", "x", "y"),
            "a:1 belongs to cluster x, not y".to_owned(),
        ),
    ];
    let endings = [
        "waits to join one",
        "may found one",
        "is about to found one",
        "has seen one",
    ];
    for (intent, ending) in Intent::ALL.into_iter().zip(endings) {
        let own = Newcomer {
            incarnation: 7,
            intent,
        };
        let sentence = format!("[::1]:1 is not in a cluster yet: process 7 {ending}");
        assert_eq!(read(&format!("{sentence} more")), Kind::Other);
        all.push((newcomer("[::1]:1", own), sentence));
    }
    for (refusal, sentence) in all {
        assert_eq!(refusal.message, sentence);
        assert_eq!(read(&sentence), refusal.kind);
        assert_eq!(Kind::decode(&refusal.kind.encode()), refusal.kind);
    }
}
