//! Recovery and rejection of damaged Raft storage.

use openraft::EntryPayload;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use sq_sim::{InMemoryFileSystem, Keep};
use sq_storage::journal::unjournaled;

use super::support::{DIR, Opened, Stop, block_on, entries, entry, id};
use crate::raft::record::{Body, Piece, Record};
use crate::raft::{
    Entry, JournalError, Membership, Node, NodeConfig, OpenError, Snapshot, SnapshotMeta,
    StoredMembership, VoteFileError, read,
};
use crate::state::operation::Operation;

#[test]
fn a_purge_survives_a_power_loss() {
    // The purge position must be durable, or a restart after compaction fails.
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        let mut node = Opened::on(&fs, 1).await;
        node.vote(1).await.unwrap();
        node.append(entries(1, 0..101)).await.unwrap();
        node.snapshot(80).await.unwrap();
        node.log.purge(id(1, 80)).await.unwrap();
        fs.power_loss(Keep::None);
        let mut node = Opened::on(&fs, 2).await;
        let state = node.log.get_log_state().await.unwrap();
        assert_eq!(state.last_purged_log_id, Some(id(1, 80)));
        assert_eq!(state.last_log_id, Some(id(1, 100)));
        let applied = node.store.applied_state().await.unwrap().0;
        assert_eq!(applied, Some(id(1, 80)));
        assert_eq!(node.machine.watch().borrow().next_producer_id(), 1_000_080);
    });
}

#[test]
fn an_acknowledged_truncation_survives_a_power_loss() {
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        let mut node = Opened::on(&fs, 1).await;
        node.append(entries(1, 1..11)).await.unwrap();
        node.vote(2).await.unwrap();
        node.log.truncate_after(Some(id(1, 5))).await.unwrap();
        fs.power_loss(Keep::None);
        let found = Opened::on(&fs, 2).await.durable().await;
        assert_eq!(found.vote.unwrap().leader_id.term, 2);
        assert_eq!(found.entries, entries(1, 1..6));
    });
}

/// A leader's snapshot up to entry 40.
async fn leaders_snapshot() -> Snapshot {
    let mut leader = Opened::on(&InMemoryFileSystem::new(2), 1).await;
    leader.append(entries(2, 0..50)).await.unwrap();
    leader.snapshot(40).await.unwrap();
    leader.store.get_current_snapshot().await.unwrap().unwrap()
}

async fn install(node: &mut Opened, snapshot: &Snapshot) -> std::io::Result<()> {
    let bytes = snapshot.snapshot.clone();
    node.store.install_snapshot(&snapshot.meta, bytes).await
}

#[test]
fn a_log_continues_after_a_snapshot_past_its_end() {
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        let snapshot = leaders_snapshot().await;
        let mut follower = Opened::on(&fs, 2).await;
        follower.vote(2).await.unwrap();
        follower.append(entries(1, 0..3)).await.unwrap();
        install(&mut follower, &snapshot).await.unwrap();
        follower.log.purge(id(2, 40)).await.unwrap();
        follower.append(entries(2, 41..43)).await.unwrap();
        fs.power_loss(Keep::None);
        let mut follower = Opened::on(&fs, 3).await;
        let found = follower.durable().await;
        assert_eq!(found.purged, Some(id(2, 40)));
        assert_eq!(found.entries, entries(2, 41..43));
        assert_eq!(
            follower.machine.watch().borrow().next_producer_id(),
            2_000_040
        );
    });
}

#[test]
fn a_crash_during_snapshot_install_keeps_the_log_or_the_snapshot() {
    // Regression: openraft purges up to a snapshot that is still being written. If the purge became durable first and
    // the power failed, the follower could not restart.
    block_on(async {
        let snapshot = leaders_snapshot().await;
        let (mut with_its_log, mut with_the_snapshot) = (0, 0);
        for stop in Stop::ALL {
            for at in 0.. {
                let fs = InMemoryFileSystem::new(at);
                let mut follower = Opened::on(&fs, 1).await;
                follower.vote(2).await.unwrap();
                follower.append(entries(1, 0..3)).await.unwrap();
                fs.crash_after(at);
                let purged = follower.log.purge(id(2, 40)).await;
                let installed = install(&mut follower, &snapshot).await;
                let is_whole = !fs.is_crashed();
                stop.strike(&fs);
                let mut follower = Opened::on(&fs, 2).await;
                let found = follower.durable().await;
                if found.snapshot.is_some() {
                    with_the_snapshot += 1;
                } else {
                    assert!(installed.is_err(), "{stop:?} at {at}");
                    assert_eq!(found.purged, None, "{stop:?} at {at}");
                    assert_eq!(found.entries, entries(1, 0..3), "{stop:?} at {at}");
                    with_its_log += 1;
                }
                // It is sent again.
                install(&mut follower, &snapshot).await.unwrap();
                follower.log.purge(id(2, 40)).await.unwrap();
                follower.append(entries(2, 41..43)).await.unwrap();
                let found = follower.durable().await;
                assert_eq!(found.purged, Some(id(2, 40)), "{stop:?} at {at}");
                assert_eq!(found.entries, entries(2, 41..43), "{stop:?} at {at}");
                if is_whole {
                    purged.unwrap();
                    installed.unwrap();
                    break;
                }
            }
        }
        assert!(with_its_log > 0 && with_the_snapshot > 0);
    });
}

#[test]
fn appends_fail_after_a_purge_whose_snapshot_is_missing() {
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        let mut node = Opened::on(&fs, 1).await;
        node.append(entries(0, 0..3)).await.unwrap();
        node.log.purge(id(0, 40)).await.unwrap();
        let state = node.log.get_log_state().await.unwrap();
        assert_eq!(state.last_log_id, Some(id(0, 40)));
        assert!(node.append(entries(0, 41..42)).await.is_err());
        let found = Opened::on(&fs, 2).await.durable().await;
        assert_eq!(found.entries, entries(0, 0..3));
    });
}

#[test]
fn concurrent_snapshot_saves_keep_the_newest() {
    // Regression: a snapshot received while another was being built displaced it, although that one was acknowledged.
    block_on(async {
        for [first, second] in [[10, 20], [20, 10]] {
            let node = Opened::on(&InMemoryFileSystem::new(1), 1).await;
            let meta = |index: u64| SnapshotMeta {
                last_log_id: Some(id(0, index)),
                last_membership: StoredMembership::default(),
            };
            // Several chunks each.
            let bytes = |meta: &SnapshotMeta| {
                ::bytes::Bytes::from(meta.last_log_id.unwrap().index.to_string().repeat(300_000))
            };
            let (one, other) = (meta(first), meta(second));
            let (of_one, of_other) = (bytes(&one), bytes(&other));
            let journal = node.log.journal();
            let (kept, also) = tokio::join!(
                journal.save_snapshot(&one, &of_one),
                journal.save_snapshot(&other, &of_other),
            );
            kept.unwrap();
            also.unwrap();
            let newest = journal.snapshot().unwrap();
            assert_eq!(newest.meta, meta(20));
            assert_eq!(newest.bytes, bytes(&newest.meta));
        }
    });
}

#[test]
fn the_committed_position_is_persisted_with_the_next_record() {
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        let mut node = Opened::on(&fs, 1).await;
        node.vote(1).await.unwrap();
        node.append(entries(1, 0..5)).await.unwrap();
        node.log.save_committed(Some(id(1, 3))).await.unwrap();
        assert_eq!(node.log.read_committed().await.unwrap(), Some(id(1, 3)));
        node.append(vec![entry(1, 5)]).await.unwrap();
        node.log.save_committed(Some(id(1, 5))).await.unwrap();
        fs.power_loss(Keep::None);
        let mut node = Opened::on(&fs, 2).await;
        assert_eq!(node.log.read_committed().await.unwrap(), Some(id(1, 3)));
        node.log.save_committed(Some(id(1, 5))).await.unwrap();
        node.log.journal().retire().await.unwrap();
        let mut node = Opened::on(&fs, 3).await;
        assert_eq!(node.log.read_committed().await.unwrap(), Some(id(1, 5)));
    });
}

#[test]
fn a_retired_journal_refuses_writes() {
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        let mut old = Opened::on(&fs, 1).await;
        old.append(entries(1, 0..2)).await.unwrap();
        old.log.journal().retire().await.unwrap();
        assert!(old.append(entries(1, 2..3)).await.is_err());
        assert!(old.snapshot(1).await.is_err());
    });
}

fn refused(fs: &InMemoryFileSystem) -> OpenError {
    let before: Vec<_> = fs
        .files()
        .iter()
        .map(|p| fs.read_file(p).unwrap())
        .collect();
    let refused = block_on(Opened::try_on(fs, 9)).err().expect("it opened");
    let after: Vec<_> = fs
        .files()
        .iter()
        .map(|p| fs.read_file(p).unwrap())
        .collect();
    assert_eq!(before, after, "{refused}");
    refused
}

#[test]
fn a_lost_or_fully_damaged_vote_fails_startup() {
    let vote = format!("{DIR}/vote");
    let lived = |fs: &InMemoryFileSystem| {
        block_on(async {
            let mut node = Opened::on(fs, 1).await;
            node.vote(4).await.unwrap();
            node.append(entries(4, 0..3)).await.unwrap();
        });
    };
    // The other slot survives the corruption of one.
    for slot in [0, 4096] {
        let fs = InMemoryFileSystem::new(1);
        lived(&fs);
        fs.overwrite(&vote, slot + 10, &[0xff; 8]).unwrap();
        let found = block_on(async { Opened::on(&fs, 2).await.durable().await });
        assert_eq!(found.vote.unwrap().leader_id.term, 4);
    }
    let fs = InMemoryFileSystem::new(1);
    lived(&fs);
    fs.overwrite(&vote, 10, &[0xff; 8]).unwrap();
    fs.overwrite(&vote, 4106, &[0xff; 8]).unwrap();
    assert!(matches!(
        refused(&fs),
        OpenError::Vote(VoteFileError::Damaged(_))
    ));

    let fs = InMemoryFileSystem::new(1);
    lived(&fs);
    fs.delete_file(&vote).unwrap();
    let lost = refused(&fs);
    assert!(
        matches!(
            lost,
            OpenError::VoteLost {
                vote: 0,
                log: 4,
                ..
            }
        ),
        "{lost}"
    );
}

/// Several files of entries, a snapshot and a purge.
fn lived(seed: u64) -> InMemoryFileSystem {
    let fs = InMemoryFileSystem::new(seed);
    block_on(async {
        let mut node = Opened::on(&fs, seed).await;
        node.append(entries(1, 0..10)).await.unwrap();
        node.vote(1).await.unwrap();
        node.snapshot(8).await.unwrap();
        node.log.purge(id(1, 5)).await.unwrap();
        node.append(entries(1, 10..40)).await.unwrap();
    });
    fs
}

#[test]
fn a_damaged_journal_fails_startup() {
    // A node that ignored a damaged metadata snapshot would delete its data directories as orphans.
    let fs = lived(1);
    let is_journal = |p: &std::path::PathBuf| p.extension().is_some_and(|e| e == "wal");
    let files: Vec<_> = fs.files().into_iter().filter(is_journal).collect();
    assert!(files.len() > 1);
    let len = fs.read_file(&files[0]).unwrap().len();
    let mut damaged = 0;
    for at in (40..len).step_by(97) {
        let fs = lived(1);
        let before = block_on(async { Opened::on(&fs, 2).await.durable().await });
        fs.flip_bit(&files[0], at as u64, 3).unwrap();
        match block_on(Opened::try_on(&fs, 3)) {
            Err(OpenError::Journal(_)) => damaged += 1,
            Err(other) => panic!("byte {at}: {other}"),
            // A bit of padding.
            Ok(mut node) => assert_eq!(block_on(node.durable()), before, "byte {at}"),
        }
    }
    assert!(damaged > 5);
}

#[test]
fn a_purged_log_without_its_snapshot_fails_startup() {
    let fs = InMemoryFileSystem::new(1);
    block_on(async {
        let mut node = Opened::on(&fs, 1).await;
        node.append(entries(0, 0..10)).await.unwrap();
        let purged = Body::Purged { upto: id(0, 5) };
        node.log.journal().write(vec![purged]).await.unwrap();
    });
    let lost = refused(&fs);
    assert!(matches!(
        lost,
        OpenError::Journal(JournalError::SnapshotLost { purged: 5, .. })
    ));
}

fn records() -> Vec<Record> {
    let nodes = [
        (1, openraft::BasicNode::new("a:1")),
        (2, openraft::BasicNode::new("b:2")),
    ];
    let membership = Membership::new(
        vec![[1].into(), [1, 2].into()],
        std::collections::BTreeMap::from(nodes),
    )
    .unwrap();
    let meta = SnapshotMeta {
        last_log_id: Some(id(3, 9)),
        last_membership: StoredMembership::new(Some(id(2, 4)), membership.clone()),
    };
    let piece = |number, meta| {
        Body::Snapshot(Piece {
            first: 17,
            number,
            of: 2,
            meta,
            bytes: ::bytes::Bytes::from_static(b"some"),
        })
    };
    let payload = |payload| {
        Body::Entry(Entry {
            log_id: id(3, 10),
            payload,
        })
    };
    let bodies = [
        payload(EntryPayload::Blank),
        payload(EntryPayload::Membership(membership)),
        payload(EntryPayload::Normal(
            Operation::AllocateProducerIds { count: 3 }.into(),
        )),
        Body::Truncated { since: 8 },
        Body::Purged { upto: id(3, 7) },
        Body::Committed,
        piece(0, Some(meta)),
        piece(1, None),
    ];
    let committed = [None, Some(id(3, 6))];
    let record = |body: Body| {
        committed.map(|committed| Record {
            committed,
            body: body.clone(),
        })
    };
    bodies.into_iter().flat_map(record).collect()
}

#[test]
fn records_round_trip_and_truncated_ones_are_refused() {
    for record in records() {
        let bytes = record.encode();
        assert_eq!(Record::decode(&bytes), Ok(record.clone()));
        for len in 0..bytes.len() {
            assert!(
                Record::decode(&bytes.slice(..len)).is_err(),
                "{record:?} cut at {len}"
            );
        }
        let mut longer = bytes.to_vec();
        longer.push(0);
        assert!(Record::decode(&longer.into()).is_err());
        for at in 0..bytes.len() {
            let mut bad = bytes.to_vec();
            bad[at] ^= 0xff;
            let _ = Record::decode(&bad.into());
        }
    }
}

#[test]
fn a_corrupt_snapshot_does_not_replace_the_current_one() {
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        let mut node = Opened::on(&fs, 1).await;
        node.append(entries(0, 0..10)).await.unwrap();
        node.snapshot(4).await.unwrap();
        let held = node.store.get_current_snapshot().await.unwrap().unwrap();
        let mut bad = held.snapshot.to_vec();
        bad[20] ^= 1;
        let meta = SnapshotMeta {
            last_log_id: Some(id(0, 9)),
            ..held.meta.clone()
        };
        let bad = bad.into();
        assert!(node.store.install_snapshot(&meta, bad).await.is_err());
        let still = node.store.get_current_snapshot().await.unwrap().unwrap();
        assert_eq!(still.meta, held.meta);
        let found = Opened::on(&fs, 2).await.durable().await;
        assert_eq!(found.snapshot, Some(id(0, 4)));
    });
}

#[test]
fn obsolete_journal_segments_are_removed() {
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        let mut node = Opened::on(&fs, 1).await;
        let is_journal = |p: &std::path::PathBuf| p.extension().is_some_and(|e| e == "wal");
        let mut most = 0;
        for round in 0..40 {
            let from = round * 30;
            node.append(entries(0, from..from + 30)).await.unwrap();
            node.snapshot(from + 25).await.unwrap();
            node.log.purge(id(0, from + 20)).await.unwrap();
            most = most.max(fs.files().iter().filter(|p| is_journal(p)).count());
        }
        // Each round fills more than two.
        assert!(most <= 6, "{most} files");
        // Purge everything and snapshot again, so that only two records stay live.
        node.snapshot(1199).await.unwrap();
        node.log.purge(id(0, 1199)).await.unwrap();
        for _ in 0..40 {
            node.snapshot(1199).await.unwrap();
        }
        let before = node.durable().await;
        fs.power_loss(Keep::None);
        assert_eq!(Opened::on(&fs, 2).await.durable().await, before);
    });
}

#[test]
fn replay_accepts_a_journal_that_starts_with_truncated_entries() {
    // Regression: the record that purged 0 to 5 lay between entries 30 and 31. Then 6 to 31 were truncated, a new 6 was
    // snapshotted, and the journal was trimmed up to the purge record. Replay saw the purge followed by entry 31 and
    // reported damage, although later records truncate 31.
    block_on(async {
        for last in 31..50 {
            let fs = InMemoryFileSystem::new(1);
            let mut node = Opened::on(&fs, 1).await;
            node.vote(1).await.unwrap();
            node.append(entries(0, 0..last)).await.unwrap();
            node.snapshot(5).await.unwrap();
            node.log.purge(id(0, 5)).await.unwrap();
            node.append(entries(0, last..last + 6)).await.unwrap();
            node.log.truncate_after(Some(id(0, 5))).await.unwrap();
            node.append(entries(1, 6..7)).await.unwrap();
            node.snapshot(6).await.unwrap();
            assert!(journal_begins_at(&fs) > 0, "nothing is removed");
            let before = node.durable().await;
            for stop in Stop::ALL {
                stop.strike(&fs);
                let found = Opened::on(&fs, 2).await.durable().await;
                assert_eq!(found, before, "{last} entries, {stop:?}");
            }
        }
    });
}

/// The journal's offset of the first record that has a file.
fn journal_begins_at(fs: &InMemoryFileSystem) -> u64 {
    let files = fs.files().into_iter();
    let names = files.filter_map(|p| p.file_name()?.to_str()?.strip_suffix(".wal")?.parse().ok());
    names.min().unwrap()
}

#[test]
fn the_membership_is_in_the_snapshot() {
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        let mut node = Opened::on(&fs, 1).await;
        let membership = Membership::new_with_defaults(vec![[1, 2].into()], []);
        let joined = Entry {
            log_id: id(0, 0),
            payload: EntryPayload::Membership(membership.clone()),
        };
        node.append(vec![joined]).await.unwrap();
        node.append(entries(0, 1..5)).await.unwrap();
        node.snapshot(3).await.unwrap();
        let mut node = Opened::on(&fs, 2).await;
        let stored = StoredMembership::new(Some(id(0, 0)), membership);
        assert_eq!(node.membership().await, stored);
    });
}

#[test]
fn a_leader_with_no_entry_in_its_term_starts_with_all_commits() {
    // Election does not commit the whole log, so reads must not see entries that may be rolled back. Conversely, a
    // leader that stops before its term's first entry knows of no commit, so a start that does not wait for one shows
    // an empty state.
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        let mut node = Opened::on(&fs, 1).await;
        let me = std::collections::BTreeMap::from([(1, openraft::BasicNode::default())]);
        let first = Entry {
            log_id: id(0, 0),
            payload: EntryPayload::Membership(Membership::from(me)),
        };
        node.append(vec![first]).await.unwrap();
        node.append(entries(1, 1..10)).await.unwrap();
        let mut vote = crate::raft::Vote::new(2, 1);
        vote.committed = true;
        node.log.save_vote(&vote).await.unwrap();
        let machine = node.machine.clone();
        fs.power_loss(Keep::None);
        let config = NodeConfig {
            signals: std::sync::Arc::new(crate::raft::Signals::new(1, std::time::Duration::ZERO)),
            id: 1,
            snapshot_every: 100,
            peers: None,
        };
        let fs = std::sync::Arc::new(fs.for_this_process());
        let store = read(unjournaled(fs), &super::support::config(2), &machine)
            .await
            .unwrap();
        let node = Node::start(store, &config, &machine).await.unwrap();
        assert_eq!(machine.watch().borrow().next_producer_id(), 1_000_009);
        node.stop().await;
    });
}

#[test]
fn non_contiguous_entries_are_refused_before_they_are_written() {
    super::runtime::run(1, async {
        let fs = std::sync::Arc::new(InMemoryFileSystem::new(1));
        let open = async |seed| {
            crate::raft::Journal::open(unjournaled(fs.clone()), &super::support::config(seed))
                .await
                .unwrap()
        };
        let journal = open(1).await;
        journal.append(entries(1, 0..3)).await.unwrap();
        journal.append(entries(1, 1..2)).await.unwrap_err();
        journal.append(entries(1, 4..5)).await.unwrap_err();
        journal.abandon().await;
        assert_eq!(open(2).await.last_log_id(), Some(id(1, 2)));
    });
}
