# Prometheus alert rules. They expect the jobs `lockstep` and `lockstep-proxy`, as in prometheus.yml.
# critical: locks are unavailable, or soon can be. warning: act during working hours.
groups:
  - name: lockstep-availability
    rules:
      # Only leaders report members. Dropping `instance` lets the alerts survive a failover.
      - record: member:lockstep_raft_member_reachable:max
        expr: max by (cluster, cell, member) (lockstep_raft_member_reachable)
      - record: voter:lockstep_raft_member_reachable:max
        expr: max by (cluster, cell, member) (lockstep_raft_member_reachable unless lockstep_raft_member_voter == 0)

      - alert: LockstepNoLeader
        expr: max by (cluster, cell) (lockstep_raft_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Cell {{ $labels.cell }} has no leader and grants no locks."
          runbook_url: docs/ops/runbook.md#locks-are-not-granted

      # A leader without a majority steps down and stops reporting its members, so this rule uses scrapes. A node that is
      # down counts for the cells that it last hosted. The other terms cover nodes that have not been seen for a day,
      # and a cluster whose targets have all vanished.
      - alert: LockstepMajorityDown
        expr: |
          count by (cluster) (
              avg by (cluster, cell) ((last_over_time(lockstep_cell_hosted[1d]) == 1)
                * on (cluster, instance) group_left () up{job="lockstep"}) <= 0.5
              or max by (cluster, cell) (lockstep_cell_hosted) == 0)
            or max by (cluster) (up{job="lockstep"}) == 0
            or (count by (cluster) (last_over_time(up{job="lockstep"}[1h])) unless count by (cluster) (up{job="lockstep"}))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot reach a majority of the nodes of a group."
          runbook_url: docs/ops/runbook.md#locks-are-not-granted

      - alert: LockstepNotScraped
        expr: absent(up{job="lockstep"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus has no targets in the job lockstep."
          runbook_url: docs/ops/monitoring.md#alerts

      - alert: LockstepCommitsStalled
        expr: |
          max by (cluster, cell) (lockstep_raft_commit_stalled * lockstep_raft_is_leader) == 1
            or min by (cluster, cell) (lockstep_raft_commit_stalled) == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Cell {{ $labels.cell }} commits nothing and grants no locks."
          runbook_url: docs/ops/runbook.md#locks-are-not-granted

      # A leader reports every member but itself.
      - alert: LockstepQuorumAtRisk
        expr: |
          count by (cluster, cell) (voter:lockstep_raft_member_reachable:max == 0)
            >= floor(count by (cluster, cell) (voter:lockstep_raft_member_reachable:max) / 2)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "One more failure can stop cell {{ $labels.cell }}."
          runbook_url: docs/ops/runbook.md#a-node-is-unreachable-or-rejected

      - alert: LockstepNodeDown
        expr: up{job="lockstep"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape node {{ $labels.instance }}."
          runbook_url: docs/ops/runbook.md#a-node-is-unreachable-or-rejected

      # A scrape also succeeds on a node that lost its volume, which reports no shards.
      - alert: LockstepShardUnresponsive
        expr: |
          min by (cluster, instance) (lockstep_shard_responsive) == 0
            or count by (cluster, instance) (up{job="lockstep"} == 1 unless on (cluster, instance) lockstep_shard_responsive)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A shard on {{ $labels.instance }} does not respond, or the node has no data. /readyz says which."
          runbook_url: docs/ops/monitoring.md#http-endpoints

      - alert: LockstepMemberUnreachable
        expr: min by (cluster, member) (member:lockstep_raft_member_reachable:max) == 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "A leader cannot reach node {{ $labels.member }}."
          runbook_url: docs/ops/runbook.md#a-node-is-unreachable-or-rejected

      # Both nodes follow the leader, so the cell works until that leader fails.
      - alert: LockstepFollowersPartitioned
        expr: |
          min by (cluster, instance, member) (lockstep_raft_peer_connected == 0
            and on (cluster, cell, instance) lockstep_raft_has_leader == 1
            and on (cluster, cell, member) voter:lockstep_raft_member_reachable:max == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach node {{ $labels.member }}, so they may be unable to elect a new leader."
          runbook_url: docs/ops/runbook.md#followers-cannot-reach-each-other

      - alert: LockstepMemberStalled
        expr: max by (cluster, member) (lockstep_raft_member_stalled) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.member }} acknowledges no entries."
          runbook_url: docs/ops/runbook.md#a-node-is-unreachable-or-rejected

      - alert: LockstepReplicaStale
        expr: max by (cluster, instance) (lockstep_raft_commit_stalled + (1 - lockstep_raft_has_leader)) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has no leader or sees no commits in some cells."
          runbook_url: docs/ops/runbook.md#a-node-is-unreachable-or-rejected

      # How many seconds a replica is behind the most advanced one. Cell time advances as a replica applies the log, so
      # unlike a lag in entries, this does not grow with the load. Subtracting timestamps cancels the time between two
      # nodes' scrapes. That would invent a lag while cell time is stopped, so the last factor is 0 for a current replica.
      - record: replica:lockstep_cell_time_seconds:lag
        expr: |
          (max by (cluster, cell) (lockstep_cell_time_seconds - timestamp(lockstep_cell_time_seconds))
              - on (cluster, cell) group_right () (lockstep_cell_time_seconds - timestamp(lockstep_cell_time_seconds)))
            * (max by (cluster, cell) (lockstep_cell_time_seconds) > bool on (cluster, cell) group_right () lockstep_cell_time_seconds)

      # A member that still receives data is neither stalled nor stale. An idle cell's time advances in steps of 5 s. The
      # range covers scrapes that fail on the member's full link.
      - alert: LockstepMemberBehind
        expr: max by (cluster, instance) (last_over_time(replica:lockstep_cell_time_seconds:lag[5m])) > 15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has not caught up with the other members for 10 minutes."
          runbook_url: docs/ops/runbook.md#a-node-stays-behind

      - alert: LockstepFrequentElections
        expr: sum by (cluster, cell) (increase(lockstep_raft_elections_won_total[15m])) >= 4
        labels: {severity: warning}
        annotations:
          summary: "Cell {{ $labels.cell }} lost its leader at least 4 times in 15 minutes."
          runbook_url: docs/ops/runbook.md#requests-are-slow

      - alert: LockstepGracePeriod
        expr: max by (cluster, cell) (lockstep_cell_in_grace_period) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Cell {{ $labels.cell }} has namespaces that get no locks until their post-restore grace period ends."
          runbook_url: docs/ops/runbook.md#locks-are-not-granted

      # The leader counts mismatches. If it is the replica that diverged, it exits, and LockstepNodeDown fires instead.
      - alert: LockstepReplicasDiverged
        expr: >-
          sum by (cluster, cell) (increase(lockstep_digest_mismatches_total[1h])) > 0
            or max by (cluster, cell) (lockstep_raft_quarantined) == 1
        labels: {severity: critical}
        annotations:
          summary: "The replicas of cell {{ $labels.cell }} have different states."
          runbook_url: docs/ops/runbook.md#replicas-are-inconsistent

      # The range covers a change of the leader that saves the backups.
      - alert: LockstepRolledBack
        expr: max by (cluster) (max_over_time(lockstep_backup_rolled_back[2m])) == 1
        labels: {severity: critical}
        annotations:
          summary: "The cluster has started from older state than its latest backup, so a lock can have two holders."
          runbook_url: docs/ops/runbook.md#a-cluster-was-rolled-back

      - alert: LockstepDataDirectoryLost
        expr: lockstep_data_directory_lost == 1
        labels: {severity: critical}
        annotations:
          summary: "The data directory of {{ $labels.instance }} was emptied or moved, or has lost a file. Do not restart the node."
          runbook_url: docs/ops/runbook.md#a-data-directory-was-emptied

  - name: lockstep-performance
    rules:
      - record: cluster:lockstep_holds_expired:increase15m
        expr: sum by (cluster) (increase(lockstep_holds_ended_total{reason="expired"}[15m]))

      - alert: LockstepSlowDisk
        expr: |
          histogram_quantile(0.99,
            sum by (cluster, instance, shard, le) (rate(lockstep_wal_write_duration_seconds_bucket[5m]))) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "WAL writes on {{ $labels.instance }} take {{ $value | humanizeDuration }} at p99."
          runbook_url: docs/ops/runbook.md#requests-are-slow

      - alert: LockstepVerySlowDisk
        expr: |
          max by (cluster, instance) (
            rate(lockstep_wal_write_duration_seconds_sum[1m]) / rate(lockstep_wal_write_duration_seconds_count[1m])) > 0.1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "WAL writes on {{ $labels.instance }} take {{ $value | humanizeDuration }} on average."
          runbook_url: docs/ops/runbook.md#requests-are-slow

      - alert: LockstepSlowRequests
        expr: |
          histogram_quantile(0.99,
            sum by (cluster, instance, le) (rate(lockstep_request_duration_seconds_bucket[5m]))) > 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Requests to {{ $labels.instance }} take {{ $value | humanizeDuration }} at p99."
          runbook_url: docs/ops/runbook.md#requests-are-slow

      - alert: LockstepShardSaturated
        expr: lockstep_throttled_connections > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} on {{ $labels.instance }} is throttling its busiest clients."
          runbook_url: docs/ops/runbook.md#requests-are-slow

      - alert: LockstepLateKeepAlives
        expr: |
          sum by (cluster, cell) (rate(lockstep_keep_alive_margin_ratio_bucket{le="0.3"}[5m]))
            / sum by (cluster, cell) (rate(lockstep_keep_alive_margin_ratio_count[5m])) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Over 1% of the keep-alives in cell {{ $labels.cell }} arrive with less than 30% of the TTL left."
          runbook_url: docs/ops/runbook.md#sessions-expire

      # The minimum keeps one crashed client from alerting in a quiet cluster.
      - alert: LockstepHoldsExpiring
        expr: |
          cluster:lockstep_holds_expired:increase15m > 3 * avg_over_time(cluster:lockstep_holds_expired:increase15m[1d])
            and cluster:lockstep_holds_expired:increase15m >= 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Holds are expiring at over 3 times their daily mean."
          runbook_url: docs/ops/runbook.md#sessions-expire

  # Route these to each team by the label `lock_namespace`.
  - name: lockstep-namespaces
    rules:
      - alert: LockstepHoldersExpiring
        expr: round(sum by (cluster, lock_namespace) (increase(lockstep_namespace_sessions_expired_total[5m]))) >= 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} holders in namespace {{ $labels.lock_namespace }} expired in 5 minutes."
          runbook_url: docs/ops/runbook.md#sessions-expire

      # Some applications let every lease expire, so this compares with the day before.
      - alert: LockstepLeasesExpiring
        expr: |
          round(sum by (cluster, lock_namespace) (increase(lockstep_namespace_holds_expired_total{holder="lease"}[5m]))) >= 3
            unless sum by (cluster, lock_namespace) (increase(lockstep_namespace_holds_expired_total{holder="lease"}[1h] offset 1410m)) >= 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} leases in namespace {{ $labels.lock_namespace }} expired in 5 minutes."
          runbook_url: docs/ops/runbook.md#sessions-expire

      - alert: LockstepWorkerStuck
        expr: sum by (cluster, lock_namespace) (lockstep_namespace_workers{state="stuck"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A partition worker in namespace {{ $labels.lock_namespace }} ignores the request to stop. `lockstep top` names it."
          runbook_url: docs/ops/runbook.md#partitions-are-not-processed

      # A worker can fall silent and expire between two scrapes.
      - alert: LockstepWorkerDead
        expr: |
          sum by (cluster, lock_namespace) (lockstep_namespace_workers{state="silent"}) > 0
            or (sum by (cluster, lock_namespace) (increase(lockstep_namespace_sessions_expired_total[5m])) > 0
              and sum by (cluster, lock_namespace) (max_over_time(lockstep_namespace_workers[5m])) > 0)
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "A partition worker or another holder in namespace {{ $labels.lock_namespace }} is silent or has expired. `lockstep top` names it."
          runbook_url: docs/ops/runbook.md#partitions-are-not-processed

      - alert: LockstepNamespacesHidden
        expr: max by (cluster) (lockstep_namespaces_hidden) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus has no valid credentials, so the alerts about namespaces cannot fire."
          runbook_url: docs/ops/monitoring.md#metrics-per-namespace

  - name: lockstep-resources
    rules:
      - alert: LockstepDiskStalled
        expr: lockstep_wal_stalled == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "WAL writes on {{ $labels.instance }} do not complete."
          runbook_url: docs/ops/runbook.md#a-disk-fails-or-data-is-corrupt

      - alert: LockstepDiskFull
        expr: lockstep_wal_low_on_space == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} has no disk space for its next WAL segment."
          runbook_url: docs/ops/runbook.md#a-disk-is-full

      # The delay ignores the initial growth of the WAL, which is bounded.
      - alert: LockstepDiskFillingUp
        expr: min by (cluster, instance) (predict_linear(lockstep_wal_space_available_bytes[1h], 4 * 3600)) < 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "At the current rate, the disk of node {{ $labels.instance }} is full within 4 hours."
          runbook_url: docs/ops/runbook.md#a-disk-is-full

      # A quiet node needs no snapshot for hours. A busy shard takes one at least every 786,432 entries.
      - alert: LockstepSnapshotsOverdue
        expr: |
          time() - max by (cluster, instance) (lockstep_snapshot_last_success_timestamp_seconds) > 3600
          and max by (cluster, instance) (increase(lockstep_wal_records_total[1h])) > 2e6
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} is busy, but has completed no snapshot for an hour."
          runbook_url: docs/ops/runbook.md#a-disk-is-full

      # Fires at once, because a leak can fill a cell within a minute.
      - alert: LockstepCellNearlyFull
        expr: |
          (max by (cluster, cell) (lockstep_cell_fullness_ratio) >= 0.7)
            * on (cluster, cell) group_right max by (cluster, cell, lock_namespace) (lockstep_namespace_largest == 1)
          or on (cluster, cell) max by (cluster, cell) (lockstep_cell_fullness_ratio) >= 0.7
        labels: {severity: warning}
        annotations:
          summary: "Cell {{ $labels.cell }} is {{ $value | humanizePercentage }} full. {{ with $labels.lock_namespace }}Namespace {{ . }} uses the most{{ else }}`lockstep top` names its largest user{{ end }}."
          runbook_url: docs/ops/runbook.md#a-cell-is-nearly-full

      - alert: LockstepCellMemoryHigh
        expr: max by (cluster, cell, kind) (lockstep_cell_memory_bytes{kind="watches"} / lockstep_cell_memory_limit_bytes) > 0.75
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Cell {{ $labels.cell }} uses {{ $value | humanizePercentage }} of its memory for {{ $labels.kind }}."
          runbook_url: docs/ops/runbook.md#requests-are-rejected

      - alert: LockstepQuotaExceeded
        expr: sum by (cluster, quota) (rate(lockstep_quota_rejections_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A tenant keeps exceeding its {{ $labels.quota }} quota."
          runbook_url: docs/ops/runbook.md#requests-are-rejected

      - alert: LockstepFileDescriptorsHigh
        expr: process_open_fds{job=~"lockstep|lockstep-proxy"} / process_max_fds > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors."
          runbook_url: docs/ops/runbook.md#requests-are-rejected

      - alert: LockstepBackupsFailing
        expr: sum by (cluster) (increase(lockstep_backups_total{outcome="failed"}[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Scheduled backups keep failing."
          runbook_url: docs/ops/runbook.md#backups-fail

      # Replace 3600 with `backup.interval` in seconds. The range covers a move to nodes that have no `[backup]` table.
      - alert: LockstepBackupOverdue
        expr: time() - max by (cluster) (max_over_time(lockstep_backup_timestamp_seconds[1d])) > 2 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "No backup is newer than two intervals."
          runbook_url: docs/ops/runbook.md#backups-fail

  - name: lockstep-security
    rules:
      - alert: LockstepCertificateExpiring
        expr: (lockstep_tls_expiry_timestamp_seconds or lockstep_proxy_tls_expiry_timestamp_seconds) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A certificate or CA on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook_url: docs/ops/runbook.md#certificates-or-policies-are-out-of-date

      - alert: LockstepCertificateExpiryImminent
        expr: (lockstep_tls_expiry_timestamp_seconds or lockstep_proxy_tls_expiry_timestamp_seconds) - time() < 2 * 86400
        labels: {severity: critical}
        annotations:
          summary: "A certificate or CA on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook_url: docs/ops/runbook.md#certificates-or-policies-are-out-of-date

      - alert: LockstepTlsReloadFailed
        expr: lockstep_tls_reload_failed == 1 or lockstep_proxy_tls_reload_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A TLS file on {{ $labels.instance }} is unusable, so the process could not restart."
          runbook_url: docs/ops/runbook.md#certificates-or-policies-are-out-of-date

      - alert: LockstepDenyListsDiffer
        expr: max by (cluster) (lockstep_tls_denied_keys) != min by (cluster) (lockstep_tls_denied_keys)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The nodes have different certificate deny-lists."
          runbook_url: docs/ops/runbook.md#certificates-or-policies-are-out-of-date

      - alert: LockstepPoliciesDiffer
        expr: max by (cluster) (lockstep_policy_version) != min by (cluster) (lockstep_policy_version)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The policy has not reached every cell and node. Rerun lockstep policy apply."
          runbook_url: docs/ops/runbook.md#certificates-or-policies-are-out-of-date

      - alert: LockstepHandshakesFailing
        expr: sum by (cluster, instance, port) (rate(lockstep_handshakes_total{outcome!="completed"}[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Over 1 handshake per second fails on the {{ $labels.port }} port of {{ $labels.instance }}."
          runbook_url: docs/ops/runbook.md#requests-are-rejected

      # A storm that the cluster is sized for drains within half a TTL, so consecutive scrapes do not see it.
      - alert: LockstepHandshakeBacklog
        expr: lockstep_handshake_backlog > 100 or lockstep_proxy_handshake_backlog > 100
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "Over 100 connections are waiting for a TLS handshake with {{ $labels.instance }}."
          runbook_url: docs/ops/runbook.md#clients-wait-to-connect

      - alert: LockstepAuthenticationFailing
        expr: |
          sum by (cluster) (rate(lockstep_authentication_failures_total[5m])
            or rate(lockstep_proxy_errors_total{reason="UNAUTHENTICATED"}[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Over 1 connection or proxied request per second has invalid credentials."
          runbook_url: docs/ops/runbook.md#requests-are-rejected

  - name: lockstep-proxy
    rules:
      - alert: LockstepProxyDown
        expr: up{job="lockstep-proxy"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape proxy {{ $labels.instance }}."
          runbook_url: docs/ops/runbook.md#a-proxy-fails

      - alert: LockstepAllProxiesDown
        expr: |
          max by (cluster) (up{job="lockstep-proxy"}) == 0
            or (count by (cluster) (last_over_time(up{job="lockstep-proxy"}[1h])) unless count by (cluster) (up{job="lockstep-proxy"}))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape any proxy, so gRPC and HTTP callers may get no locks."
          runbook_url: docs/ops/runbook.md#a-proxy-fails

      # A proxy that has never reached the cluster reports 0 cells.
      - alert: LockstepProxyDisconnected
        expr: lockstep_proxy_cells_connected < lockstep_proxy_cells or lockstep_proxy_cells == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Proxy {{ $labels.instance }} is not connected to every cell's leader."
          runbook_url: docs/ops/runbook.md#a-proxy-fails

      - alert: LockstepProxyOverloaded
        expr: rate(lockstep_proxy_errors_total{reason="OVERLOADED"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Proxy {{ $labels.instance }} keeps rejecting requests as overloaded."
          runbook_url: docs/ops/runbook.md#a-proxy-fails
