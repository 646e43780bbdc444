# Tests of alerts.yaml: promtool test rules kv-daemon/deploy/alerts-test.yaml
#
# Each test has the metrics of some nodes, one value per minute (1x30: thirty more times the same, 0+6x30: six more
# each time), and lists the alerts that fire.

rule_files: [alerts.yaml]
evaluation_interval: 15s

tests:
  - name: a healthy cluster under load has no alerts, not even during an upgrade
    interval: 1m
    input_series:
      - {series: 'up{job="kv", instance="a"}', values: 1x20 0 1x20}
      - {series: 'up{job="kv", instance="b"}', values: 1x60}
      - {series: 'up{job="kv", instance="c"}', values: 1x60}
      - {series: 'kv_build_info{job="kv", instance="a", version="1"}', values: 1x20 stale}
      - {series: 'kv_build_info{job="kv", instance="a", version="2"}', values: _x21 1x20}
      - {series: 'kv_build_info{job="kv", instance="b", version="1"}', values: 1x60}
      - {series: 'kv_build_info{job="kv", instance="c", version="1"}', values: 1x60}
      - {series: 'kv_raft_has_leader{job="kv", instance="b"}', values: 1x60}
      - {series: 'kv_raft_has_leader{job="kv", instance="c"}', values: 1x60}
      - {series: 'kv_raft_voters{job="kv", instance="b"}', values: 3x60}
      - {series: 'kv_raft_is_joint{job="kv", instance="b"}', values: 0x60}
      - {series: 'kv_raft_is_removed{job="kv", instance="b"}', values: 0x60}
      - {series: 'kv_raft_leader_changes_total{job="kv", instance="b"}', values: 1x20 2 3 4 4x30}
      - {series: 'kv_peer_last_contact_seconds{job="kv", instance="b", peer="a"}', values: 0.05x20 45 0.05x30}
      - {series: 'kv_peer_last_contact_seconds{job="kv", instance="b", peer="c"}', values: 0.05x60}
      - {series: 'kv_peer_lag_entries{job="kv", instance="b", peer="a"}', values: 10x20 50000 10x30}
      - {series: 'kv_raft_proposals_total{job="kv", instance="b", result="applied"}', values: 0+60000x60}
      - {series: 'kv_raft_proposals_total{job="kv", instance="b", result="unknown"}', values: 0x60}
      - {series: 'kv_raft_proposals_total{job="kv", instance="b", result="busy"}', values: 0+10x60}
      - {series: 'kv_raft_commit_duration_seconds_bucket{job="kv", instance="b", le="0.005"}', values: 0+60000x60}
      - {series: 'kv_raft_commit_duration_seconds_bucket{job="kv", instance="b", le="1"}', values: 0+60000x60}
      - {series: 'kv_raft_commit_duration_seconds_bucket{job="kv", instance="b", le="+Inf"}', values: 0+60000x60}
      - {series: 'kv_raft_snapshot_failures_total{job="kv", instance="b"}', values: 0x60}
      - {series: 'kv_wal_slow_fsyncs_total{job="kv", instance="b"}', values: 0+1x60}
      - {series: 'kv_wal_has_room{job="kv", instance="b"}', values: 1x60}
      # Three snapshots' worth of log, as after a minute of large writes.
      - {series: 'kv_wal_bytes{job="kv", instance="b"}', values: 3000000000x60}
      - {series: 'kv_store_history_bytes{job="kv", instance="b"}', values: 500000000x60}
      - {series: 'kv_store_used_bytes{job="kv", instance="b"}', values: 500000000x60}
      - {series: 'kv_store_quota_bytes{job="kv", instance="b"}', values: 1000000000x60}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 19m}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 21m}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 30m}

  - name: one of three nodes is down
    interval: 1m
    input_series:
      - {series: 'up{job="kv", instance="a"}', values: 1x9 0x20}
      - {series: 'up{job="kv", instance="b"}', values: 1x30}
      - {series: 'up{job="web", instance="w"}', values: 0x30}
      - {series: 'kv_build_info{job="kv", instance="a", version="1"}', values: 1x9 stale}
      - {series: 'kv_build_info{job="kv", instance="b", version="1"}', values: 1x30}
      - {series: 'kv_raft_has_leader{job="kv", instance="b"}', values: 1x30}
      - {series: 'kv_raft_voters{job="kv", instance="b"}', values: 3x30}
      - {series: 'kv_peer_last_contact_seconds{job="kv", instance="b", peer="node1"}', values: 0x9 0+60x20}
      - {series: 'kv_peer_last_contact_seconds{job="kv", instance="b", peer="node3"}', values: 0x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="KvNodeDown"}', value: 1}
          - {labels: '{alertname="KvMemberSilent"}', value: 1}
          - {labels: '{alertname="KvNoFailureTolerance"}', value: 1}
    alert_rule_test:
      - alertname: KvMemberSilent
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: kv, instance: b, peer: node1}
            exp_annotations:
              summary: The leader has not heard from node1 for 10m 0s.
              action: Start the member again, or repair its network. If it is lost for good, replace or remove it.
              runbook: docs/operations.md#change-the-members

  - name: one of five nodes is down, and the cluster tolerates another failure
    interval: 1m
    input_series:
      - {series: 'kv_raft_voters{job="kv", instance="b"}', values: 5x30}
      - {series: 'kv_peer_last_contact_seconds{job="kv", instance="b", peer="node1"}', values: 0+60x30}
      - {series: 'kv_peer_last_contact_seconds{job="kv", instance="b", peer="node3"}', values: 0x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="KvMemberSilent"}', value: 1}

  - name: a silent read replica costs no failure tolerance, and a silent voter does
    interval: 1m
    input_series:
      - {series: 'kv_raft_voters{job="kv", instance="b"}', values: 3x30}
      - {series: 'kv_peer_last_contact_seconds{job="kv", instance="b", peer="replica"}', values: 0+60x30}
      - {series: 'kv_peer_is_voter{job="kv", instance="b", peer="replica"}', values: 0x30}
      - {series: 'kv_peer_last_contact_seconds{job="kv", instance="b", peer="node1"}', values: 0x15 0+60x15}
      - {series: 'kv_peer_is_voter{job="kv", instance="b", peer="node1"}', values: 1x30}
    promql_expr_test:
      - {expr: 'ALERTS{severity="critical"}', eval_time: 15m}
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="KvNoFailureTolerance"}', value: 1}

  - name: all pods are lost, and with them the scrape targets
    interval: 1m
    input_series:
      - {series: 'up{job="kv", instance="a"}', values: 1x9 stale}
      - {series: 'kv_build_info{job="kv", instance="a", version="1"}', values: 1x9 stale}
      - {series: 'kv_raft_has_leader{job="kv", instance="a"}', values: 1x9 stale}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="KvNoLeader"}', value: 1}

  - name: a cluster without a majority has no leader, and neither has one that is down
    interval: 1m
    input_series:
      - {series: 'up{job="kv", instance="a"}', values: 1x30}
      - {series: 'kv_build_info{job="kv", instance="a", version="1"}', values: 1x30}
      - {series: 'kv_raft_has_leader{job="kv", instance="a"}', values: 1x9 0x20}
      - {series: 'up{job="kv-2", instance="b"}', values: 1x9 0x20}
      - {series: 'kv_build_info{job="kv-2", instance="b", version="1"}', values: 1x9 stale}
      - {series: 'kv_raft_has_leader{job="kv-2", instance="b"}', values: 1x9 stale}
      - {series: 'up{job="kv-3", instance="c"}', values: 1x30}
      - {series: 'kv_build_info{job="kv-3", instance="c", version="1"}', values: 1x30}
      - {series: 'kv_raft_has_leader{job="kv-3", instance="c"}', values: 1x30}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="KvNoLeader", job="kv"}', value: 1}
          - {labels: '{alertname="KvNoLeader", job="kv-2"}', value: 1}
          - {labels: '{alertname="KvNodeDown", job="kv-2"}', value: 1}

  - name: the leader and the members change without end
    interval: 1m
    input_series:
      - {series: 'kv_raft_leader_changes_total{job="kv", instance="a"}', values: 0+1x30}
      - {series: 'kv_raft_is_joint{job="kv", instance="a"}', values: 1x30}
      - {series: 'kv_raft_is_removed{job="kv", instance="b"}', values: 1x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="KvLeaderChangesOften"}', value: 1}
          - {labels: '{alertname="KvMembershipChangeStuck"}', value: 1}
          - {labels: '{alertname="KvRemovedNodeRuns"}', value: 1}

  - name: a member is too slow, and writes take long and fail
    interval: 1m
    input_series:
      - {series: 'kv_peer_lag_entries{job="kv", instance="a", peer="node2"}', values: 20000+1000x30}
      - {series: 'kv_peer_last_contact_seconds{job="kv", instance="a", peer="node2"}', values: 0x30}
      - {series: 'kv_raft_proposals_total{job="kv", instance="a", result="applied"}', values: 0+950x30}
      - {series: 'kv_raft_proposals_total{job="kv", instance="a", result="unknown"}', values: 0+50x30}
      - {series: 'kv_raft_commit_duration_seconds_bucket{job="kv", instance="a", le="0.5"}', values: 0+900x30}
      - {series: 'kv_raft_commit_duration_seconds_bucket{job="kv", instance="a", le="1"}', values: 0+950x30}
      - {series: 'kv_raft_commit_duration_seconds_bucket{job="kv", instance="a", le="+Inf"}', values: 0+950x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="KvMemberBehind"}', value: 1}
          - {labels: '{alertname="KvWritesFail"}', value: 1}
          - {labels: '{alertname="KvUnknownOutcomes"}', value: 1}
          - {labels: '{alertname="KvCommitsSlow"}', value: 1}

  - name: a disk is slow and full, and the store is almost full
    interval: 1m
    input_series:
      - {series: 'kv_wal_slow_fsyncs_total{job="kv", instance="a"}', values: 0+12x30}
      - {series: 'kv_wal_has_room{job="kv", instance="a"}', values: 1x9 0x20}
      - {series: 'kv_disk_needed_bytes{job="kv", instance="a"}', values: 9000000000x30}
      - {series: 'kv_disk_capacity_bytes{job="kv", instance="a"}', values: 10000000000x30}
      - {series: 'kv_raft_snapshot_failures_total{job="kv", instance="a"}', values: 0x9 1x20}
      - {series: 'kv_wal_bytes{job="kv", instance="a"}', values: 9000000000x30}
      - {series: 'kv_store_history_bytes{job="kv", instance="a"}', values: 100000000x30}
      - {series: 'kv_store_used_bytes{job="kv", instance="a"}', values: 900000000x30}
      - {series: 'kv_store_quota_bytes{job="kv", instance="a"}', values: 1000000000x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="KvDiskSlow"}', value: 1}
          - {labels: '{alertname="KvDiskNearlyFull"}', value: 1}
          - {labels: '{alertname="KvDiskFull"}', value: 1}
          - {labels: '{alertname="KvSnapshotsFail"}', value: 1}
          - {labels: '{alertname="KvLogGrows"}', value: 1}
          - {labels: '{alertname="KvQuotaNearlyFull"}', value: 1}

  - name: one node was repaired at its start, one cannot be, and replicas differ
    interval: 1m
    input_series:
      - {series: 'kv_damage_found_total{job="kv", instance="a"}', values: 1x90}
      - {series: 'kv_damage_unhealed{job="kv", instance="b"}', values: 1x30 0x60}
      - {series: 'kv_comparison_differences_total{job="kv", instance="a"}', values: 0x9 1x80}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="KvDamageFound"}', value: 1}
          - {labels: '{alertname="KvDamageNotHealed"}', value: 1}
          - {labels: '{alertname="KvReplicasDiffer"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 80m}

  - name: a certificate ends soon, and an election is over in a minute
    interval: 1m
    input_series:
      - {series: 'kv_problems{job="kv", instance="a", code="certificate"}', values: 1x30}
      - {series: 'kv_problems{job="kv", instance="a", code="no-leader"}', values: 0x23 1 0x5}
    promql_expr_test:
      - expr: count by (alertname, code) (ALERTS{alertstate="firing"})
        eval_time: 24m
        exp_samples:
          - {labels: '{alertname="KvProblem", code="certificate"}', value: 1}

  - name: one node mostly answers slowly, one has a slow disk, and one is slow for a minute
    interval: 1m
    input_series:
      - {series: 'kv_node_slow_seconds{job="kv", instance="a", part="answers"}', values: 0.1x21 0 0.1x7}
      - {series: 'kv_node_slow_seconds{job="kv", instance="a", part="disk"}', values: 0x30}
      - {series: 'kv_node_slow_seconds{job="kv", instance="b", part="disk"}', values: 0.05x30}
      - {series: 'kv_node_slow_seconds{job="kv", instance="c", part="answers"}', values: 0x22 0.1 0x6}
      - {series: 'kv_problems{job="kv", instance="c", code="slow-follower"}', values: 1x30}
    promql_expr_test:
      - expr: count by (alertname, instance, part) (ALERTS{alertstate="firing"})
        eval_time: 24m
        exp_samples:
          - {labels: '{alertname="KvNodeSlow", instance="a", part="answers"}', value: 1}
          - {labels: '{alertname="KvNodeSlow", instance="b", part="disk"}', value: 1}

  - name: backups count for their own cluster, whichever node has sent them, and whatever became of it
    interval: 30m
    input_series:
      - {series: 'kv_backup_last_sent_timestamp_seconds{job="other-sender", instance="a"}', values: 60x8}
      - {series: 'kv_backup_last_sent_timestamp_seconds{job="other-sender", instance="b"}', values: 0 1800+1800x7}
      - {series: 'kv_backup_last_sent_timestamp_seconds{job="other-sender", instance="c"}', values: 0x8}
      - {series: 'kv_backup_last_sent_timestamp_seconds{job="restarted", instance="a"}', values: 0x3 7200 0x3}
      - {series: 'kv_backup_last_sent_timestamp_seconds{job="replaced", instance="a"}', values: 0x3 7200 stale}
      - {series: 'kv_backup_last_sent_timestamp_seconds{job="replaced", instance="b"}', values: _x5 0x3}
      - {series: 'kv_backup_last_sent_timestamp_seconds{job="removed", instance="a"}', values: 60 60 stale}
      - {series: 'kv_backup_last_sent_timestamp_seconds{job="removed-without-backup", instance="a"}', values: 0 0 stale}
      - {series: 'kv_backup_last_sent_timestamp_seconds{job="new", instance="a"}', values: _x4 0x4}
      - {series: 'kv_backup_last_sent_timestamp_seconds{job="never", instance="a"}', values: 0x8}
      - {series: 'kv_backup_last_sent_timestamp_seconds{job="stopped-and-restarted", instance="a"}', values: 60 60 0x6}
      - {series: 'kv_backup_last_sent_timestamp_seconds{job="resumed", instance="a"}', values: 60x7 14400}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2h55m}
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 3h40m
        exp_samples:
          - {labels: '{alertname="KvNoBackup", job="never"}', value: 1}
          - {labels: '{alertname="KvBackupsStopped", job="stopped-and-restarted"}', value: 1}
          - {labels: '{alertname="KvBackupsStopped", job="resumed"}', value: 1}
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 4h1m
        exp_samples:
          - {labels: '{alertname="KvNoBackup", job="never"}', value: 1}
          - {labels: '{alertname="KvBackupsStopped", job="stopped-and-restarted"}', value: 1}

  - name: the service for backups fails, and later succeeds
    interval: 1m
    input_series:
      - {series: 'node_systemd_unit_state{job="node", name="kv-backup.service", state="failed"}', values: 1x5 0x40}
      - {series: 'node_systemd_unit_state{job="node", name="kv-backup.service", state="inactive"}', values: 0x9 1x36}
      - {series: 'node_systemd_unit_state{job="node", name="other.service", state="failed"}', values: 1x46}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="KvBackupFailed", job="node"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 40m}
