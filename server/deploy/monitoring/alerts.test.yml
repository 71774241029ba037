# Run with `promtool test rules alerts.test.yml`. Each test has a sample per minute, and checks its alert
# before and after it is due. Most have a healthy series too, which must not alert.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'lockstep_raft_has_leader{cell="0",instance="a"}', values: 0+0x30}
      - {series: 'lockstep_raft_has_leader{cell="0",instance="b"}', values: 0+0x30}
      - {series: 'lockstep_raft_has_leader{cell="1",instance="a"}', values: 0+0x30}
      - {series: 'lockstep_raft_has_leader{cell="1",instance="b"}', values: 1+0x30}
    alert_rule_test:
      - {alertname: LockstepNoLeader, eval_time: 0m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepNoLeader",alertstate="firing"})'
        eval_time: 1m
        exp_samples: [{labels: '{cell="0"}', value: 1}]

  - interval: 1m
    input_series:
      # In x, the one node of cell 1 fails. In y, a retired node and one of three members fail.
      - {series: 'up{job="lockstep",cluster="x",instance="a"}', values: 1+0x5}
      - {series: 'up{job="lockstep",cluster="x",instance="b"}', values: 1+0x5}
      - {series: 'up{job="lockstep",cluster="x",instance="c"}', values: 1 0+0x4}
      - {series: 'lockstep_cell_hosted{cluster="x",instance="a",cell="0"}', values: 1+0x5}
      - {series: 'lockstep_cell_hosted{cluster="x",instance="b",cell="0"}', values: 1+0x5}
      - {series: 'lockstep_cell_hosted{cluster="x",instance="c",cell="1"}', values: 1 stale}
      - {series: 'up{job="lockstep",cluster="y",instance="a"}', values: 1 0+0x4}
      - {series: 'up{job="lockstep",cluster="y",instance="b"}', values: 1 0+0x4}
      - {series: 'up{job="lockstep",cluster="y",instance="c"}', values: 1+0x5}
      - {series: 'up{job="lockstep",cluster="y",instance="d"}', values: 1+0x5}
      - {series: 'lockstep_cell_hosted{cluster="y",instance="a",cell="0"}', values: 0 stale}
      - {series: 'lockstep_cell_hosted{cluster="y",instance="b",cell="0"}', values: 1 stale}
      - {series: 'lockstep_cell_hosted{cluster="y",instance="c",cell="0"}', values: 1+0x5}
      - {series: 'lockstep_cell_hosted{cluster="y",instance="d",cell="0"}', values: 1+0x5}
      # Prometheus has never seen a node of v's cell 1, or any node of w.
      - {series: 'up{job="lockstep",cluster="v",instance="a"}', values: 1+0x5}
      - {series: 'lockstep_cell_hosted{cluster="v",instance="a",cell="0"}', values: 1+0x5}
      - {series: 'lockstep_cell_hosted{cluster="v",instance="a",cell="1"}', values: 0+0x5}
      - {series: 'up{job="lockstep",cluster="w",instance="a"}', values: 0+0x5}
    alert_rule_test:
      - {alertname: LockstepMajorityDown, eval_time: 0m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepMajorityDown",alertstate="firing"})'
        eval_time: 2m
        exp_samples: [{labels: '{cluster="x"}', value: 1}, {labels: '{cluster="v"}', value: 1}, {labels: '{cluster="w"}', value: 1}]

  - interval: 1m
    input_series:
      # All targets of x vanish, and one of y.
      - {series: 'up{job="lockstep",cluster="x",instance="a"}', values: 1 stale}
      - {series: 'up{job="lockstep",cluster="y",instance="a"}', values: 1 stale}
      - {series: 'up{job="lockstep",cluster="y",instance="b"}', values: 1+0x5}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepMajorityDown",alertstate="firing"})'
        eval_time: 3m
        exp_samples: [{labels: '{cluster="x"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'up{job="lockstep"}', values: 1+0x9 stale}
    alert_rule_test:
      - {alertname: LockstepNotScraped, eval_time: 14m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepNotScraped",alertstate="firing"})'
        eval_time: 15m
        exp_samples: [{labels: '{job="lockstep"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_raft_commit_stalled{cell="0",instance="a"}', values: 1+0x30}
      - {series: 'lockstep_raft_commit_stalled{cell="0",instance="b"}', values: 0+0x30}
      - {series: 'lockstep_raft_commit_stalled{cell="1",instance="a"}', values: 0+0x30}
      - {series: 'lockstep_raft_commit_stalled{cell="1",instance="b"}', values: 1+0x30}
      - {series: 'lockstep_raft_commit_stalled{cell="2",instance="a"}', values: 1+0x30}
      - {series: 'lockstep_raft_is_leader{cell="0",instance="a"}', values: 1+0x30}
      - {series: 'lockstep_raft_is_leader{cell="0",instance="b"}', values: 0+0x30}
      - {series: 'lockstep_raft_is_leader{cell="1",instance="a"}', values: 1+0x30}
      - {series: 'lockstep_raft_is_leader{cell="1",instance="b"}', values: 0+0x30}
    alert_rule_test:
      - {alertname: LockstepCommitsStalled, eval_time: 0m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepCommitsStalled",alertstate="firing"})'
        eval_time: 1m
        exp_samples: [{labels: '{cell="0"}', value: 1}, {labels: '{cell="2"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_raft_member_reachable{cell="0",member="2"}', values: 0+0x30}
      - {series: 'lockstep_raft_member_reachable{cell="0",member="3"}', values: 0+0x30}
      - {series: 'lockstep_raft_member_reachable{cell="0",member="4"}', values: 1+0x30}
      - {series: 'lockstep_raft_member_reachable{cell="0",member="5"}', values: 1+0x30}
      # Learners neither mask the alert nor cause it.
      - {series: 'lockstep_raft_member_reachable{cell="0",member="6"}', values: 1+0x30}
      - {series: 'lockstep_raft_member_voter{cell="0",member="6"}', values: 0+0x30}
      - {series: 'lockstep_raft_member_reachable{cell="0",member="7"}', values: 1+0x30}
      - {series: 'lockstep_raft_member_voter{cell="0",member="7"}', values: 0+0x30}
      - {series: 'lockstep_raft_member_reachable{cell="1",member="6"}', values: 0+0x30}
      - {series: 'lockstep_raft_member_voter{cell="1",member="6"}', values: 0+0x30}
      - {series: 'lockstep_raft_member_reachable{cell="1",member="2"}', values: 0+0x30}
      - {series: 'lockstep_raft_member_reachable{cell="1",member="3"}', values: 1+0x30}
      - {series: 'lockstep_raft_member_reachable{cell="1",member="4"}', values: 1+0x30}
      - {series: 'lockstep_raft_member_reachable{cell="1",member="5"}', values: 1+0x30}
    alert_rule_test:
      - {alertname: LockstepQuorumAtRisk, eval_time: 4m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepQuorumAtRisk",alertstate="firing"})'
        eval_time: 5m
        exp_samples: [{labels: '{cell="0"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'up{instance="a",job="lockstep"}', values: 0+0x30}
      - {series: 'up{instance="b",job="lockstep"}', values: 1+0x30}
    alert_rule_test:
      - {alertname: LockstepNodeDown, eval_time: 0m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepNodeDown",alertstate="firing"})'
        eval_time: 1m
        exp_samples: [{labels: '{instance="a",job="lockstep"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_raft_member_reachable{cell="0",instance="a",member="2"}', values: 0+0x9 stale}
      - {series: 'lockstep_raft_member_reachable{cell="0",instance="b",member="2"}', values: _x10 0+0x20}
      - {series: 'lockstep_raft_member_reachable{cell="0",instance="b",member="3"}', values: 1+0x30}
    alert_rule_test:
      - {alertname: LockstepMemberUnreachable, eval_time: 19m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepMemberUnreachable",alertstate="firing"})'
        eval_time: 20m
        exp_samples: [{labels: '{member="2"}', value: 1}]

  - interval: 1m
    input_series:
      # Node 1 leads. Node 2 (b) cannot reach node 3, node 4 is down, and node 5 (e) is cut off from all.
      - {series: 'lockstep_raft_member_reachable{cell="0",instance="a",member="2"}', values: 1+0x30}
      - {series: 'lockstep_raft_member_reachable{cell="0",instance="a",member="3"}', values: 1+0x30}
      - {series: 'lockstep_raft_member_reachable{cell="0",instance="a",member="4"}', values: 0+0x30}
      - {series: 'lockstep_raft_has_leader{cell="0",instance="b"}', values: 1+0x30}
      - {series: 'lockstep_raft_has_leader{cell="0",instance="c"}', values: 1+0x30}
      - {series: 'lockstep_raft_has_leader{cell="0",instance="e"}', values: 0+0x30}
      - {series: 'lockstep_raft_peer_connected{cell="0",instance="b",member="1"}', values: 1+0x30}
      - {series: 'lockstep_raft_peer_connected{cell="0",instance="b",member="3"}', values: 0+0x30}
      - {series: 'lockstep_raft_peer_connected{cell="0",instance="b",member="4"}', values: 0+0x30}
      - {series: 'lockstep_raft_peer_connected{cell="0",instance="e",member="2"}', values: 0+0x30}
      # This link returns in time.
      - {series: 'lockstep_raft_peer_connected{cell="0",instance="c",member="2"}', values: 0 0 1+0x28}
    alert_rule_test:
      - {alertname: LockstepFollowersPartitioned, eval_time: 4m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepFollowersPartitioned",alertstate="firing"})'
        eval_time: 5m
        exp_samples: [{labels: '{instance="b",member="3"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_raft_member_stalled{cell="0",member="2"}', values: 1+0x30}
      - {series: 'lockstep_raft_member_stalled{cell="0",member="3"}', values: 0+0x30}
    alert_rule_test:
      - {alertname: LockstepMemberStalled, eval_time: 0m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepMemberStalled",alertstate="firing"})'
        eval_time: 1m
        exp_samples: [{labels: '{member="2"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_raft_commit_stalled{cell="0",instance="a"}', values: 1+0x30}
      - {series: 'lockstep_raft_commit_stalled{cell="0",instance="b"}', values: 0+0x30}
      - {series: 'lockstep_raft_commit_stalled{cell="0",instance="c"}', values: 0+0x30}
      - {series: 'lockstep_raft_has_leader{cell="0",instance="a"}', values: 1+0x30}
      - {series: 'lockstep_raft_has_leader{cell="0",instance="b"}', values: 1+0x30}
      - {series: 'lockstep_raft_has_leader{cell="0",instance="c"}', values: 0+0x30}
    alert_rule_test:
      - {alertname: LockstepReplicaStale, eval_time: 1m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepReplicaStale",alertstate="firing"})'
        eval_time: 2m
        exp_samples: [{labels: '{instance="a"}', value: 1}, {labels: '{instance="c"}', value: 1}]

  # b applies nothing, c stays 30 s behind, and some scrapes of d fail. All have caught up after 15 minutes.
  - interval: 1m
    input_series:
      - {series: 'lockstep_cell_time_seconds{cell="0",instance="a"}', values: 100+60x20}
      - {series: 'lockstep_cell_time_seconds{cell="0",instance="b"}', values: 70+0x14 1000+60x5}
      - {series: 'lockstep_cell_time_seconds{cell="0",instance="c"}', values: 70+60x14 1000+60x5}
      - {series: 'lockstep_cell_time_seconds{cell="0",instance="d"}', values: 70+0x4 stale _ 70+0x7 1000+60x5}
      - {series: 'lockstep_cell_time_seconds{cell="1",instance="a"}', values: 0+60x20}
      - {series: 'lockstep_cell_time_seconds{cell="1",instance="b"}', values: 0+60x20}
    alert_rule_test:
      - {alertname: LockstepMemberBehind, eval_time: 9m, exp_alerts: []}
      - {alertname: LockstepMemberBehind, eval_time: 15m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepMemberBehind",alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{instance="b"}', value: 1}, {labels: '{instance="c"}', value: 1}, {labels: '{instance="d"}', value: 1}]

  # No member stays behind: b is one idle tick late, c catches up, d is removed, and e is in another cluster.
  - interval: 1m
    input_series:
      - {series: 'lockstep_cell_time_seconds{cell="0",instance="a"}', values: 1000+60x30}
      - {series: 'lockstep_cell_time_seconds{cell="0",instance="b"}', values: 994+60x30}
      - {series: 'lockstep_cell_time_seconds{cell="0",instance="c"}', values: 0+0x8 1540+60x21}
      - {series: 'lockstep_cell_time_seconds{cell="0",instance="d"}', values: 1000+60x3 stale}
      - {series: 'lockstep_cell_time_seconds{cell="0",instance="e",cluster="new"}', values: 0+60x30}
    promql_expr_test:
      - expr: 'count_over_time(ALERTS{alertname="LockstepMemberBehind",alertstate="firing"}[30m])'
        eval_time: 30m
        exp_samples: []

  # a and b are scraped a minute apart. Both are current, in a running cell and in one whose time has stopped.
  - interval: 1m
    input_series:
      - {series: 'lockstep_cell_time_seconds{cell="0",instance="a"}', values: 0 _ 120 _ 240 _ 360 _ 480 _ 600 _ 720 _ 840 stale}
      - {series: 'lockstep_cell_time_seconds{cell="0",instance="b"}', values: _ 60 _ 180 _ 300 _ 420 _ 540 _ 660 _ 780 _ stale}
      - {series: 'lockstep_cell_time_seconds{cell="1",instance="a"}', values: 7 _ 7 _ 7 _ 7 _ 7 _ 7 _ 7 _ 7 stale}
      - {series: 'lockstep_cell_time_seconds{cell="1",instance="b"}', values: _ 7 _ 7 _ 7 _ 7 _ 7 _ 7 _ 7 _ stale}
    promql_expr_test:
      - expr: 'count_over_time(ALERTS{alertname="LockstepMemberBehind"}[30m])'
        eval_time: 30m
        exp_samples: []

  - interval: 1m
    input_series:
      - {series: 'lockstep_raft_elections_won_total{cell="0",instance="a"}', values: 1+0x15 2 2 3 3 3}
      - {series: 'lockstep_raft_elections_won_total{cell="0",instance="b"}', values: 0+0x15 0 1 1 2 2}
      - {series: 'lockstep_raft_elections_won_total{cell="1",instance="a"}', values: 1+0x15 2 3 3 3 3}
    alert_rule_test:
      - {alertname: LockstepFrequentElections, eval_time: 18m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepFrequentElections",alertstate="firing"})'
        eval_time: 19m
        exp_samples: [{labels: '{cell="0"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_cell_in_grace_period{cell="0",instance="a"}', values: 1+0x30}
      - {series: 'lockstep_cell_in_grace_period{cell="1",instance="a"}', values: 0+0x30}
    alert_rule_test:
      - {alertname: LockstepGracePeriod, eval_time: 4m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepGracePeriod",alertstate="firing"})'
        eval_time: 5m
        exp_samples: [{labels: '{cell="0"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_wal_write_duration_seconds_bucket{instance="a",le="0.0256"}', values: 0+95x30}
      - {series: 'lockstep_wal_write_duration_seconds_bucket{instance="a",le="0.1024"}', values: 0+100x30}
      - {series: 'lockstep_wal_write_duration_seconds_bucket{instance="a",le="+Inf"}', values: 0+100x30}
      - {series: 'lockstep_wal_write_duration_seconds_bucket{instance="b",le="0.0256"}', values: 0+100x30}
      - {series: 'lockstep_wal_write_duration_seconds_bucket{instance="b",le="0.1024"}', values: 0+100x30}
      - {series: 'lockstep_wal_write_duration_seconds_bucket{instance="b",le="+Inf"}', values: 0+100x30}
    alert_rule_test:
      - {alertname: LockstepSlowDisk, eval_time: 10m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepSlowDisk",alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_request_duration_seconds_bucket{instance="a",le="0.1024"}', values: 0+95x30}
      - {series: 'lockstep_request_duration_seconds_bucket{instance="a",le="0.2048"}', values: 0+100x30}
      - {series: 'lockstep_request_duration_seconds_bucket{instance="a",le="+Inf"}', values: 0+100x30}
      - {series: 'lockstep_request_duration_seconds_bucket{instance="b",le="0.1024"}', values: 0+100x30}
      - {series: 'lockstep_request_duration_seconds_bucket{instance="b",le="0.2048"}', values: 0+100x30}
      - {series: 'lockstep_request_duration_seconds_bucket{instance="b",le="+Inf"}', values: 0+100x30}
    alert_rule_test:
      - {alertname: LockstepSlowRequests, eval_time: 10m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepSlowRequests",alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_throttled_connections{instance="a"}', values: 3+0x30}
      - {series: 'lockstep_throttled_connections{instance="b"}', values: 0+0x30}
    alert_rule_test:
      - {alertname: LockstepShardSaturated, eval_time: 4m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepShardSaturated",alertstate="firing"})'
        eval_time: 5m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_keep_alive_margin_ratio_bucket{cell="0",le="0.3"}', values: 0+20x10}
      - {series: 'lockstep_keep_alive_margin_ratio_bucket{cell="1",le="0.3"}', values: 0+5x10}
      - {series: 'lockstep_keep_alive_margin_ratio_count{cell="0"}', values: 0+1000x10}
      - {series: 'lockstep_keep_alive_margin_ratio_count{cell="1"}', values: 0+1000x10}
    alert_rule_test:
      - {alertname: LockstepLateKeepAlives, eval_time: 5m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepLateKeepAlives",alertstate="firing"})'
        eval_time: 6m
        exp_samples: [{labels: '{cell="0"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_holds_ended_total{cluster="x",reason="expired"}', values: 0+0x120 50+50x20}
      - {series: 'lockstep_holds_ended_total{cluster="steady",reason="expired"}', values: 0+50x141}
      - {series: 'lockstep_holds_ended_total{cluster="quiet",reason="expired"}', values: 0+0x120 2+0x20}
    alert_rule_test:
      - {alertname: LockstepHoldsExpiring, eval_time: 125m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepHoldsExpiring",alertstate="firing"})'
        eval_time: 126m
        exp_samples: [{labels: '{cluster="x"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_wal_stalled{instance="a"}', values: 1+0x30}
      - {series: 'lockstep_wal_stalled{instance="b"}', values: 0+0x30}
    alert_rule_test:
      - {alertname: LockstepDiskStalled, eval_time: 0m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepDiskStalled",alertstate="firing"})'
        eval_time: 1m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_wal_low_on_space{instance="a"}', values: 1+0x30}
      - {series: 'lockstep_wal_low_on_space{instance="b"}', values: 0+0x30}
    alert_rule_test:
      - {alertname: LockstepDiskFull, eval_time: 0m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepDiskFull",alertstate="firing"})'
        eval_time: 1m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_cell_memory_bytes{cell="0",kind="watches"}', values: 80+0x30}
      - {series: 'lockstep_cell_memory_bytes{cell="1",kind="watches"}', values: 70+0x30}
      - {series: 'lockstep_cell_memory_limit_bytes{cell="0",kind="watches"}', values: 100+0x30}
      - {series: 'lockstep_cell_memory_limit_bytes{cell="1",kind="watches"}', values: 100+0x30}
    alert_rule_test:
      - {alertname: LockstepCellMemoryHigh, eval_time: 4m, exp_alerts: []}
      - alertname: LockstepCellMemoryHigh
        eval_time: 5m
        exp_alerts:
          - exp_labels: {cell: "0", kind: watches, severity: warning}
            exp_annotations:
              summary: Cell 0 uses 80% of its memory for watches.
              runbook_url: docs/ops/runbook.md#requests-are-rejected
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepCellMemoryHigh",alertstate="firing"})'
        eval_time: 5m
        exp_samples: [{labels: '{cell="0",kind="watches"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_quota_rejections_total{quota="locks"}', values: 0+5x30}
      - {series: 'lockstep_quota_rejections_total{quota="waiters"}', values: 0 9+0x30}
    alert_rule_test:
      - {alertname: LockstepQuotaExceeded, eval_time: 15m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepQuotaExceeded",alertstate="firing"})'
        eval_time: 16m
        exp_samples: [{labels: '{quota="locks"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'process_open_fds{instance="a",job="lockstep"}', values: 90+0x30}
      - {series: 'process_open_fds{instance="b",job="lockstep"}', values: 70+0x30}
      - {series: 'process_max_fds{instance="a",job="lockstep"}', values: 100+0x30}
      - {series: 'process_max_fds{instance="b",job="lockstep"}', values: 100+0x30}
    alert_rule_test:
      - {alertname: LockstepFileDescriptorsHigh, eval_time: 4m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepFileDescriptorsHigh",alertstate="firing"})'
        eval_time: 5m
        exp_samples: [{labels: '{instance="a",job="lockstep"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_backup_rolled_back{cluster="x",instance="a"}', values: 0 1 0+0x9}
      - {series: 'lockstep_backup_rolled_back{cluster="x",instance="b"}', values: 0+0x9}
      - {series: 'lockstep_backup_rolled_back{cluster="y",instance="c"}', values: 0+0x9}
    alert_rule_test:
      - {alertname: LockstepRolledBack, eval_time: 4m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate) (ALERTS{alertname="LockstepRolledBack",alertstate="firing"})'
        eval_time: 1m
        exp_samples: [{labels: '{cluster="x",severity="critical"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_data_directory_lost{instance="a"}', values: 0 1}
      - {series: 'lockstep_data_directory_lost{instance="b"}', values: 0 0}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate) (ALERTS{alertname="LockstepDataDirectoryLost",alertstate="firing"})'
        eval_time: 1m
        exp_samples: [{labels: '{instance="a",severity="critical"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_backups_total{cluster="x",outcome="failed"}', values: 0+1x30}
      - {series: 'lockstep_backups_total{cluster="y",outcome="failed"}', values: 0 1+0x30}
      - {series: 'lockstep_backups_total{cluster="y",outcome="saved"}', values: 0+1x30}
    alert_rule_test:
      - {alertname: LockstepBackupsFailing, eval_time: 15m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepBackupsFailing",alertstate="firing"})'
        eval_time: 16m
        exp_samples: [{labels: '{cluster="x"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_backup_timestamp_seconds{cluster="x",instance="a"}', values: 0+0x10 stale}
      - {series: 'lockstep_backup_timestamp_seconds{cluster="y",instance="a"}', values: 0+0x140}
      - {series: 'lockstep_backup_timestamp_seconds{cluster="y",instance="b"}', values: 3600+0x140}
    alert_rule_test:
      - {alertname: LockstepBackupOverdue, eval_time: 135m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepBackupOverdue",alertstate="firing"})'
        eval_time: 136m
        exp_samples: [{labels: '{cluster="x"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_tls_expiry_timestamp_seconds{instance="a"}', values: 1209900+0x10}
      - {series: 'lockstep_proxy_tls_expiry_timestamp_seconds{instance="p"}', values: 1209900+0x10}
    alert_rule_test:
      - {alertname: LockstepCertificateExpiring, eval_time: 5m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepCertificateExpiring",alertstate="firing"})'
        eval_time: 6m
        exp_samples: [{labels: '{instance="a"}', value: 1}, {labels: '{instance="p"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_tls_expiry_timestamp_seconds{instance="a"}', values: 173100+0x10}
      - {series: 'lockstep_proxy_tls_expiry_timestamp_seconds{instance="p"}', values: 173100+0x10}
    alert_rule_test:
      - {alertname: LockstepCertificateExpiryImminent, eval_time: 5m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepCertificateExpiryImminent",alertstate="firing"})'
        eval_time: 6m
        exp_samples: [{labels: '{instance="a"}', value: 1}, {labels: '{instance="p"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_tls_reload_failed{instance="a"}', values: 1+0x30}
      - {series: 'lockstep_tls_reload_failed{instance="b"}', values: 0+0x30}
      - {series: 'lockstep_proxy_tls_reload_failed{instance="p"}', values: 1+0x10}
    alert_rule_test:
      - {alertname: LockstepTlsReloadFailed, eval_time: 4m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepTlsReloadFailed",alertstate="firing"})'
        eval_time: 5m
        exp_samples: [{labels: '{instance="a"}', value: 1}, {labels: '{instance="p"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_tls_denied_keys{instance="a",cluster="x"}', values: 1+0x30}
      - {series: 'lockstep_tls_denied_keys{instance="b",cluster="x"}', values: 2+0x30}
      - {series: 'lockstep_tls_denied_keys{instance="a",cluster="y"}', values: 2+0x30}
      - {series: 'lockstep_tls_denied_keys{instance="b",cluster="y"}', values: 2+0x30}
    alert_rule_test:
      - {alertname: LockstepDenyListsDiffer, eval_time: 14m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepDenyListsDiffer",alertstate="firing"})'
        eval_time: 15m
        exp_samples: [{labels: '{cluster="x"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_policy_version{instance="a",cluster="x"}', values: 1+0x30}
      - {series: 'lockstep_policy_version{instance="b",cluster="x"}', values: 2+0x30}
      - {series: 'lockstep_policy_version{instance="a",cluster="y"}', values: 2+0x30}
      - {series: 'lockstep_policy_version{instance="b",cluster="y"}', values: 2+0x30}
    alert_rule_test:
      - {alertname: LockstepPoliciesDiffer, eval_time: 14m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepPoliciesDiffer",alertstate="firing"})'
        eval_time: 15m
        exp_samples: [{labels: '{cluster="x"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_handshake_backlog{instance="a",port="client"}', values: 0 9000 4000 0}
      - {series: 'lockstep_handshake_backlog{instance="b",port="client"}', values: 0 9000 20 0}
      - {series: 'lockstep_proxy_handshake_backlog{instance="c"}', values: 0 500 500 0}
    alert_rule_test:
      - {alertname: LockstepHandshakeBacklog, eval_time: 1m, exp_alerts: []}
      - {alertname: LockstepHandshakeBacklog, eval_time: 3m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count by (instance) (ALERTS{alertname="LockstepHandshakeBacklog",alertstate="firing"})'
        eval_time: 2m
        exp_samples: [{labels: '{instance="a"}', value: 1}, {labels: '{instance="c"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_handshakes_total{instance="a",outcome="failed"}', values: 0+120x30}
      - {series: 'lockstep_handshakes_total{instance="b",outcome="failed"}', values: 0+30x30}
      - {series: 'lockstep_handshakes_total{instance="b",outcome="completed"}', values: 0+900x30}
    alert_rule_test:
      - {alertname: LockstepHandshakesFailing, eval_time: 10m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepHandshakesFailing",alertstate="firing"})'
        eval_time: 15m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_authentication_failures_total{cluster="x"}', values: 0+120x30}
      - {series: 'lockstep_authentication_failures_total{cluster="y"}', values: 0+30x30}
      - {series: 'lockstep_proxy_errors_total{cluster="y",reason="DENIED"}', values: 0+120x30}
      - {series: 'lockstep_proxy_errors_total{cluster="z",reason="UNAUTHENTICATED"}', values: 0+120x30}
    alert_rule_test:
      - {alertname: LockstepAuthenticationFailing, eval_time: 10m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepAuthenticationFailing",alertstate="firing"})'
        eval_time: 15m
        exp_samples: [{labels: '{cluster="x"}', value: 1}, {labels: '{cluster="z"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'up{cluster="x",instance="a",job="lockstep-proxy"}', values: 0+0x5}
      - {series: 'up{cluster="x",instance="b",job="lockstep-proxy"}', values: 0+0x5}
      - {series: 'up{cluster="y",instance="a",job="lockstep-proxy"}', values: 0+0x5}
      - {series: 'up{cluster="y",instance="b",job="lockstep-proxy"}', values: 1+0x5}
      - {series: 'up{cluster="z",instance="a",job="lockstep-proxy"}', values: 1 stale}
    alert_rule_test:
      - {alertname: LockstepAllProxiesDown, eval_time: 0m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepAllProxiesDown",alertstate="firing"})'
        eval_time: 3m
        exp_samples: [{labels: '{cluster="x"}', value: 1}, {labels: '{cluster="z"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'up{instance="a",job="lockstep-proxy"}', values: 0+0x30}
      - {series: 'up{instance="b",job="lockstep-proxy"}', values: 1+0x30}
    alert_rule_test:
      - {alertname: LockstepProxyDown, eval_time: 0m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepProxyDown",alertstate="firing"})'
        eval_time: 1m
        exp_samples: [{labels: '{instance="a",job="lockstep-proxy"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_proxy_cells{instance="a"}', values: 8+0x5}
      - {series: 'lockstep_proxy_cells{instance="b"}', values: 8+0x5}
      - {series: 'lockstep_proxy_cells{instance="c"}', values: 0+0x5}
      - {series: 'lockstep_proxy_cells_connected{instance="a"}', values: 7+0x5}
      - {series: 'lockstep_proxy_cells_connected{instance="b"}', values: 8+0x5}
      - {series: 'lockstep_proxy_cells_connected{instance="c"}', values: 0+0x5}
    alert_rule_test:
      - {alertname: LockstepProxyDisconnected, eval_time: 0m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepProxyDisconnected",alertstate="firing"})'
        eval_time: 1m
        exp_samples: [{labels: '{instance="a"}', value: 1}, {labels: '{instance="c"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_proxy_errors_total{instance="a",reason="OVERLOADED"}', values: 0+5x30}
      - {series: 'lockstep_proxy_errors_total{instance="b",reason="OVERLOADED"}', values: 0+0x30}
    alert_rule_test:
      - {alertname: LockstepProxyOverloaded, eval_time: 10m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepProxyOverloaded",alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{instance="a",reason="OVERLOADED"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'up{job="lockstep",instance="a"}', values: 1+0x5}
      - {series: 'up{job="lockstep",instance="b"}', values: 1+0x5}
      - {series: 'up{job="lockstep",instance="c"}', values: 1+0x5}
      - {series: 'up{job="lockstep",instance="d"}', values: 0+0x5}
      - {series: 'lockstep_shard_responsive{shard="0",instance="a"}', values: 1+0x5}
      - {series: 'lockstep_shard_responsive{shard="1",instance="a"}', values: 0+0x5}
      # Node b has no cells.
      - {series: 'lockstep_shard_responsive{shard="0",instance="b"}', values: 1+0x5}
      - {series: 'lockstep_raft_has_leader{cell="0",instance="a"}', values: 1+0x5}
    alert_rule_test:
      - {alertname: LockstepShardUnresponsive, eval_time: 1m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepShardUnresponsive",alertstate="firing"})'
        eval_time: 2m
        exp_samples: [{labels: '{instance="a"}', value: 1}, {labels: '{instance="c"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_digest_mismatches_total{cell="0",instance="a"}', values: 0+0x4 1+0x5}
      - {series: 'lockstep_digest_mismatches_total{cell="1",instance="a"}', values: 0+0x10}
      - {series: 'lockstep_raft_quarantined{cell="2",instance="a"}', values: 0+0x4 1+0x5}
    alert_rule_test:
      - {alertname: LockstepReplicasDiverged, eval_time: 4m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepReplicasDiverged",alertstate="firing"})'
        eval_time: 5m
        exp_samples: [{labels: '{cell="0"}', value: 1}, {labels: '{cell="2"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_wal_space_available_bytes{instance="a"}', values: 2000-10x40}
      - {series: 'lockstep_wal_space_available_bytes{instance="b"}', values: 2000-1x40}
    alert_rule_test:
      - {alertname: LockstepDiskFillingUp, eval_time: 30m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepDiskFillingUp",alertstate="firing"})'
        eval_time: 31m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_snapshot_last_success_timestamp_seconds{instance="a"}', values: 0+0x80}
      - {series: 'lockstep_snapshot_last_success_timestamp_seconds{instance="busy"}', values: 0+60x80}
      - {series: 'lockstep_snapshot_last_success_timestamp_seconds{instance="quiet"}', values: 0+0x80}
      - {series: 'lockstep_wal_records_total{instance="a"}', values: 0+50000x80}
      - {series: 'lockstep_wal_records_total{instance="busy"}', values: 0+50000x80}
      - {series: 'lockstep_wal_records_total{instance="quiet"}', values: 0+100x80}
    alert_rule_test:
      - {alertname: LockstepSnapshotsOverdue, eval_time: 75m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepSnapshotsOverdue",alertstate="firing"})'
        eval_time: 76m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - interval: 15s
    input_series:
      - {series: 'lockstep_wal_write_duration_seconds_sum{instance="a"}', values: 0+3x20}
      - {series: 'lockstep_wal_write_duration_seconds_count{instance="a"}', values: 0+10x20}
      - {series: 'lockstep_wal_write_duration_seconds_sum{instance="b"}', values: 0+3x20}
      - {series: 'lockstep_wal_write_duration_seconds_count{instance="b"}', values: 0+100x20}
    alert_rule_test:
      - {alertname: LockstepVerySlowDisk, eval_time: 1m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepVerySlowDisk",alertstate="firing"})'
        eval_time: 3m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - interval: 15s
    input_series:
      - {series: 'lockstep_namespace_sessions_expired_total{lock_namespace="a"}', values: 0+1x20}
      - {series: 'lockstep_namespace_sessions_expired_total{lock_namespace="b"}', values: 0 0 1+0x20}
    alert_rule_test:
      - {alertname: LockstepHoldersExpiring, eval_time: 1m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepHoldersExpiring",alertstate="firing"})'
        eval_time: 4m
        exp_samples: [{labels: '{lock_namespace="a"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_namespace_holds_expired_total{lock_namespace="a",holder="lease"}', values: 0+0x1440 1+1x20}
      - {series: 'lockstep_namespace_holds_expired_total{lock_namespace="b",holder="lease"}', values: 0+1x1460}
    alert_rule_test:
      - {alertname: LockstepLeasesExpiring, eval_time: 1m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepLeasesExpiring",alertstate="firing"})'
        eval_time: 1446m
        exp_samples: [{labels: '{lock_namespace="a"}', value: 1}]

  - interval: 15s
    input_series:
      - {series: 'lockstep_namespace_workers{lock_namespace="a",state="stuck"}', values: 1+0x20}
      - {series: 'lockstep_namespace_workers{lock_namespace="b",state="stuck"}', values: 1 1 0+0x20}
    alert_rule_test:
      - {alertname: LockstepWorkerStuck, eval_time: 30s, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepWorkerStuck",alertstate="firing"})'
        eval_time: 2m
        exp_samples: [{labels: '{lock_namespace="a"}', value: 1}]

  - interval: 15s
    input_series:
      - {series: 'lockstep_namespace_workers{lock_namespace="a",state="silent"}', values: 0+0x8 1+0x12}
      - {series: 'lockstep_namespace_workers{lock_namespace="b",state="ok"}', values: 1+0x8 0+0x12}
      - {series: 'lockstep_namespace_sessions_expired_total{lock_namespace="b"}', values: 0+0x8 1+0x12}
      - {series: 'lockstep_namespace_sessions_expired_total{lock_namespace="c"}', values: 0+0x8 1+0x12}
    alert_rule_test:
      - {alertname: LockstepWorkerDead, eval_time: 2m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepWorkerDead",alertstate="firing"})'
        eval_time: 4m
        exp_samples: [{labels: '{lock_namespace="a"}', value: 1}, {labels: '{lock_namespace="b"}', value: 1}]

  - interval: 15s
    input_series:
      - {series: 'lockstep_namespaces_hidden{cluster="a"}', values: 1+0x70}
      - {series: 'lockstep_namespaces_hidden{cluster="b"}', values: 0+0x70}
    alert_rule_test:
      - {alertname: LockstepNamespacesHidden, eval_time: 14m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count without (alertname, alertstate, severity) (ALERTS{alertname="LockstepNamespacesHidden",alertstate="firing"})'
        eval_time: 16m
        exp_samples: [{labels: '{cluster="a"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'lockstep_cell_fullness_ratio{cell="0",instance="a"}', values: 0.69 0.7}
      - {series: 'lockstep_cell_fullness_ratio{cell="0",instance="b"}', values: 0.69 0.69}
      - {series: 'lockstep_cell_fullness_ratio{cell="1",instance="a"}', values: 0.1 0.8}
      - {series: 'lockstep_namespace_largest{cell="0",lock_namespace="billing"}', values: 1 1}
      - {series: 'lockstep_namespace_largest{cell="0",lock_namespace="shop"}', values: 0 0}
      - {series: 'lockstep_namespace_largest{cell="1",lock_namespace="pay"}', values: 0 0}
    alert_rule_test:
      - {alertname: LockstepCellNearlyFull, eval_time: 0m, exp_alerts: []}
      - alertname: LockstepCellNearlyFull
        eval_time: 1m
        exp_alerts:
          - exp_labels: {cell: "0", lock_namespace: billing, severity: warning}
            exp_annotations:
              summary: Cell 0 is 70% full. Namespace billing uses the most.
              runbook_url: docs/ops/runbook.md#a-cell-is-nearly-full
          - exp_labels: {cell: "1", severity: warning}
            exp_annotations:
              summary: Cell 1 is 80% full. `lockstep top` names its largest user.
              runbook_url: docs/ops/runbook.md#a-cell-is-nearly-full
    promql_expr_test:
      - expr: 'count(ALERTS{alertname="LockstepCellNearlyFull",alertstate="firing"})'
        eval_time: 1m
        exp_samples: [{labels: '{}', value: 2}]
