//! Hard-linked backups and skipped offsets, on the real file system.
#![expect(clippy::disallowed_methods, reason = "these tests act as an operator")]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sq_sim::OsFileSystem;
use sq_storage::{ReadError, Spares, TopicName, WalConfig, WalWriter};

async fn open(dir: &Path, spares: Spares) -> WalWriter<OsFileSystem> {
    let config = WalConfig {
        max_segment_bytes: 2 << 20,
        spares,
        ..WalConfig::new(dir)
    };
    WalWriter::new(
        Arc::new(OsFileSystem::inline()),
        config,
        TopicName::new("t").unwrap(),
        0,
    )
    .await
    .unwrap()
}

/// Three records fill a segment.
async fn append(log: &mut WalWriter<OsFileSystem>, records: usize) {
    for _ in 0..records {
        log.append(None, &vec![7; 600_000], &[], 1).await.unwrap();
    }
}

/// Hard-links a directory's files, and returns each link with its content.
fn link(from: &Path, to: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    fs::read_dir(from)
        .unwrap()
        .map(Result::unwrap)
        .map(|entry| {
            let link = to.join(entry.file_name());
            fs::hard_link(entry.path(), &link).unwrap();
            (link, fs::read(entry.path()).unwrap())
        })
        .collect()
}

#[tokio::test]
async fn appends_deletion_and_recycling_leave_a_hard_linked_backup_unchanged() {
    for spares in [Spares::none(), Spares::default()] {
        let dir = tempfile::tempdir().unwrap();
        let mut log = open(dir.path(), spares.clone()).await;
        append(&mut log, 5).await;
        log.close().await.unwrap();
        let backup = link(&dir.path().join("t/0"), dir.path());
        let mut log = open(dir.path(), spares).await;
        for _ in 0..2 {
            let _successor = log.preparation(None).run().await.unwrap();
            append(&mut log, 2).await;
            log.purge_to(log.next_offset()).await.unwrap();
            log.removal().run().await.unwrap();
        }
        for (path, content) in backup {
            assert!(fs::read(&path).unwrap() == content, "{}", path.display());
        }
    }
}

#[tokio::test]
async fn a_file_linked_while_it_awaits_recycling_is_not_recycled() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path(), Spares::default()).await;
    append(&mut log, 4).await;
    let _successor = log.preparation(None).run().await.unwrap();
    log.purge_to(3).await.unwrap();
    log.removal().run().await.unwrap();
    let backup = link(log.dir(), dir.path());
    let (spare, content) = backup
        .iter()
        .find(|(path, _)| path.extension() == Some("spare".as_ref()))
        .unwrap();
    log.preparation(None).run().await.unwrap();
    log.removal().run().await.unwrap();
    assert!(fs::read(spare).unwrap() == *content);
}

#[tokio::test]
async fn skipped_offsets_are_never_assigned_and_earlier_records_stay() {
    let dir = tempfile::tempdir().unwrap();
    for offset in [10, 20, 30] {
        open(dir.path(), Spares::none())
            .await
            .skip_to(offset)
            .await
            .unwrap();
        let mut log = open(dir.path(), Spares::none()).await;
        assert_eq!(log.append(None, b"v", &[], 1).await.unwrap(), offset);
    }
    let reader = open(dir.path(), Spares::none()).await.reader();
    assert_eq!((reader.start_offset(), reader.end_offset()), (10, 31));
    for offset in [10, 20, 30] {
        assert_eq!(reader.read(offset, 1000).await.unwrap().len(), 1);
    }
    assert!(matches!(
        reader.read(15, 1000).await,
        Err(ReadError::Damaged(_))
    ));
}
