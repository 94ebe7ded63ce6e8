# promtool test rules deploy/alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="a", instance="1"}', values: 1x30 }
      - { series: 'up{job="a", instance="2"}', values: 1x9 0x20 }
      - { series: 'up{job="a", instance="3"}', values: 1x30 }
      - { series: 'up{job="b", instance="4"}', values: 0x30 }
      - { series: 'thrifty_ready{job="a", instance="1"}', values: 1x30 }
      # It has run for a while, and was never ready.
      - { series: 'thrifty_ready{job="a", instance="3"}', values: 0x30 }
      - { series: 'thrifty_ready{job="a", instance="2"}', values: 1x9 stale }
      - { series: 'thrifty_nodes_may_fail{job="a", instance="1"}', values: 1x9 0x20 }
      - { series: 'thrifty_segments_without_all_owners{job="a", instance="1"}', values: 0x9 1024x20 }
      - { series: 'thrifty_segments_without_quorum{job="a", instance="1"}', values: 0x30 }
      - { series: 'thrifty_clock_ahead_seconds{job="a", instance="1"}', values: -5x30 }
    alert_rule_test:
      - { eval_time: 9m, alertname: ThriftyNodeDown }
      - eval_time: 15m
        alertname: ThriftyNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: "2" }
            exp_annotations:
              summary: The node 2 doesn't answer
              description: Start it again with its data. After five minutes (`--remove-after`), the ring replaces its copies if other nodes can take them.
      - { eval_time: 15m, alertname: ThriftyNoNodeMayFail }
      - eval_time: 25m
        alertname: ThriftyNoNodeMayFail
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: The next failure of a node makes keys of a unavailable
              description: A node is missing, is down or full, heals, or its disk hangs. `storectl status` shows which one.
      - { eval_time: 25m, alertname: ThriftyKeysUnavailable }
      - eval_time: 25m
        alertname: ThriftyClockWrong
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: "1" }
            exp_annotations:
              summary: The clock of 1 differs from the others
              description: Values expire too early or too late there. Synchronize the clock.
  - interval: 1m
    input_series:
      - { series: 'thrifty_segments{job="a", instance="1"}', values: 1024x4 stale }
      - { series: 'thrifty_segments{job="a", instance="2"}', values: 1024x9 stale }
    alert_rule_test:
      - { eval_time: 9m, alertname: ThriftyRingUnknown }
      - eval_time: 12m
        alertname: ThriftyRingUnknown
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: No member of a answers, so the state of its keys is unknown
              description: Start the nodes again with their data.
  - interval: 4m
    input_series:
      # The first node was down during the last backup.
      - { series: 'thrifty_backup_timestamp_seconds{job="a", instance="1"}', values: 0x780 }
      - { series: 'thrifty_backup_timestamp_seconds{job="a", instance="2"}', values: 7200x780 }
    alert_rule_test:
      - { eval_time: 49h, alertname: ThriftyBackupOverdue }
      - eval_time: 51h
        alertname: ThriftyBackupOverdue
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: The last complete backup of a is older than two days
              description: Run `storectl backup`, and find out why it has not run or has failed.
  - interval: 1m
    input_series:
      - { series: 'thrifty_group_shards_failing{job="a", instance="1", group="g"}', values: 0 2 }
      - { series: 'thrifty_group_shards_failing{job="a", instance="2", group="g"}', values: 0 2 }
    alert_rule_test:
      - { eval_time: 0m, alertname: ThriftyShardsFailing }
      - eval_time: 1m
        alertname: ThriftyShardsFailing
        exp_alerts:
          - exp_labels: { severity: warning, job: a, group: g }
            exp_annotations:
              summary: The work on shards of the group g keeps failing
              description: Run `storectl group show g` for the last error.
