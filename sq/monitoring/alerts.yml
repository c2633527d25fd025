# Prometheus alert rules for sq. SqDown assumes that the scrape job is named sq.
# Each runbook annotation is a path in the source tree.
groups:
  - name: sq
    rules:
      - alert: SqDown
        expr: up{job="sq"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot scrape the broker
          runbook: sq/docs/runbooks.md#sqdown
      - alert: SqNotReady
        expr: sq_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The broker is not ready; /readyz gives the reason
          runbook: sq/docs/runbooks.md#sqnotready
      - alert: SqTaskPanicked
        # The second term covers a panic before the first scrape.
        expr: increase(sq_task_panics_total[15m]) > 0 or (sq_task_panics_total > 0 unless sq_task_panics_total offset 15m)
        labels: {severity: warning}
        annotations:
          summary: The background task {{ $labels.task }} panicked; see the broker's log
          runbook: sq/docs/runbooks.md#sqtaskpanicked
      - alert: SqTaskStopped
        expr: sq_tasks_stopped > 0
        labels: {severity: critical}
        annotations:
          summary: The background task {{ $labels.task }} has stopped after a panic; restart the broker
          runbook: sq/docs/runbooks.md#sqtaskstopped
      - alert: SqNoController
        expr: sq_raft_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No controller is reachable; check that a majority of the voters is running
          runbook: sq/docs/runbooks.md#sqnocontroller
      - alert: SqSecondCluster
        expr: sq_foreign_seeds > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A seed belongs to another cluster, so clients may see different data; if it founded that cluster on a wiped disk, stop it, move its data directory aside and start it again
          runbook: sq/docs/runbooks.md#sqsecondcluster
      - alert: SqBrokerMissing
        expr: sq_brokers_alive < sq_brokers and sq_raft_is_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A broker is down; restart or decommission it
          runbook: sq/docs/runbooks.md#sqbrokermissing
      - alert: SqOfflinePartitions
        expr: sq_offline_partitions > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Partitions have no leader
          runbook: sq/docs/runbooks.md#sqofflinepartitions
      - alert: SqUnavailableSegments
        expr: sq_unavailable_segments > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Segments have no live replica and cannot be read; see sq cluster status
          runbook: sq/docs/runbooks.md#squnavailablesegments
      - alert: SqUnderMinIsr
        expr: sq_under_min_isr_partitions > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Partitions are below min.insync.replicas and reject writes
          runbook: sq/docs/runbooks.md#squnderminisr
      - alert: SqUnderReplicated
        expr: sq_under_replicated_partitions > 0 or sq_under_replicated_segments > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Repair has not restored the replication factor
          runbook: sq/docs/runbooks.md#squnderreplicated
      - alert: SqRepairNoRoom
        expr: sq_repair_no_room_segments > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Segments lack replicas because no disk has room; add a broker or disk space, or shorten retention
          runbook: sq/docs/runbooks.md#sqrepairnoroom
      - alert: SqLastReplicaNoRoom
        expr: sq_repair_no_room_last_replica_segments > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Segments have one replica left and no disk has room for another; add a broker or disk space now
          runbook: sq/docs/runbooks.md#sqlastreplicanoroom
      - alert: SqRackSpread
        expr: sq_rack_violating_segments > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Segments are in fewer racks than they could be
          runbook: sq/docs/runbooks.md#sqrackspread
      - alert: SqUnverifiedReplicas
        expr: sq_unverified_replicas > 0 and delta(sq_unverified_replicas[10m]) >= 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replicas may be short after the loss of a journal or of cached writes, and their verification makes no progress
          runbook: sq/docs/runbooks.md#squnverifiedreplicas
      - alert: SqPossibleLoss
        # The count usually rises before a restarted broker's first scrape.
        expr: >-
          increase(sq_possible_losses_total[1h]) > 0
          or sq_possible_losses_total > 0 and sq_uptime_seconds < 3600
        labels: {severity: warning}
        annotations:
          summary: A partition went on after a crash, and may have lost its last records
          runbook: sq/docs/runbooks.md#sqpossibleloss
      - alert: SqDamagedData
        expr: sq_scrub_damage_total > 0 or sq_damaged_replicas > 0 or rate(sq_remote_damaged_reads_total[15m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Stored records are damaged; the broker's log names the segment
          runbook: sq/docs/runbooks.md#sqdamageddata
      - alert: SqDiskAlmostFull
        expr: sq_disk_free_bytes / sq_disk_size_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Less than 10% of the disk is free
          runbook: sq/docs/runbooks.md#sqdiskalmostfull
      - alert: SqDiskErrors
        expr: increase(sq_disk_errors_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: Reads, writes or syncs failed; the disk is full or failing
          runbook: sq/docs/runbooks.md#sqdiskerrors
      - alert: SqDiskHung
        expr: sq_disk_hung == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: A disk is not responding, and the broker's writes wait for it
          runbook: sq/docs/runbooks.md#sqdiskhung
      - alert: SqJournalCheckpointFailed
        expr: increase(sq_journal_failed_checkpoints_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: The journal cannot sync its writes to the segment files; see the broker's log
          runbook: sq/docs/runbooks.md#sqjournalcheckpointfailed
      - alert: SqSlowSyncs
        expr: histogram_quantile(0.99, rate(sq_disk_sync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The p99 sync time is above 250 ms
          runbook: sq/docs/runbooks.md#sqslowsyncs
      - alert: SqSlowBroker
        expr: sum without (source) (sq_broker_slow_delay_seconds{source!="others"}) and sq_broker_slow == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Leaders avoid broker {{ $labels.broker }}, which delays a write by {{ $value | humanizeDuration }}; check its disk and network, and see sq cluster status
          runbook: sq/docs/runbooks.md#sqslowbroker
      - alert: SqSlowLink
        expr: sq_broker_slow_links > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replication avoids a slow link between this broker and another; see sq cluster status
          runbook: sq/docs/runbooks.md#sqslowlink
      - alert: SqPeerUnreachable
        expr: sq_unreachable_peers > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: This broker cannot open new connections to another, so the next restart or failure may stop the cluster; see its log
          runbook: sq/docs/runbooks.md#sqpeerunreachable
      - alert: SqRollsStallAppends
        expr: increase(sq_roll_stall_seconds_sum[10m]) > 1
        labels: {severity: warning}
        annotations:
          summary: Appends wait for rolls; see sq roll log, and raise segment.bytes
          runbook: sq/docs/runbooks.md#sqrollsstallappends
      - alert: SqSuddenExpiry
        expr: sq_sudden_expiry_bytes > 0
        labels: {severity: warning}
        annotations:
          summary: Retention took most of topic {{ $labels.topic }} at once; if that is a mistake, run sq topic undo now
          runbook: sq/docs/runbooks.md#sqsuddenexpiry
      - alert: SqUndoWindowShortened
        expr: increase(sq_undo_early_releases_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Deleted records were given up before their undo window ended ({{ $labels.reason }})
          runbook: sq/docs/runbooks.md#squndowindowshortened
      - alert: SqCompactionOverdue
        expr: sq_compaction_overdue_partitions > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Old values outlive max.compaction.lag.ms; the broker's log names the partition and the remedy
          runbook: sq/docs/runbooks.md#sqcompactionoverdue
      - alert: SqCompactionFailing
        expr: sq_compaction_failing_partitions > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Compaction keeps failing, so partitions grow; the console and the broker's log give the error
          runbook: sq/docs/runbooks.md#sqcompactionfailing
      # Three times the default remote.upload_interval_ms.
      - alert: SqUploadsBehind
        expr: sq_remote_upload_lag_seconds > 15 * 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Records are not reaching the bucket, so they are not backed up and the disks fill; see the broker's log
          runbook: sq/docs/runbooks.md#squploadsbehind
      # A transaction may hold the restore point back for transaction.max_timeout_ms.
      - alert: SqRestorePointOld
        expr: sq_remote_restore_point_age_seconds > 30 * 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A restore would lack the last half hour or more; `sq backup` names the partition that holds it back
          runbook: sq/docs/runbooks.md#sqrestorepointold
      - alert: SqBucketFailing
        expr: sq_remote_failing_partitions + sq_remote_manifest_failing > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Uploads, manifests or checks of the bucket keep failing; `sq backup` and the broker's log give the error
          runbook: sq/docs/runbooks.md#sqbucketfailing
      - alert: SqBackupDamaged
        expr: sq_remote_damaged_objects > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Objects are missing or corrupt and could not be uploaded again; `sq backup` names them
          runbook: sq/docs/runbooks.md#sqbackupdamaged
      - alert: SqBackupPaused
        expr: sq_remote_paused_partitions > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A topic that was backed up has new records that are not, because its uploads are off
          runbook: sq/docs/runbooks.md#sqbackuppaused
      - alert: SqBucketContested
        expr: sq_remote_contested > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A data directory was copied or moved, so nothing is deleted from the bucket; see `sq backup --take-over`
          runbook: sq/docs/runbooks.md#sqbucketcontested
      - alert: SqFilesSetAside
        expr: sq_set_aside_directories > 0
        labels: {severity: warning}
        annotations:
          summary: The broker keeps files that its metadata does not list, or deletions are paused after a quorum recovery or a loss of metadata
          runbook: sq/docs/runbooks.md#sqfilessetaside
      - alert: SqRecoveredFromOlderMetadata
        expr: sq_newer_metadata_copies > 0
        labels: {severity: critical}
        annotations:
          summary: The quorum was recovered from older metadata than this broker had; recover again from this broker, or delete its copy to accept the loss
          runbook: sq/docs/runbooks.md#sqrecoveredfromoldermetadata
      - alert: SqRetentionConflict
        expr: sq_retention_conflicts > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: This broker keeps more than it is set to, because another broker has a longer retention; give all brokers the same value
          runbook: sq/docs/runbooks.md#sqretentionconflict
      - alert: SqUpgradeNotFinalized
        # A restart of a broker or of Prometheus would reset a week-long `for`.
        expr: >-
          max by (job, cluster_id, version) (sq_upgrade_open) == 1
          and max by (job, cluster_id, version) (max_over_time(sq_upgrade_open[1h] offset 7d)) == 1
        labels: {severity: info}
        annotations:
          summary: The upgrade to version {{ $labels.version }} has been open for a week; see sq upgrade
          runbook: sq/docs/runbooks.md#squpgradenotfinalized
      - alert: SqMetadataLarge
        expr: last_over_time(sq_metadata_bytes[1h]) > 0.5 * sq_metadata_capacity_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The metadata has half the size that this broker can take; keep fewer segments, add memory or finish the upgrade
          runbook: sq/docs/runbooks.md#sqmetadatalarge
      - alert: SqPartitionLimitNear
        expr: sq_partitions > 80000 and sq_raft_is_leader == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: New topics will be refused at 100,000 partitions; delete unused topics
          runbook: sq/docs/runbooks.md#sqpartitionlimitnear
      - alert: SqTransactionalIdsEvictedEarly
        expr: increase(sq_transactional_id_evictions_total[10m]) > 0 and sq_transactional_id_evicted_idle_seconds < 24 * 3600
        labels: {severity: warning}
        annotations:
          summary: Transactional ids that were used within a day are being evicted; raise transaction.memory_bytes
          runbook: sq/docs/runbooks.md#sqtransactionalidsevictedearly
      - alert: SqMemoryLimitNear
        expr: sq_memory_used_bytes{pool=~"groups|partitions|producers|share_sessions"} / sq_memory_limit_bytes > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A memory limit is nearly reached; give the broker more memory, or raise the pool's limit
          runbook: sq/docs/runbooks.md#sqmemorylimitnear
      # Above transaction.max_timeout_ms, by which a coordinator has aborted any transaction that it knows.
      - alert: SqTransactionOpenTooLong
        expr: sq_transaction_oldest_open_seconds > 20 * 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: An open transaction blocks read_committed consumers and compaction; see sq transaction
          runbook: sq/docs/runbooks.md#sqtransactionopentoolong
      # Leaves out the partitions without a commit, for which older brokers have no metric.
      - alert: SqConsumerLagGrowing
        expr: >
          (sq_group_lag_records - sq_group_uncommitted_records or sq_group_lag_records) > 10000 and
          deriv((sq_group_lag_records - sq_group_uncommitted_records or sq_group_lag_records)[10m:1m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A consumer group keeps falling behind; sq group describe tells why
          runbook: sq/docs/runbooks.md#sqconsumerlaggrowing
      # The window and the aggregation bridge a rebalance and a change of coordinator.
      - alert: SqConsumerNotCommitting
        expr: max without (instance) (max_over_time(sq_group_uncommitted_records[2m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Records wait in a partition where the group has never committed; see sq group describe
          runbook: sq/docs/runbooks.md#sqconsumernotcommitting
      - alert: SqConsumerNearRetention
        expr: max without (instance) (max_over_time(sq_group_retention_used_ratio[2m])) > 0.75
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Retention will soon delete records that a group has not read; see sq group describe
          runbook: sq/docs/runbooks.md#sqconsumernearretention
      - alert: SqConsumerMissedRecords
        expr: min without (instance) (min_over_time(sq_group_last_missed_seconds[2m])) < 3600
        labels: {severity: critical}
        annotations:
          summary: Records were deleted before a group had read them; sq group describe tells how to get them back
          runbook: sq/docs/runbooks.md#sqconsumermissedrecords
      # The age also covers a series that is new. Brokers of 0.1.2 have only the counter, which moves with its group.
      - alert: SqShareRecordsExhausted
        expr: >-
          min without (instance) (min_over_time(sq_share_last_exhausted_seconds[2m])) < 3600
          or increase(max without (instance, outcome) (sq_share_finished_records_total{outcome="exhausted"})[1h:1m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A share group gave up records at its delivery limit; see sq group describe
          runbook: sq/docs/runbooks.md#sqsharerecordsexhausted
      - alert: SqShareDeadLettersBlocked
        expr: max without (instance) (max_over_time(sq_share_blocked_dead_letters[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A share group cannot write to its dead-letter topic; see sq group describe
          runbook: sq/docs/runbooks.md#sqsharedeadlettersblocked
      - alert: SqShareRecordsWaiting
        expr: max without (instance) (max_over_time(sq_share_oldest_unfinished_seconds[2m])) > 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A share group has not finished a record that is over an hour old
          runbook: sq/docs/runbooks.md#sqsharerecordswaiting
      - alert: SqConnectionLimit
        expr: increase(sq_limited_connections_total{reason=~"max_connections|displaced"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The broker is at limits.max_connections, and closes connections; see sq_address_connections
          runbook: sq/docs/runbooks.md#sqconnectionlimit
      - alert: SqCertificateExpiring
        expr: sq_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The certificate {{ $labels.subject }} expires within 14 days, or has expired
          runbook: sq/docs/runbooks.md#sqcertificateexpiring
      - alert: SqCertificateReloadFailing
        expr: sq_certificate_reload_failing == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The broker has refused its new certificate files, and may be unreachable after a restart
          runbook: sq/docs/runbooks.md#sqcertificatereloadfailing
      - alert: SqOAuthKeysFailing
        expr: sq_oauth_keys_failing == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The broker cannot read the OAuth issuer's keys
          runbook: sq/docs/runbooks.md#sqoauthkeysfailing
      - alert: SqOAuthNoKeys
        expr: sq_oauth_keys == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The broker has no usable key of the OAuth issuer, so every OAuth login fails
          runbook: sq/docs/runbooks.md#sqoauthnokeys
      - alert: SqMirrorBehind
        expr: sq_mirror_lag_seconds > 300 unless sq_mirror_paused == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A mirror is over five minutes behind its source; see sq mirror status
          runbook: sq/docs/runbooks.md#sqmirrorbehind
      - alert: SqMirrorFailed
        expr: sq_mirror_failed_partitions > 0
        labels: {severity: critical}
        annotations:
          summary: The copy of a partition has stopped; sq mirror status has the remedy
          runbook: sq/docs/runbooks.md#sqmirrorfailed
      - alert: SqMirrorFenced
        expr: sq_mirror_fenced_topics > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A switch is unfinished, and its topics are read-only; run it again, or cancel it
          runbook: sq/docs/runbooks.md#sqmirrorfenced
      - alert: SqMirrorIncomplete
        expr: sq_mirror_failing + sq_mirror_skipped_topics > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A mirror does not follow or watch some topics or groups of its source; see sq mirror status
          runbook: sq/docs/runbooks.md#sqmirrorincomplete
      - alert: SqMirrorMissedRecords
        expr: increase(sq_mirror_missed_records_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: The source deleted records before the mirror copied them
          runbook: sq/docs/runbooks.md#sqmirrormissedrecords
      - alert: SqMirrorSourceGrew
        expr: sq_mirror_source_grew_topics > 0
        labels: {severity: critical}
        annotations:
          summary: A producer still writes to the source of a promoted topic
          runbook: sq/docs/runbooks.md#sqmirrorsourcegrew
