# Generated from hosted/program/health/alerts/basic.yaml and hosted/program/health/conditions.rs.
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
        annotations:
          summary: "No leader responds."
          remedy: "Start a server, or see the log of one that is running."
      - alert: OutriderClientEvicted
        expr: outrider_mounts{state="cut_off"} > 0
        for: 5m
        annotations:
          summary: "A client is evicted, but not fenced."
          remedy: "Reboot its host, or power it off and run `outrider fenced`."
      - alert: OutriderEviction
        expr: increase(outrider_evictions_total[10m]) > 0
        annotations:
          summary: "A client was evicted within the last minute."
          remedy: "Check the programs on its host, which have lost their unsynced changes."
      - alert: OutriderNodeUnreachable
        expr: outrider_mounts{state="silent"} > 0 or outrider_unreachable_servers > 0
        for: 1m
        annotations:
          summary: "A client does not respond to the leader.
            Or: A running standby accepts no connection from this host."
          remedy: "Check that its host is up and reaches the leader.
            Or: Check the network and the firewall."
      - alert: OutriderRequestsWait
        expr: outrider_longest_lock_wait_seconds > 30
        for: 1m
        annotations:
          summary: "A client has blocked the lock request of another for 5 s or more."
          remedy: "Check the host of that client, or unmount it there."
      - alert: OutriderNearlyFull
        expr: outrider_free_bytes / outrider_volume_bytes < 0.05
        for: 10m
        annotations:
          summary: "At least 95% of the volume is used."
          remedy: "Delete files or snapshots, or enlarge the device and run `outrider resize`."
      - alert: OutriderGoalMissed
        expr: outrider_goal_missed > 0
        for: 15m
        annotations:
          summary: "Fewer servers can take over than the policy wants.
            Or: The newest snapshot is older than the policy allows.
            Or: A replica is older than the policy allows, is dated in the future, or is absent.
            Or: The history of a replica has fewer days than the policy wants.
            Or: The last scrub is older than the policy allows, or is dated in the future."
          remedy: "Start another server.
            Or: Check `outrider-snapshot@.timer`.
            Or: Check `outrider-replica@.timer` and `outrider replica status` on its host. If it is retired, run `outrider replica retire`.
            Or: Check the space and the options at the replica's site.
            Or: Run `outrider scrub`, with `--data` on a volume that has checksums. Check `outrider-scrub.timer`, or under Kubernetes the controller's log."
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
        annotations:
          summary: "A replica reports blocks that differ from the volume's."
          remedy: "Run `outrider replica verify --fix` on its host, and follow its advice."
      - alert: OutriderDataLost
        expr: outrider_incidents{kind=~"lost-write|lost-changes|lost-journal|lost-incidents"} > 0
        annotations:
          summary: "A host has lost acknowledged writes, unsynced changes or its last syncs."
          remedy: "Check or restore the files that `outrider incidents list` names, and accept the loss."
      - alert: OutriderNeedsRepair
        expr: outrider_bad_blocks{state="lost"} > 0 or outrider_scrub_errors > 0
        annotations:
          summary: "A metadata block is lost, or the last scrub found errors."
          remedy: "Follow the advice of `outrider check`, and scrub again."
      - alert: OutriderBadBlockNotHealed
        expr: outrider_bad_blocks{state="recoverable"} > 0
        for: 15m
        annotations:
          summary: "The leader is rewriting a bad metadata block."
          remedy: "Check the health of the device."
      - alert: OutriderDeviceCorruptsBlocks
        expr: increase(outrider_bad_blocks_found_total[1d]) > 0
      - alert: OutriderFileDataCorrupt
        expr: increase(outrider_mount_events_total{event="checksum_errors"}[1d]) > 0
      - alert: OutriderExportStalled
        expr: outrider_mount_exports{state=~"lost|blocked|no_space|outdated|stuck"} > 0
        for: 1m
        annotations:
          summary: "An export on this host cannot serve, or failed a request within 10 minutes."
          remedy: "See `outrider export list`, and check the guest."
      - alert: OutriderExportRequestsFail
        expr: increase(outrider_mount_export_io_total{kind="errors"}[10m]) > 0
  - name: outrider-conditions
    rules:
      - alert: OutriderLockRecovery
        expr: outrider_condition{condition="lock-recovery"} > 0
        for: 1m
        annotations:
          summary: "A new leader waits for the locks of a client."
          remedy: "Check the host of that client, or wait for its eviction."
      - alert: OutriderQuorumBlockCorrupt
        expr: outrider_condition{condition="quorum-block-corrupt"} > 0
        for: 1m
        annotations:
          summary: "A quorum block is corrupt, so no change becomes durable."
          remedy: "Start the one server of that slot with `--fenced any`."
      - alert: OutriderClosed
        expr: outrider_condition{condition="closed"} > 0
        for: 15m
        annotations:
          summary: "The volume is closed, so mounts serve only root."
          remedy: "Restore all files, and run `outrider tune --reopen`."
      - alert: OutriderSnapshotCorrupt
        expr: outrider_condition{condition="snapshot-corrupt"} > 0
        for: 15m
        annotations:
          summary: "A repair or a scrub has found a snapshot that has lost items."
          remedy: "Copy what you need from the snapshots that `outrider snapshot list` marks, and delete them."
      - alert: OutriderBadBlocksUnlisted
        expr: outrider_condition{condition="bad-blocks-unlisted"} > 0
        for: 15m
        annotations:
          summary: "There are more bad metadata blocks than the leader can list."
          remedy: "Run `outrider check`, and check the health of the device."
      - alert: OutriderBadData
        expr: outrider_condition{condition="bad-data"} > 0
        for: 1m
        annotations:
          summary: "A file has corrupt or unreadable data."
          remedy: "Check the device, and delete or restore what `outrider bad-data list` names."
      - alert: OutriderFull
        expr: outrider_condition{condition="full"} > 0
        for: 1m
        annotations:
          summary: "Less than 1 MiB is free."
          remedy: "Delete files or snapshots, or enlarge the device and run `outrider resize`."
      - alert: OutriderNoSpace
        expr: outrider_condition{condition="no-space"} > 0
        for: 1m
        annotations:
          summary: "Calls on a mount keep failing for lack of space, whatever `df` shows."
          remedy: "Delete files or snapshots, or enlarge the device and run `outrider resize`."
      - alert: OutriderFragmented
        expr: outrider_condition{condition="fragmented"} > 0
        for: 15m
        annotations:
          summary: "Too little space is free in long extents, so creating files can fail."
          remedy: "Delete the oldest snapshots or large files, or enlarge the volume."
      - alert: OutriderMountBroken
        expr: outrider_condition{condition="mount-broken"} > 0
        for: 1m
        annotations:
          summary: "A mount on this host is dead, hung or evicted, or has lost open files."
          remedy: "Mount it again, or restart the programs that have lost files."
      - alert: OutriderMountNotRejoined
        expr: outrider_condition{condition="mount-not-rejoined"} > 0
        for: 2m
        annotations:
          summary: "A mount on this host was evicted and has not rejoined, so its calls wait."
          remedy: "See what its log says that it waits for, or abort it and mount it again."
      - alert: OutriderMountMissing
        expr: outrider_condition{condition="mount-missing"} > 0
        for: 5m
        annotations:
          summary: "A mount in the fstab of this host is absent."
          remedy: "Mount it, or mark it `noauto`."
      - alert: OutriderFrozen
        expr: outrider_condition{condition="frozen"} > 0
        for: 5m
        annotations:
          summary: "The volume is frozen, so writers wait."
          remedy: "Run `outrider thaw`."
      - alert: OutriderLinkDown
        expr: outrider_condition{condition="link-down"} > 0
        for: 1m
        annotations:
          summary: "The network link of the leader is down."
          remedy: "Check its cable and its switch port."
      - alert: OutriderOfflineDataWait
        expr: outrider_condition{condition="offline-data-wait"} > 0
        for: 15m
        annotations:
          summary: "A request has waited a minute for offline data."
          remedy: "Check that the archiver runs and reaches its target."
      - alert: OutriderRequestStalled
        expr: outrider_condition{condition="request-stalled"} > 0
        for: 1m
        annotations:
          summary: "A request has made no progress for a minute."
          remedy: "Check what `outrider status` says that it waits for, or abort its mount."
      - alert: OutriderRevocationStalled
        expr: outrider_condition{condition="revocation-stalled"} > 0
        for: 1m
        annotations:
          summary: "A mount has made no progress for a minute in giving up a cluster lock."
          remedy: "Check the path from its host to the device, or abort the mount."
      - alert: OutriderSnapshotsBlocked
        expr: outrider_condition{condition="snapshots-blocked"} > 0
        for: 15m
        annotations:
          summary: "The list of snapshots is unreadable, or a deletion waits for a client."
          remedy: "Run `outrider check`, or check the host of that client."
      - alert: OutriderServerDown
        expr: outrider_condition{condition="server-down"} > 0
        for: 5m
        annotations:
          summary: "A server has stopped writing to the device, without a clean shutdown."
          remedy: "Start it again. If it is running, check its path to the device."
      - alert: OutriderPathFailing
        expr: outrider_condition{condition="path-failing"} > 0
        for: 1m
        annotations:
          summary: "Within 10 minutes, a mount or a server has failed to use the device."
          remedy: "Repair that host's path to the device. `outrider incidents accept` ends the wait."
      - alert: OutriderSlowDevice
        expr: outrider_condition{condition="slow-device"} > 0
        for: 5m
        annotations:
          summary: "Reading one block took 0.5 s on this host."
          remedy: "Check the device and the path to it."
      - alert: OutriderSnapshotsDeletedEarly
        expr: outrider_condition{condition="snapshots-deleted-early"} > 0
        for: 1m
        annotations:
          summary: "The schedule has deleted snapshots for lack of space within the last day."
          remedy: "Delete files, enlarge the volume, or keep fewer snapshots."
      - alert: OutriderSnapshotFailed
        expr: outrider_condition{condition="snapshot-failed"} > 0
        for: 15m
        annotations:
          summary: "The last run of the schedule could not create its snapshot."
          remedy: "Run `outrider snapshot auto`, and follow its advice."
      - alert: OutriderArchiverFailing
        expr: outrider_condition{condition="archiver-failing"} > 0
        for: 1m
        annotations:
          summary: "Within 10 minutes, the archiver was held up, or has found an object lost."
          remedy: "See `outrider archive status`. `outrider incidents accept` ends the wait."
      - alert: OutriderCallsFailing
        expr: outrider_condition{condition="calls-failing"} > 0
        for: 1m
        annotations:
          summary: "Within 10 minutes, a mount has given EIO for another cause than a bad block."
          remedy: "See that host's log. `outrider incidents accept` ends the wait."
      - alert: OutriderDataUnconfirmed
        expr: outrider_condition{condition="data-unconfirmed"} > 0
        for: 1m
        annotations:
          summary: "Within 10 minutes, overwrites that a crash interrupted have got new checksums."
          remedy: "Check the files if the device is suspect. `outrider incidents accept` ends the wait."
      - alert: OutriderNodeError
        expr: outrider_condition{condition="node-error"} > 0
        for: 1m
        annotations:
          summary: "Within 10 minutes, a node has logged an error that has no other condition."
          remedy: "Follow the advice in that host's log. `outrider incidents accept` ends the wait."
      - alert: OutriderNotChecked
        expr: outrider_condition{condition="not-checked"} > 0
        for: 5m
        annotations:
          summary: "A source of the verdict cannot be read, so a problem may be hidden."
          remedy: "Repair the device or the file that `outrider status` names."
      - alert: OutriderClockSkew
        expr: outrider_condition{condition="clock-skew"} > 0
        for: 15m
        annotations:
          summary: "The clock of a client is 5 s off that of this host."
          remedy: "Synchronize the clocks with NTP."
      - alert: OutriderReplicaHoldsSpace
        expr: outrider_condition{condition="replica-holds-space"} > 0
        for: 30m
        annotations:
          summary: "The snapshots for a replica hold more than half as much space as is free."
          remedy: "Update the replica, or else enlarge the device and run `outrider resize`. Only as a last resort, run `outrider snapshot delete --force`."
  # The driver's rules are not generated.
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
      - alert: OutriderControllerTaskFails
        expr: outrider_csi_task_failing > 0
        for: 15m
      - alert: OutriderMountPodDeleted
        expr: outrider_csi_stopping_mounts > 0
        for: 15m
      - alert: OutriderMetadataUnlimited
        expr: outrider_csi_metadata_unlimited > 0
        for: 1d
