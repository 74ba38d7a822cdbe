# The alerts that are written by hand. `alerts.rs` adds their annotations, and generates the others.
groups:
  - name: outrider
    rules:
      - alert: OutriderTargetDown
        expr: up{job=~".*outrider.*"} == 0
        for: 5m
      - alert: OutriderAbsent
        expr: absent(outrider_up) and absent(outrider_replica_state_timestamp_seconds)
          or group by (uuid) (last_over_time(outrider_up[1d]))
            unless group by (uuid) (outrider_up)
          or group by (uuid) (last_over_time(outrider_replica_state_timestamp_seconds[1d])
              unless on (uuid, instance) outrider_up)
            unless group by (uuid) (outrider_replica_state_timestamp_seconds)
        for: 10m
      - alert: OutriderMountFails
        expr: outrider_mount_works == 0
        for: 5m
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
      - alert: OutriderGoalMissed
        expr: outrider_goal_missed > 0
        for: 15m
      - alert: OutriderReplicaOutdated
        expr: time() - outrider_replica_state_timestamp_seconds > 26 * 3600
          or outrider_replica_state_timestamp_seconds - time() > 300
        for: 1h
      - alert: OutriderReplicaUpdateFails
        expr: outrider_replica_update_failed > 0
        for: 1h
      - alert: OutriderReplicaDiffers
        expr: outrider_replica_differing_blocks > 0
          or outrider_condition{condition="replica-differs"} > 0
      - alert: OutriderDataLost
        expr: outrider_incidents{kind=~"lost-write|lost-changes|lost-journal|lost-incidents"} > 0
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
        expr: outrider_mount_exports{state=~"lost|blocked|no_space|outdated|stuck"} > 0
        for: 1m
      - alert: OutriderExportRequestsFail
        expr: increase(outrider_mount_export_io_total{kind="errors"}[10m]) > 0
