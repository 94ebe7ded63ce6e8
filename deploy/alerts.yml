# Alert rules for Prometheus. Each is about one ring: give the nodes of each ring a job of their own.
#
# A node counts the copies that it can't reach as missing, so the rules about the whole ring take the best view.
# That need not be the majority's: if the largest zone is cut off, the few nodes in the others serve every key.
groups:
  - name: thrifty
    rules:
      # Two views could hide an outage: an older node that has just started assumes that all are up, and one that came
      # back empty may be a ring of one. So only ready nodes with peers count. Without any, the worst view counts.
      - alert: ThriftyKeysUnavailable
        expr: |
          (
            min by (job) (
              thrifty_segments_without_quorum and thrifty_ready == 1 unless sum without (state) (thrifty_members) == 1
            )
            or max by (job) (thrifty_segments_without_quorum)
          ) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: Some keys of {{ $labels.job }} can't be read or written
          description: Too few of their owners are up, have good copies, and have room. `storectl doctor` says what to do.
      # Without this, the alerts about copies would end when the last node fails.
      - alert: ThriftyRingUnknown
        expr: max by (job) (max_over_time(thrifty_segments[7d])) unless max by (job) (thrifty_segments)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: No member of {{ $labels.job }} answers, so the state of its keys is unknown
          description: Start the nodes again with their data.
      # Nodes of thrifty are those targets that have had the metric thrifty_ready.
      - alert: ThriftyNodeDown
        expr: up == 0 and on (instance, job) max_over_time(thrifty_ready[7d])
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The node {{ $labels.instance }} doesn't answer
          description: Start it again with its data. After five minutes (`--remove-after`), the ring replaces its copies if other nodes can take them.
      # In a partial partition, the node forwards its requests, and the next alert fires instead.
      - alert: ThriftyNodeCutOff
        expr: |
          thrifty_segments_without_quorum > 0 unless thrifty_members_unreachable > 0
          unless on (job) ALERTS{alertname="ThriftyKeysUnavailable"}
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The node {{ $labels.instance }} can't reach keys that other nodes serve
          description: Its own clients get errors. Check the network between it and the other nodes.
      - alert: ThriftyPartialPartition
        expr: thrifty_members_unreachable > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The node {{ $labels.instance }} can't reach a member that other nodes reach
          description: The next failure can make keys unavailable. `storectl doctor` names both nodes. Check the network between them.
      - alert: ThriftyLinkBroken
        expr: max by (job, member) (thrifty_links_broken) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: Gossip reaches the node {{ $labels.member }}, but records don't
          description: Its copies miss new values, so the next failure can make keys unavailable. Check the MTU and the bandwidth of its link.
      - alert: ThriftyNoNodeMayFail
        expr: max by (job) (thrifty_nodes_may_fail) == 0 and min by (job) (thrifty_segments_without_all_owners) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The next failure of a node makes keys of {{ $labels.job }} unavailable
          description: A node is missing, is down or full, heals, or its disk hangs. `storectl status` shows which one.
      # A ring without zones doesn't have this metric.
      - alert: ThriftyZoneLossUnsafe
        expr: max by (job) (thrifty_may_lose_zone) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The loss of one zone can make keys of {{ $labels.job }} unavailable
          description: A node is missing, or the ring has too few zones. `storectl doctor` says what to do.
      - alert: ThriftyCopiesMissing
        expr: min by (job) (thrifty_segments_without_all_owners) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: Some keys of {{ $labels.job }} have fewer copies than they should
          description: The ring is still copying them, or has too few nodes or too little space. `storectl doctor` says what to do.
      - alert: ThriftyValuesRefused
        expr: thrifty_refuses_values == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The node {{ $labels.instance }} refuses new values, because it has too little space
          description: Free some space on its disk, or add a node.
      - alert: ThriftyDiskFillsUp
        expr: thrifty_free_bytes < 2 * thrifty_reserve_bytes
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The node {{ $labels.instance }} has little free space
          description: It refuses new values once less than `thrifty_reserve_bytes` is free.
      - alert: ThriftyDiskSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(thrifty_sync_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The disk of {{ $labels.instance }} is slow
          description: One write in a hundred takes more than half a second to become durable.
      - alert: ThriftyDiskHangs
        expr: thrifty_disk_hangs == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The disk of {{ $labels.instance }} hangs
          description: Its copies count in no quorum. Repair the disk, or replace the node.
      - alert: ThriftyDiskDamaged
        expr: thrifty_lost_segments > 0 or thrifty_scrub_found_values > 0 or increase(thrifty_mended_values_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: The node {{ $labels.instance }} has found damaged data
          description: It copies that data from other nodes by itself. Replace its disk soon.
      - alert: ThriftyHealingStuck
        expr: thrifty_healing_stuck == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The node {{ $labels.instance }} has lost data, and can't copy it from other nodes
          description: Stop no other node. `storectl doctor` says what to do.
      - alert: ThriftyDamageStays
        expr: thrifty_damaged_values > 0 or (thrifty_lost_segments > 0 and changes(thrifty_lost_segments[30m]) == 0)
        for: 30m
        labels: { severity: critical }
        annotations:
          summary: The node {{ $labels.instance }} gets no good copy of its damaged data
          description: Bring all nodes back. Its log says what else to do.
      - alert: ThriftyCollectionDamaged
        expr: thrifty_damaged_collections > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The node {{ $labels.instance }} has found large collections that have lost pages
          description: Bring all nodes back. `storectl doctor` names the keys, and says what else to do.
      - alert: ThriftyGarbageStays
        expr: thrifty_sweeps_failing > 0 or thrifty_sweep_backlog >= 100000
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The node {{ $labels.instance }} can't delete the unused pages of large collections in time
          description: The disks may fill up. `storectl doctor` says what to do.
      - alert: ThriftyScrubOverdue
        expr: time() - thrifty_scrub_end_timestamp_seconds > 2 * thrifty_scrub_interval_seconds
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The node {{ $labels.instance }} has not read all its data for a long time
          description: Damage would stay unnoticed. Run `storectl scrub`.
      # A ring that has never had a backup raises no alert.
      - alert: ThriftyBackupOverdue
        expr: time() - max by (job) (thrifty_backup_timestamp_seconds) > 2 * 86400
        labels: { severity: warning }
        annotations:
          summary: The last complete backup of {{ $labels.job }} is older than two days
          description: Run `storectl backup`, and find out why it has not run or has failed.
      # A node that is cut off may have an old state of the group.
      - alert: ThriftyShardsFailing
        expr: max by (job, group) (thrifty_group_shards_failing unless on (job, instance) thrifty_segments_without_quorum > 0) > 0
        labels: { severity: warning }
        annotations:
          summary: The work on shards of the group {{ $labels.group }} keeps failing
          description: Run `storectl group show {{ $labels.group }}` for the last error.
      - alert: ThriftyOverloaded
        expr: rate(thrifty_requests_rejected_total[5m]) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The node {{ $labels.instance }} has too many requests and refuses some
          description: Run `storectl top --clients` to see who is refused. Add nodes, or send less.
      - alert: ThriftyClockWrong
        expr: abs(thrifty_clock_ahead_seconds) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The clock of {{ $labels.instance }} differs from the others
          description: Synchronize it. Values expire by the median of the clocks, so a ring of three or more tolerates one wrong clock.
      - alert: ThriftyTlsOptional
        expr: count by (job) (thrifty_tls_mode{mode=~"accept|prefer"})
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: The ring {{ $labels.job }} has certificates, but still serves clients without TLS
          description: Its permissions protect no keys. `storectl tls status` names the next step.
      - alert: ThriftyCertificateExpires
        expr: thrifty_certificate_expires_soon == 1
        labels: { severity: warning }
        annotations:
          summary: The certificate or the ca.crt of {{ $labels.instance }} expires within 30 days
          description: Run `storectl tls init DIR` again where the certificates were made, and copy the new files to the nodes.
