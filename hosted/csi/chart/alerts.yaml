# The alerts of docs/operating.md, and those of the driver.
groups:
  - name: outrider
    rules:
      - alert: OutriderDown
        expr: outrider_up == 0
        for: 1m
      - alert: OutriderClientEvicted
        expr: outrider_mounts{state="cut_off"} > 0
        for: 5m
      - alert: OutriderEviction
        expr: increase(outrider_evictions_total[10m]) > 0
      - alert: OutriderNodeUnreachable
        expr: outrider_mounts{state="silent"} > 0 or outrider_unreachable_servers > 0
        for: 1m
      - alert: OutriderRequestsWait
        expr: outrider_longest_lock_wait_seconds > 30
        for: 1m
      - alert: OutriderNearlyFull
        expr: outrider_free_bytes / outrider_volume_bytes < 0.05
        for: 10m
      - alert: OutriderSnapshotOverdue
        expr: time() - (max_over_time(outrider_snapshot_timestamp_seconds[7d]) > 0) > 26 * 3600
          and outrider_snapshot_timestamp_seconds
      - alert: OutriderNeedsRepair
        expr: outrider_bad_blocks{state="lost"} > 0 or outrider_scrub_errors > 0
      - alert: OutriderBadBlockNotHealed
        expr: outrider_bad_blocks{state="recoverable"} > 0
        for: 15m
      - alert: OutriderDeviceCorruptsBlocks
        expr: increase(outrider_bad_blocks_found_total[1d]) > 0
      - alert: OutriderFileDataCorrupt
        expr: increase(outrider_mount_events_total{event="checksum_errors"}[1d]) > 0
      - alert: OutriderExportStalled
        expr: outrider_mount_exports{state=~"lost|blocked|no_space"} > 0
        for: 1m
      - alert: OutriderExportRequestsFail
        expr: increase(outrider_mount_export_io_total{kind="errors"}[10m]) > 0
  - name: outrider-csi
    rules:
      - alert: OutriderReloadPending
        expr: outrider_csi_reload_pending > 0
        for: 15m
      - alert: OutriderClaimsFail
        expr: outrider_csi_failing_objects > 0
        for: 15m
      - alert: OutriderDriverCallsFail
        expr: increase(outrider_csi_calls_total{code!="Ok"}[5m]) > 0
        for: 15m
      - alert: OutriderMountPodDeleted
        expr: outrider_csi_stopping_mounts > 0
        for: 15m
      - alert: OutriderReadOnlyNotEnforced
        expr: outrider_csi_unprotected_targets > 0
      - alert: OutriderMetadataUnlimited
        expr: outrider_csi_metadata_unlimited > 0
        for: 1d
