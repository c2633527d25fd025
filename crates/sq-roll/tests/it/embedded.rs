//! `RollingLog` on a real file system.

use std::sync::Arc;
use std::time::Duration;

use sq_roll::{Entry, LogError, LogOptions, RollingLog, Tail};
use sq_sim::{Clock, SystemClock};
use sq_storage::{Header, ReadError};
use tempfile::tempdir;

fn small() -> LogOptions {
    LogOptions::default().segment_bytes(4096)
}

async fn drain(mut tail: Tail) -> Vec<Entry> {
    let mut entries = Vec::new();
    while let Some(entry) = tail.next().await.unwrap() {
        entries.push(entry);
    }
    entries
}

async fn eventually(condition: impl Fn() -> bool) {
    for _ in 0..6000 {
        if condition() {
            return;
        }
        SystemClock.sleep(Duration::from_millis(10)).await;
    }
    panic!("the condition never held");
}

#[tokio::test]
async fn concurrent_appends_are_tailed_across_rolls_and_survive_a_reopen() {
    for interval in [Duration::ZERO, Duration::from_millis(5)] {
        let dir = tempdir().unwrap();
        let options = small().sync_interval(interval);
        let log = Arc::new(RollingLog::open_with(&dir, options).await.unwrap());
        let tailed = tokio::spawn(drain(log.tail(0)));
        let mut appends = tokio::task::JoinSet::new();
        for n in 0..40_u8 {
            let log = Arc::clone(&log);
            appends.spawn(async move { (log.append([n; 500]).await.unwrap(), vec![n; 500]) });
        }
        let mut written = appends.join_all().await;
        written.sort();
        log.sync().await.unwrap();
        assert!(log.rolls().records().len() >= 3);
        Arc::into_inner(log).unwrap().close().await.unwrap();
        let tailed = tailed.await.unwrap();
        let pair = |e: &Entry| (e.offset, e.record.value.as_ref().unwrap().to_vec());
        assert_eq!(tailed.iter().map(pair).collect::<Vec<_>>(), written);

        let log = RollingLog::open(&dir).await.unwrap();
        assert_eq!(log.append("next").await.unwrap(), 40);
        let tail = log.tail(7);
        log.close().await.unwrap();
        assert_eq!(drain(tail).await[..33], tailed[7..]);
    }
}

#[tokio::test]
async fn keys_headers_and_null_values_round_trip() {
    let dir = tempdir().unwrap();
    let log = RollingLog::open(dir.path().join("a/b")).await.unwrap();
    let headers = [Header::new("trace", "1")];
    log.append_record(Some(b"k"), None, &headers).await.unwrap();
    let record = log.tail(0).next().await.unwrap().unwrap().record;
    assert_eq!(record.key.as_deref(), Some(&b"k"[..]));
    assert_eq!((record.value, record.headers), (None, headers.to_vec()));
    let beyond = log.tail(2).next().await;
    assert!(matches!(
        beyond,
        Err(LogError::Read(ReadError::OutOfRange { .. }))
    ));
    log.close().await.unwrap();
}

#[tokio::test]
async fn the_directory_is_locked_until_a_dropped_log_has_closed() {
    let dir = tempdir().unwrap();
    let log = RollingLog::open(&dir).await.unwrap();
    log.append("kept").await.unwrap();
    assert!(matches!(
        RollingLog::open(&dir).await,
        Err(LogError::Locked(_))
    ));
    let tail = log.tail(0);
    drop(log);
    assert_eq!(drain(tail).await.len(), 1);
    let log = RollingLog::open(&dir).await.unwrap();
    assert_eq!(log.append("next").await.unwrap(), 1);
    log.close().await.unwrap();
}

#[tokio::test]
async fn retention_deletes_old_segments_and_offsets_continue() {
    let tick = Duration::from_millis(10);
    for (options, start) in [
        (small().retention_bytes(4096), 10),
        (small().retention_age(tick), 30),
    ] {
        let dir = tempdir().unwrap();
        let options = options.retention_check_interval(tick);
        let log = RollingLog::open_with(&dir, options).await.unwrap();
        for _ in 0..30 {
            log.append([1; 500]).await.unwrap();
        }
        let first = dir.path().join("log/0/00000000000000000000.wal");
        eventually(|| log.reader().start_offset() >= start && !first.exists()).await;
        let deleted = log.tail(0).next().await;
        assert!(matches!(
            deleted,
            Err(LogError::Read(ReadError::OutOfRange { .. }))
        ));
        assert_eq!(log.append("next").await.unwrap(), 30);
        log.close().await.unwrap();
    }
}

#[tokio::test]
async fn unlimited_durations_are_accepted() {
    let dir = tempdir().unwrap();
    let options = small()
        .segment_age(Duration::MAX)
        .sync_interval(Duration::MAX)
        .retention_age(Duration::MAX)
        .retention_check_interval(Duration::MAX);
    let log = RollingLog::open_with(&dir, options).await.unwrap();
    for offset in 0..10 {
        assert_eq!(log.append([1; 1000]).await.unwrap(), offset);
    }
    log.close().await.unwrap();
}

#[tokio::test]
async fn errors_name_the_bad_option_or_path() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (options, named) in [
        (small().segment_bytes(0), "segment_bytes"),
        (small().segment_age(Duration::ZERO), "segment_age"),
        (
            small().retention_check_interval(Duration::ZERO),
            "retention_check_interval",
        ),
        (small(), file.path().to_str().unwrap()),
    ] {
        let error = RollingLog::open_with(&file, options).await.unwrap_err();
        assert!(error.to_string().contains(named), "{error}");
    }
}
