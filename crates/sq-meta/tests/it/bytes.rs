//! Codec round trips and corrupt input.

use proptest::prelude::*;
use sq_meta::codec::{Damage, operation, snapshot};
use sq_meta::{Broker, BrokerId, MetaState, NewPartition, Operation, SealedBefore};

use crate::support::{Cluster, broker, ends_with, new_topic, segment};

/// A state with everything in it.
fn state() -> MetaState {
    let mut cluster = Cluster::new();
    let racked = Broker {
        rack: Some("a".to_owned()),
        ..broker(3)
    };
    cluster.must(&Operation::RegisterBroker(racked));
    let gone = vec![NewPartition::empty(BrokerId(2), segment(70, &[2]))];
    cluster.must(&Operation::CreateTopic(new_topic(9, "gone", gone)));
    let topic = new_topic(9, "gone", vec![]).id;
    cluster.must(&Operation::DeleteTopic { topic });
    cluster.must(&Operation::AllocateProducerIds { count: 1000 });
    cluster.must(&cluster.prepare(2, &[0, 2]));
    cluster.must(&cluster.seal(10, 2));
    cluster.must(&cluster.prepare(3, &[0, 3]));
    cluster.must(&cluster.begin());
    cluster.must(&cluster.elect(3, ends_with(20, 25), 4, &[1, 2, 3]));
    cluster.must(&cluster.advance(5));
    cluster.must(&cluster.prepare(5, &[3]));
    cluster.meta
}

fn commands() -> Vec<Operation> {
    let mut cluster = Cluster::new();
    let old = NewPartition {
        leader: BrokerId(1),
        log_start: 5,
        sealed: vec![SealedBefore {
            segment: segment(8, &[1]),
            base: 0,
            end: 10,
        }],
        active: segment(9, &[1, 2]),
        active_base: 10,
    };
    let topic = cluster.partition.topic;
    let mut commands = vec![
        Operation::RegisterBroker(broker(1)),
        Operation::CreateTopic(new_topic(4, "older", vec![old])),
        Operation::DeleteTopic { topic },
        Operation::ForgetDeleted {
            topic,
            broker: BrokerId(1),
        },
        Operation::AllocateProducerIds { count: 7 },
        Operation::SkipProducerIds { below: 9 },
        cluster.prepare(2, &[0, 1]),
        cluster.seal(3, 2),
        cluster.abandon(2),
        cluster.begin(),
        cluster.advance(3),
    ];
    cluster.must(&cluster.begin());
    commands.push(cluster.elect(2, ends_with(3, 5), 6, &[2]));
    commands
}

#[test]
fn a_snapshot_with_a_flipped_bit_or_wrong_length_is_refused() {
    let state = state();
    let bytes = snapshot::encode(&state);
    assert_eq!(snapshot::decode(&bytes), Ok(state));
    for bit in 0..bytes.len() * 8 {
        let mut bad = bytes.to_vec();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(snapshot::decode(&bad).is_err(), "bit {bit}");
    }
    for len in 0..bytes.len() {
        assert!(snapshot::decode(&bytes[..len]).is_err(), "cut at {len}");
    }
    let mut longer = bytes.to_vec();
    longer.push(0);
    assert!(snapshot::decode(&longer).is_err());
}

/// Fixes a snapshot's checksum.
fn sealed(mut bytes: Vec<u8>) -> Vec<u8> {
    let at = bytes.len() - 4;
    let crc = crc32fast::hash(&bytes[..at]);
    bytes[at..].copy_from_slice(&crc.to_be_bytes());
    bytes
}

#[test]
fn a_snapshot_with_an_unknown_version_or_invalid_state_is_refused() {
    let bytes = snapshot::encode(&state()).to_vec();
    let mut later = bytes.clone();
    let unknown = snapshot::NEWEST_VERSION + 1;
    later[4..6].copy_from_slice(&unknown.to_be_bytes());
    assert_eq!(
        snapshot::decode(&sealed(later)),
        Err(Damage::Version(unknown))
    );
    // With any byte changed and the checksum fixed, it decodes to a valid state or fails.
    let mut refused = 0;
    for at in 8..bytes.len() - 4 {
        for flip in [0x01, 0x80, 0xff] {
            let mut bad = bytes.clone();
            bad[at] ^= flip;
            match snapshot::decode(&sealed(bad.clone())) {
                Ok(state) => {
                    state.validate().unwrap();
                    assert_eq!(snapshot::encode(&state), sealed(bad), "byte {at}");
                }
                Err(_) => refused += 1,
            }
        }
    }
    assert!(refused > 100);
}

#[test]
fn commands_round_trip_and_truncated_ones_are_refused() {
    for given in commands() {
        let bytes = operation::encode(&given);
        assert_eq!(operation::decode(&bytes), Ok(given.clone()));
        for len in 0..bytes.len() {
            assert!(
                operation::decode(&bytes[..len]).is_err(),
                "{given:?} cut at {len}"
            );
        }
        let mut longer = bytes.to_vec();
        longer.push(0);
        assert!(operation::decode(&longer).is_err());
        for at in 0..bytes.len() {
            let mut bad = bytes.to_vec();
            bad[at] ^= 0xff;
            if let Ok(other) = operation::decode(&bad) {
                assert_eq!(operation::encode(&other), bad, "{given:?}, byte {at}");
            }
        }
    }
    let unknown = operation::encode(&Operation::RegisterBroker(broker(1)))[0] + 1;
    assert_eq!(
        operation::decode(&[unknown, 1]),
        Err(Damage::Version(unknown.into()))
    );
}

#[test]
fn a_count_larger_than_the_input_is_refused() {
    // Unchecked, twelve bytes could allocate 150 GB.
    let mut create = operation::encode(&commands()[1]).to_vec();
    let at = create.len() - (4 + 8 + 4 + (8 + 1 + 4) + 16 + (8 + 1 + 8) + 8) - 4;
    assert_eq!(create[at..at + 4], 1_u32.to_be_bytes());
    create[at..at + 4].copy_from_slice(&u32::MAX.to_be_bytes());
    assert_eq!(operation::decode(&create), Err(Damage::TooShort));
}

proptest! {
    #[test]
    fn decoders_never_panic(
        mut bytes in prop::collection::vec(any::<u8>(), 0..300),
        kind in 0_u8..14,
    ) {
        let _ = operation::decode(&bytes);
        let _ = snapshot::decode(&bytes);
        if bytes.len() >= 12 {
            bytes[..2].copy_from_slice(&[1, kind]);
            let _ = operation::decode(&bytes);
            bytes[..8].copy_from_slice(b"SQMS\0\x01\0\0");
            let _ = snapshot::decode(&sealed(bytes));
        }
    }
}

#[test]
fn every_operation_keeps_its_bytes() {
    for line in include_str!("operations.txt").lines() {
        let (hex, expected) = line.split_once(' ').unwrap();
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        let bytes: Vec<_> = (0..hex.len()).step_by(2).map(byte).collect();
        let decoded = operation::decode(&bytes).unwrap();
        assert_eq!(format!("{decoded:?}"), expected);
        assert_eq!(operation::encode(&decoded), bytes);
    }
}
