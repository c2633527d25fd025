# promtool test rules alerts_test.yml
rule_files: [alerts.yml]
tests:
  - name: brief or past trouble fires nothing
    interval: 1m
    input_series:
      - {series: 'up{job="sq"}', values: 1x30}
      - {series: 'sq_ready', values: 1x30}
      - {series: 'sq_raft_has_leader', values: 1x29 0}
      - {series: 'sq_raft_is_leader', values: 1x30}
      - {series: 'sq_brokers', values: 3x30}
      - {series: 'sq_brokers_alive', values: 3x28 2 2}
      - {series: 'sq_offline_partitions', values: 0x30}
      - {series: 'sq_unavailable_segments', values: 0x29 1}
      - {series: 'sq_under_min_isr_partitions', values: 0x30}
      - {series: 'sq_under_replicated_segments', values: 0x25 9x4}
      - {series: 'sq_rack_violating_segments', values: 0x25 9x4}
      - {series: 'sq_unverified_replicas', values: 100-1x30}
      - {series: 'sq_damaged_replicas', values: 0x30}
      - {series: 'sq_disk_size_bytes', values: 100x30}
      - {series: 'sq_disk_free_bytes', values: 11x30}
      - {series: 'sq_disk_errors_total', values: 4x30}
      - {series: 'sq_disk_hung{disk="data"}', values: 1x20 0x8 1}
      - {series: 'sq_journal_failed_checkpoints_total', values: 4x30}
      - {series: 'sq_disk_sync_seconds_bucket{le="0.1"}', values: 0+9x30}
      - {series: 'sq_disk_sync_seconds_bucket{le="1.0"}', values: 0+9x30}
      - {series: 'sq_disk_sync_seconds_bucket{le="+Inf"}', values: 0+9x30}
      - {series: 'sq_roll_stall_seconds_sum', values: 0+0.01x30}
      - {series: 'sq_compaction_failing_partitions', values: 0x25 1x4}
      - {series: 'sq_remote_upload_lag_seconds', values: 300x30}
      - {series: 'sq_remote_restore_point_age_seconds', values: 1260x30}
      - {series: 'sq_remote_failing_partitions', values: 0x27 1x2}
      - {series: 'sq_remote_manifest_failing', values: 0x30}
      - {series: 'sq_remote_damaged_objects', values: 0x27 1x2}
      - {series: 'sq_remote_paused_partitions', values: 0x27 1x2}
      - {series: 'sq_remote_contested', values: 0x30}
      - {series: 'sq_transaction_oldest_open_seconds', values: 0x15 60+60x14}
      - {series: 'sq_repair_no_room_segments', values: 0x27 9x2}
      - {series: 'sq_repair_no_room_last_replica_segments', values: 0x27 1x2}
      - {series: 'sq_broker_slow{broker="4"}', values: 0x27 1x2}
      - {series: 'sq_broker_slow_links', values: 0x27 1x2}
      - {series: 'sq_unreachable_peers', values: 0x29 1}
      - {series: 'sq_broker_slow_delay_seconds{broker="4", source="disk"}', values: 0.3x30}
      - {series: 'sq_compaction_overdue_partitions', values: 0x27 1x2}
      - {series: 'sq_foreign_seeds', values: 0x29 1}
      - {series: 'sq_newer_metadata_copies', values: 1x20 0x9}
      - {series: 'sq_retention_conflicts', values: 0x15 1x14}
      - {series: 'sq_sudden_expiry_bytes{topic="undone"}', values: 900x28 stale}
      - {series: 'sq_undo_early_releases_total{reason="disk"}', values: 0x9 3x20}
      - {series: 'sq_metadata_bytes', values: 500x27 900x2}
      - {series: 'sq_metadata_capacity_bytes', values: 1000x30}
      - {series: 'sq_partitions', values: 80000x27 90000x2}
      - {series: 'sq_group_lag_records', values: 90000-100x30}
      - {series: 'sq_group_uncommitted_records', values: 500x9 0x20}
      - {series: 'sq_group_retention_used_ratio', values: 0.7x30}
      - {series: 'sq_group_last_missed_seconds', values: 3600+60x30}
      - {series: 'sq_mirror_lag_seconds{mirror="a"}', values: 0x27 400x2}
      - {series: 'sq_mirror_lag_seconds{mirror="b"}', values: 0+60x30}
      - {series: 'sq_mirror_paused{mirror="b"}', values: 1x30}
      - {series: 'sq_mirror_failed_partitions', values: 0x30}
      - {series: 'sq_mirror_failing', values: 0x27 1x2}
      - {series: 'sq_mirror_skipped_topics', values: 0x30}
      - {series: 'sq_mirror_missed_records_total', values: 4x30}
      - {series: 'sq_mirror_source_grew_topics', values: 0x30}
      - {series: 'sq_mirror_fenced_topics', values: 0x29 1}
      - {series: 'sq_limited_connections_total{reason="displaced"}', values: 0x27 5x2}
      - {series: 'sq_limited_connections_total{reason="rate"}', values: 0+5x30}
      - {series: 'sq_oauth_keys_failing', values: 0x27 1x2}
      - {series: 'sq_oauth_keys', values: 2x29 0}
      - {series: 'sq_certificate_expiry_timestamp_seconds', values: 1296000x30}
      - {series: 'sq_certificate_reload_failing', values: 0x27 1x2}
      - {series: 'sq_task_panics_total', values: 1x30}
      - {series: 'sq_tasks_stopped', values: 0x30}
      - {series: 'sq_share_finished_records_total{outcome="exhausted", instance="1"}', values: 4x10}
      - {series: 'sq_share_finished_records_total{outcome="exhausted", instance="2"}', values: _x11 4x19}
      - {series: 'sq_share_finished_records_total{outcome="accepted"}', values: 0+5x30}
      - {series: 'sq_share_oldest_unfinished_seconds', values: 60x30}
      - {series: 'sq_share_last_exhausted_seconds', values: 3600+60x30}
      - {series: 'sq_share_blocked_dead_letters', values: 0x27 1x2}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []
  - name: lasting trouble fires every rule
    interval: 1m
    input_series:
      - {series: 'up{job="sq"}', values: 0x30}
      - {series: 'sq_ready', values: 0x30}
      - {series: 'sq_raft_has_leader', values: 0x30}
      - {series: 'sq_raft_is_leader', values: 1x30}
      - {series: 'sq_brokers', values: 3x30}
      - {series: 'sq_brokers_alive', values: 2x30}
      - {series: 'sq_offline_partitions', values: 1x30}
      - {series: 'sq_unavailable_segments', values: 1x30}
      - {series: 'sq_under_min_isr_partitions', values: 1x30}
      - {series: 'sq_under_replicated_segments', values: 9x30}
      - {series: 'sq_rack_violating_segments', values: 9x30}
      - {series: 'sq_unverified_replicas', values: 1x30}
      - {series: 'sq_damaged_replicas', values: 1x30}
      - {series: 'sq_disk_size_bytes', values: 100x30}
      - {series: 'sq_disk_free_bytes', values: 9x30}
      - {series: 'sq_disk_errors_total', values: 0+1x30}
      - {series: 'sq_disk_hung{disk="journal"}', values: 0x28 1 1}
      - {series: 'sq_journal_failed_checkpoints_total', values: 0+1x30}
      - {series: 'sq_disk_sync_seconds_bucket{le="0.1"}', values: 0+5x30}
      - {series: 'sq_disk_sync_seconds_bucket{le="1.0"}', values: 0+9x30}
      - {series: 'sq_disk_sync_seconds_bucket{le="+Inf"}', values: 0+9x30}
      - {series: 'sq_roll_stall_seconds_sum', values: 0+1x30}
      - {series: 'sq_compaction_failing_partitions', values: 1x30}
      - {series: 'sq_remote_upload_lag_seconds', values: 0+60x30}
      - {series: 'sq_remote_restore_point_age_seconds', values: 360+60x30}
      - {series: 'sq_remote_failing_partitions', values: 0x30}
      - {series: 'sq_remote_manifest_failing', values: 1x30}
      - {series: 'sq_remote_damaged_objects', values: 1x30}
      - {series: 'sq_remote_paused_partitions', values: 1x30}
      - {series: 'sq_remote_contested', values: 1x30}
      - {series: 'sq_transaction_oldest_open_seconds', values: 0+60x30}
      - {series: 'sq_repair_no_room_segments', values: 9x30}
      - {series: 'sq_repair_no_room_last_replica_segments', values: 1x30}
      - {series: 'sq_broker_slow{broker="4"}', values: 1x30}
      - {series: 'sq_broker_slow_links', values: 1x30}
      - {series: 'sq_unreachable_peers', values: 1x30}
      - {series: 'sq_broker_slow_delay_seconds{broker="4", source="disk"}', values: 0.3x30}
      - {series: 'sq_broker_slow_delay_seconds{broker="4", source="link"}', values: 0.001x30}
      - {series: 'sq_broker_slow_delay_seconds{broker="4", source="others"}', values: 0.003x30}
      - {series: 'sq_compaction_overdue_partitions', values: 1x30}
      - {series: 'sq_foreign_seeds', values: 1x30}
      - {series: 'sq_newer_metadata_copies', values: 1x30}
      - {series: 'sq_retention_conflicts', values: 1x30}
      - {series: 'sq_sudden_expiry_bytes{topic="orders"}', values: _x30 900}
      - {series: 'sq_undo_early_releases_total{reason="disk"}', values: 0x25 1x4}
      - {series: 'sq_undo_early_releases_total{reason="damage"}', values: 0x30}
      - {series: 'sq_metadata_bytes', values: 501x30}
      - {series: 'sq_metadata_capacity_bytes', values: 1000x30}
      - {series: 'sq_partitions', values: 80001x30}
      - {series: 'sq_group_lag_records', values: 20000+100x30}
      - {series: 'sq_group_uncommitted_records', values: 500x30}
      - {series: 'sq_group_retention_used_ratio', values: 0.8x30}
      - {series: 'sq_group_last_missed_seconds', values: _x28 0+60x2}
      - {series: 'sq_mirror_lag_seconds', values: 0+60x30}
      - {series: 'sq_mirror_paused', values: 0x30}
      - {series: 'sq_mirror_failed_partitions', values: 1x30}
      - {series: 'sq_mirror_failing', values: 0x30}
      - {series: 'sq_mirror_skipped_topics', values: 1x30}
      - {series: 'sq_mirror_missed_records_total', values: 0+1x30}
      - {series: 'sq_mirror_source_grew_topics', values: 1x30}
      - {series: 'sq_mirror_fenced_topics', values: 1x30}
      - {series: 'sq_limited_connections_total{reason="displaced"}', values: 0+5x30}
      - {series: 'sq_oauth_keys_failing', values: 1x30}
      - {series: 'sq_oauth_keys', values: 0x30}
      - {series: 'sq_certificate_expiry_timestamp_seconds{role="own"}', values: 1123200x30}
      - {series: 'sq_certificate_expiry_timestamp_seconds{role="ca"}', values: 60x30}
      - {series: 'sq_certificate_reload_failing', values: 1x30}
      - {series: 'sq_task_panics_total{instance="1"}', values: 0x25 1x4}
      - {series: 'sq_task_panics_total{instance="2"}', values: _x26 1x4}
      - {series: 'sq_tasks_stopped', values: 1x30}
      - {series: 'sq_share_finished_records_total{outcome="exhausted", instance="1"}', values: 4x10}
      - {series: 'sq_share_finished_records_total{outcome="exhausted", instance="2"}', values: _x11 5x19}
      - {series: 'sq_share_oldest_unfinished_seconds', values: 3600+60x30}
      - {series: 'sq_share_last_exhausted_seconds', values: _x11 0+60x19}
      - {series: 'sq_share_last_exhausted_seconds{group="new"}', values: _x28 0+60x2}
      - {series: 'sq_possible_losses_total', values: 0x20 1x10}
      - {series: 'sq_share_blocked_dead_letters', values: 1x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="SqDown"}', value: 1}
          - {labels: '{alertname="SqNotReady"}', value: 1}
          - {labels: '{alertname="SqNoController"}', value: 1}
          - {labels: '{alertname="SqBrokerMissing"}', value: 1}
          - {labels: '{alertname="SqOfflinePartitions"}', value: 1}
          - {labels: '{alertname="SqUnderMinIsr"}', value: 1}
          - {labels: '{alertname="SqUnavailableSegments"}', value: 1}
          - {labels: '{alertname="SqUnderReplicated"}', value: 1}
          - {labels: '{alertname="SqRackSpread"}', value: 1}
          - {labels: '{alertname="SqUnverifiedReplicas"}', value: 1}
          - {labels: '{alertname="SqPossibleLoss"}', value: 1}
          - {labels: '{alertname="SqDamagedData"}', value: 1}
          - {labels: '{alertname="SqDiskAlmostFull"}', value: 1}
          - {labels: '{alertname="SqDiskErrors"}', value: 1}
          - {labels: '{alertname="SqDiskHung"}', value: 1}
          - {labels: '{alertname="SqJournalCheckpointFailed"}', value: 1}
          - {labels: '{alertname="SqSlowSyncs"}', value: 1}
          - {labels: '{alertname="SqRollsStallAppends"}', value: 1}
          - {labels: '{alertname="SqCompactionFailing"}', value: 1}
          - {labels: '{alertname="SqUploadsBehind"}', value: 1}
          - {labels: '{alertname="SqRestorePointOld"}', value: 1}
          - {labels: '{alertname="SqBucketFailing"}', value: 1}
          - {labels: '{alertname="SqBackupDamaged"}', value: 1}
          - {labels: '{alertname="SqBackupPaused"}', value: 1}
          - {labels: '{alertname="SqBucketContested"}', value: 1}
          - {labels: '{alertname="SqTransactionOpenTooLong"}', value: 1}
          - {labels: '{alertname="SqRepairNoRoom"}', value: 1}
          - {labels: '{alertname="SqLastReplicaNoRoom"}', value: 1}
          - {labels: '{alertname="SqSlowBroker"}', value: 1}
          - {labels: '{alertname="SqSlowLink"}', value: 1}
          - {labels: '{alertname="SqPeerUnreachable"}', value: 1}
          - {labels: '{alertname="SqCompactionOverdue"}', value: 1}
          - {labels: '{alertname="SqSecondCluster"}', value: 1}
          - {labels: '{alertname="SqRecoveredFromOlderMetadata"}', value: 1}
          - {labels: '{alertname="SqRetentionConflict"}', value: 1}
          - {labels: '{alertname="SqSuddenExpiry"}', value: 1}
          - {labels: '{alertname="SqUndoWindowShortened"}', value: 1}
          - {labels: '{alertname="SqMetadataLarge"}', value: 1}
          - {labels: '{alertname="SqPartitionLimitNear"}', value: 1}
          - {labels: '{alertname="SqConsumerLagGrowing"}', value: 1}
          - {labels: '{alertname="SqConsumerNotCommitting"}', value: 1}
          - {labels: '{alertname="SqConsumerNearRetention"}', value: 1}
          - {labels: '{alertname="SqConsumerMissedRecords"}', value: 1}
          - {labels: '{alertname="SqShareRecordsExhausted"}', value: 2}
          - {labels: '{alertname="SqShareDeadLettersBlocked"}', value: 1}
          - {labels: '{alertname="SqShareRecordsWaiting"}', value: 1}
          - {labels: '{alertname="SqConnectionLimit"}', value: 1}
          - {labels: '{alertname="SqOAuthKeysFailing"}', value: 1}
          - {labels: '{alertname="SqOAuthNoKeys"}', value: 1}
          - {labels: '{alertname="SqCertificateExpiring"}', value: 2}
          - {labels: '{alertname="SqCertificateReloadFailing"}', value: 1}
          - {labels: '{alertname="SqTaskPanicked"}', value: 2}
          - {labels: '{alertname="SqTaskStopped"}', value: 1}
          - {labels: '{alertname="SqMirrorBehind"}', value: 1}
          - {labels: '{alertname="SqMirrorFailed"}', value: 1}
          - {labels: '{alertname="SqMirrorFenced"}', value: 1}
          - {labels: '{alertname="SqMirrorIncomplete"}', value: 1}
          - {labels: '{alertname="SqMirrorMissedRecords"}', value: 1}
          - {labels: '{alertname="SqMirrorSourceGrew"}', value: 1}
    alert_rule_test:
      - alertname: SqSlowBroker
        eval_time: 30m
        exp_alerts:
          - exp_labels: {broker: "4", severity: warning}
            exp_annotations:
              summary: Leaders avoid broker 4, which delays a write by 301ms; check its disk and network, and see sq cluster status
              runbook: sq/docs/runbooks.md#sqslowbroker
  - name: a group that never commits fires across a change of coordinator, and a slow starter does not
    interval: 1m
    input_series:
      - {series: 'sq_group_uncommitted_records{instance="a", group="stuck", topic="t"}', values: 500x9 stale}
      - {series: 'sq_group_uncommitted_records{instance="b", group="stuck", topic="t"}', values: _x10 500x10 0x9}
      - {series: 'sq_group_uncommitted_records{instance="a", group="starting", topic="t"}', values: 500x9 0x20}
    promql_expr_test:
      - expr: count by (group) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - {labels: '{group="stuck"}', value: 1}
      - expr: count by (group) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: []
  - name: only lag after a commit counts as growing, also on an older broker
    interval: 1m
    input_series:
      - {series: 'sq_group_lag_records{group="never commits"}', values: 20000+100x30}
      - {series: 'sq_group_uncommitted_records{group="never commits"}', values: 20000+100x30}
      - {series: 'sq_group_lag_records{group="older"}', values: 20000+100x30}
    promql_expr_test:
      - expr: count by (group) (ALERTS{alertstate="firing", alertname="SqConsumerLagGrowing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{group="older"}', value: 1}
  - name: a second crash fires although it affects as many partitions as the first
    interval: 1m
    input_series:
      - {series: 'sq_possible_losses_total', values: 2x90 stale _ 2x90}
      - {series: 'sq_uptime_seconds', values: 0+60x90 stale _ 0+60x90}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="SqPossibleLoss"})', eval_time: 80m, exp_samples: []}
      - {expr: 'count(ALERTS{alertname="SqPossibleLoss"})', eval_time: 100m, exp_samples: [{labels: '{}', value: 1}]}
