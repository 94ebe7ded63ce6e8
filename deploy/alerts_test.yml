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
              description: Synchronize it. Values expire by the median of the clocks, so a ring of three or more tolerates one wrong clock.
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
  - name: a node is cut off, and the others have replaced its copies
    interval: 1m
    input_series:
      - { series: 'thrifty_ready{job="a", instance="1"}', values: 1x40 }
      - { series: 'thrifty_ready{job="a", instance="2"}', values: 0x40 }
      - { series: 'thrifty_segments_without_quorum{job="a", instance="1"}', values: 0x40 }
      - { series: 'thrifty_segments_without_quorum{job="a", instance="2"}', values: 1024x40 }
      - { series: 'thrifty_segments_without_all_owners{job="a", instance="1"}', values: 0x40 }
      - { series: 'thrifty_segments_without_all_owners{job="a", instance="2"}', values: 1024x40 }
      - { series: 'thrifty_nodes_may_fail{job="a", instance="1"}', values: 1x40 }
      - { series: 'thrifty_nodes_may_fail{job="a", instance="2"}', values: 0x40 }
      - { series: 'thrifty_may_lose_zone{job="a", instance="1"}', values: 1x40 }
      - { series: 'thrifty_may_lose_zone{job="a", instance="2"}', values: 0x40 }
      - { series: 'thrifty_group_shards_failing{job="a", instance="1", group="g"}', values: 0x40 }
      - { series: 'thrifty_group_shards_failing{job="a", instance="2", group="g"}', values: 2x40 }
    alert_rule_test:
      - { eval_time: 35m, alertname: ThriftyKeysUnavailable }
      - { eval_time: 35m, alertname: ThriftyNoNodeMayFail }
      - { eval_time: 35m, alertname: ThriftyCopiesMissing }
      - { eval_time: 35m, alertname: ThriftyZoneLossUnsafe }
      - { eval_time: 35m, alertname: ThriftyShardsFailing }
      - eval_time: 2m
        alertname: ThriftyNodeCutOff
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: "2" }
            exp_annotations:
              summary: The node 2 can't reach keys that other nodes serve
              description: Its own clients get errors. Check the network between it and the other nodes.
  - name: a node misses one member, and has not taken the last step to TLS
    interval: 1m
    input_series:
      - { series: 'thrifty_members_unreachable{job="a", instance="1"}', values: 1x5 }
      - { series: 'thrifty_members_unreachable{job="a", instance="2"}', values: 0x5 }
      - { series: 'thrifty_tls_mode{job="a", instance="1", mode="prefer"}', values: 1x1500 }
      - { series: 'thrifty_tls_mode{job="b", instance="3", mode="off"}', values: 1x1500 }
    alert_rule_test:
      - eval_time: 3m
        alertname: ThriftyPartialPartition
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: "1" }
            exp_annotations:
              summary: The node 1 can't reach a member that other nodes reach
              description: The next failure can make keys unavailable. `storectl doctor` names both nodes. Check the network between them.
      - { eval_time: 23h, alertname: ThriftyTlsOptional }
      - eval_time: 25h
        alertname: ThriftyTlsOptional
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: The ring a has certificates, but still serves clients without TLS
              description: Its permissions protect no keys. `storectl tls status` names the next step.
  - name: records don't reach one node
    interval: 1m
    input_series:
      - { series: 'thrifty_links_broken{job="a", instance="2", member="1"}', values: 2x5 }
      - { series: 'thrifty_links_broken{job="a", instance="2", member="2"}', values: 0x5 }
    alert_rule_test:
      - eval_time: 3m
        alertname: ThriftyLinkBroken
        exp_alerts:
          - exp_labels: { severity: warning, job: a, member: "1" }
            exp_annotations:
              summary: Gossip reaches the node 1, but records don't
              description: Its copies miss new values, so the next failure can make keys unavailable. Check the MTU and the bandwidth of its link.
  - name: the zone with most members is cut off, and the minority serves every key
    interval: 1m
    input_series:
      - { series: 'thrifty_ready{job="a", instance="1"}', values: 1x40 }
      - { series: 'thrifty_ready{job="a", instance="2"}', values: 1x40 }
      - { series: 'thrifty_segments_without_quorum{job="a", instance="1"}', values: 0x40 }
      - { series: 'thrifty_segments_without_quorum{job="a", instance="2"}', values: 1024x40 }
      - { series: 'thrifty_members_unknown{job="a", instance="1"}', values: 3x40 }
      - { series: 'thrifty_members_unknown{job="a", instance="2"}', values: 0x40 }
      - { series: 'thrifty_may_lose_zone{job="a", instance="1"}', values: 0x40 }
      - { series: 'thrifty_may_lose_zone{job="a", instance="2"}', values: 0x40 }
    alert_rule_test:
      - { eval_time: 35m, alertname: ThriftyKeysUnavailable }
      - eval_time: 10m
        alertname: ThriftyZoneLossUnsafe
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: The loss of one zone can make keys of a unavailable
              description: A node is missing, or the ring has too few zones. `storectl doctor` says what to do.
  - name: no side of a partition has all keys, in a ring without zones
    interval: 1m
    input_series:
      - { series: 'thrifty_ready{job="a", instance="1"}', values: 1x40 }
      - { series: 'thrifty_ready{job="a", instance="2"}', values: 0x40 }
      - { series: 'thrifty_segments_without_quorum{job="a", instance="1"}', values: 300x40 }
      - { series: 'thrifty_segments_without_quorum{job="a", instance="2"}', values: 724x40 }
      - { series: 'thrifty_members_unknown{job="a", instance="1"}', values: 0x40 }
      - { series: 'thrifty_members_unknown{job="a", instance="2"}', values: 3x40 }
    alert_rule_test:
      - { eval_time: 35m, alertname: ThriftyNodeCutOff }
      - { eval_time: 35m, alertname: ThriftyZoneLossUnsafe }
      - eval_time: 1m
        alertname: ThriftyKeysUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: Some keys of a can't be read or written
              description: Too few of their owners are up, have good copies, and have room. `storectl doctor` says what to do.
  - name: one node of three is left, and another has come back as a ring of its own
    interval: 1m
    input_series:
      - { series: 'thrifty_ready{job="a", instance="1"}', values: 0x40 }
      - { series: 'thrifty_ready{job="a", instance="2"}', values: 1x40 }
      - { series: 'thrifty_segments_without_quorum{job="a", instance="1"}', values: 1024x40 }
      - { series: 'thrifty_segments_without_quorum{job="a", instance="2"}', values: 0x40 }
      - { series: 'thrifty_members{job="a", instance="1", state="up"}', values: 1x40 }
      - { series: 'thrifty_members{job="a", instance="2", state="up"}', values: 1x40 }
      - { series: 'thrifty_members{job="a", instance="1", state="down"}', values: 2x40 }
      - { series: 'thrifty_members{job="a", instance="2", state="down"}', values: 0x40 }
    alert_rule_test:
      - { eval_time: 35m, alertname: ThriftyNodeCutOff }
      - eval_time: 1m
        alertname: ThriftyKeysUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: Some keys of a can't be read or written
              description: Too few of their owners are up, have good copies, and have room. `storectl doctor` says what to do.
  - name: the disk of the only node hangs
    interval: 1m
    input_series:
      - { series: 'thrifty_ready{job="a", instance="1"}', values: 1x40 }
      - { series: 'thrifty_segments_without_quorum{job="a", instance="1"}', values: 1024x40 }
      - { series: 'thrifty_members{job="a", instance="1", state="up"}', values: 1x40 }
    alert_rule_test:
      - eval_time: 1m
        alertname: ThriftyKeysUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: Some keys of a can't be read or written
              description: Too few of their owners are up, have good copies, and have room. `storectl doctor` says what to do.
  - name: a node keeps restarting during an outage
    interval: 1m
    input_series:
      - { series: 'thrifty_ready{job="a", instance="1"}', values: 0x40 }
      - { series: 'thrifty_ready{job="a", instance="2"}', values: 0x40 }
      - { series: 'thrifty_segments_without_quorum{job="a", instance="1"}', values: 1024x40 }
      - { series: 'thrifty_segments_without_quorum{job="a", instance="2"}', values: 0x40 }
    alert_rule_test:
      - eval_time: 1m
        alertname: ThriftyKeysUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: Some keys of a can't be read or written
              description: Too few of their owners are up, have good copies, and have room. `storectl doctor` says what to do.
  - name: a collection has lost pages, and sweeps fall behind or fail
    interval: 1m
    input_series:
      - { series: 'thrifty_damaged_collections{job="a", instance="1"}', values: 0x9 1x20 }
      - { series: 'thrifty_sweep_backlog{job="a", instance="1"}', values: 5000x30 }
      - { series: 'thrifty_sweep_backlog{job="a", instance="2"}', values: 200000x30 }
      - { series: 'thrifty_sweeps_failing{job="a", instance="1"}', values: 1x5 0x25 }
      - { series: 'thrifty_sweeps_failing{job="a", instance="2"}', values: 0x30 }
      - { series: 'thrifty_sweeps_failing{job="a", instance="3"}', values: 1x30 }
    alert_rule_test:
      - { eval_time: 12m, alertname: ThriftyCollectionDamaged }
      - eval_time: 20m
        alertname: ThriftyCollectionDamaged
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: "1" }
            exp_annotations:
              summary: The node 1 has found large collections that have lost pages
              description: Bring all nodes back. `storectl doctor` names the keys, and says what else to do.
      - { eval_time: 12m, alertname: ThriftyGarbageStays }
      - eval_time: 20m
        alertname: ThriftyGarbageStays
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: "2" }
            exp_annotations:
              summary: The node 2 can't delete the unused pages of large collections in time
              description: The disks may fill up. `storectl doctor` says what to do.
          - exp_labels: { severity: warning, job: a, instance: "3" }
            exp_annotations:
              summary: The node 3 can't delete the unused pages of large collections in time
              description: The disks may fill up. `storectl doctor` says what to do.
