# Alerts for Prometheus. docs/runbooks.md has an entry for each, docs/monitoring.md says how to install them.
#
# `critical` pages somebody at any hour: clients are affected, or soon will be, and it does not pass by itself.
# `warning` is for working hours.
#
# Clusters are told apart by the labels `cluster` (if your scrape configuration sets it) and `job`, whose name has to
# contain "ringkv". Replace ringkv.example by the place where you keep docs/runbooks.md.
groups:
  - name: ringkv-availability
    rules:
      # Metrics of a cluster that is gone are gone as well, and no other alert would fire.
      # Two minutes: a restart of Prometheus, or of all nodes, takes less.
      - alert: RingkvDown
        expr: >-
          max by (cluster, job) (up{job=~".*ringkv.*"}) == 0
          or absent(up{job=~".*ringkv.*"}) and absent(ringkv_build_info)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: No node of ringkv answers Prometheus.
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvdown

      # A node or zone that is cut off thinks that everything is unavailable: nodes that reach most others are believed, if
      # there are any. And two have to say so, unless one is all there is.
      # One minute: an election takes less than two seconds, a restart of a node less than twenty.
      - alert: RingkvPartitionsUnavailable
        expr: >-
          (
            max by (cluster, job) (
              ringkv_partitions_without_leader
              and on (cluster, job, instance) avg by (cluster, job, instance) (ringkv_node_up) > 0.5
            )
            or max by (cluster, job) (ringkv_partitions_without_leader)
          ) > 0
          and (
            count by (cluster, job) (ringkv_partitions_without_leader > 0) > 1
            or count by (cluster, job) (ringkv_partitions_without_leader) == 1
          )
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} partitions serve neither reads nor writes."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvpartitionsunavailable

      # Errors that clients did not cause. Five minutes: a failover or a burst of load passes sooner. Less than one error in
      # ten seconds wakes nobody up.
      - alert: RingkvRequestsFail
        expr: >-
          sum by (cluster, job) (
            rate(ringkv_http_requests_total{operation!~"ring|admin|other", status=~"500|503|504|507"}[5m])
          )
          / sum by (cluster, job) (rate(ringkv_http_requests_total{operation!~"ring|admin|other"}[5m])) > 0.01
          and sum by (cluster, job) (
            rate(ringkv_http_requests_total{operation!~"ring|admin|other", status=~"500|503|504|507"}[5m])
          ) > 0.1
          or sum by (cluster, job) (rate(ringkv_redis_commands_total{result="failed"}[5m]))
          / sum by (cluster, job) (rate(ringkv_redis_commands_total[5m])) > 0.01
          and sum by (cluster, job) (rate(ringkv_redis_commands_total{result="failed"}[5m])) > 0.1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests for keys fail."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvrequestsfail

      # Ten minutes: copies, compactions and bursts of load pass. Of less than one request a second, one in a hundred says
      # nothing.
      - alert: RingkvRequestsSlow
        expr: >-
          histogram_quantile(0.99, sum by (cluster, job, le) (
            rate(ringkv_http_request_duration_seconds_bucket{operation=~"get|put|delete|incr|append|touch"}[5m])
          )) > 1
          and sum by (cluster, job) (
            rate(ringkv_http_request_duration_seconds_count{operation=~"get|put|delete|incr|append|touch"}[5m])
          ) > 1
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "One request in a hundred takes longer than {{ $value | humanizeDuration }}."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvrequestsslow

      # Data is served, but no node is replaced that fails. Ten minutes: that is how long a failed node is waited for anyway.
      - alert: RingkvMembershipUnavailable
        expr: max by (cluster, job) (ringkv_membership_available) == 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: The cluster cannot be changed, and replaces no node that fails.
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvmembershipunavailable

  - name: ringkv-redundancy
    rules:
      # As most nodes see it: one that is cut off misses all others. Five minutes: a restart is no failure. The cluster
      # replaces the node five minutes later.
      - alert: RingkvNodeDown
        expr: >-
          avg by (cluster, job, node, zone) (ringkv_node_up) < 0.5
          unless max by (cluster, job, node, zone) (ringkv_node_maintenance) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} in zone {{ $labels.zone }} is down."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvnodedown

      # It stands ten minutes after a node has failed, where the cluster cannot help itself. Another minute, since nodes that
      # come back end it.
      - alert: RingkvNotRepaired
        expr: max by (cluster, job) (ringkv_alarms_active{code="not-repaired"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A node is gone, and its copies cannot be restored on the others.
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvnotrepaired

      # An hour: repair begins after ten minutes, and has to copy what the node held. Here too, nodes that reach most others
      # are believed.
      - alert: RingkvUnderReplicated
        expr: >-
          (
            max by (cluster, job) (
              ringkv_partitions_under_replicated
              and on (cluster, job, instance) avg by (cluster, job, instance) (ringkv_node_up) > 0.5
            )
            or max by (cluster, job) (ringkv_partitions_under_replicated)
          ) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} partitions have had too few copies for an hour."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvunderreplicated

      # At once: copies that differ do not become equal by themselves, and every read may be of the wrong one.
      - alert: RingkvCopiesDiffer
        expr: max by (cluster, job) (ringkv_alarms_active{code="replicas-differ"}) > 0
        labels: { severity: critical }
        annotations:
          summary: Copies of a partition differ, so one of them has wrong data.
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvcopiesdiffer

      # Five minutes: nodes that are restored from snapshots may disagree until all of them have started.
      - alert: RingkvHistoryDiffers
        expr: max by (cluster, job, instance) (ringkv_alarms_active{code="history-differs"}) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has replicas with writes that the cluster lacks, and does not serve them."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvhistorydiffers

      # Immediately: these alarms report events, and end after an hour.
      - alert: RingkvDuplicateNode
        expr: >-
          max by (cluster, job, code) (
            ringkv_alarms_active{code=~"duplicate-node|node-renamed|recovery-ignored|data-left-out"}
          ) > 0
        labels: { severity: warning }
        annotations:
          summary: "A node has started from a copied or outdated data directory ({{ $labels.code }})."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvduplicatenode

      # An hour: the node copies the data anew from another one, which ends the alarm.
      - alert: RingkvUnreadableData
        expr: max by (cluster, job, instance) (ringkv_alarms_active{code="unreadable-data"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} has damaged data, which could not be replaced for an hour."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvunreadabledata

      # Fifteen minutes: a node that restarts blocks moves for less.
      - alert: RingkvPlanBlocked
        expr: max by (cluster, job) (ringkv_plan_moves{stage="blocked"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} moves of a plan make no progress."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvplanblocked

      # Ten minutes: nodes adopt a ring within seconds, and may be restarting meanwhile.
      - alert: RingkvEpochNotAdopted
        expr: max by (cluster, job) (ringkv_ring_epoch) - min by (cluster, job) (ringkv_ring_epoch) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Some nodes do not use the newest ring.
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvepochnotadopted

  - name: ringkv-nodes
    rules:
      # Five minutes: files that compactions are done with go sooner. The disks of all nodes fill alike, and once a majority is
      # full, writes fail.
      - alert: RingkvDiskFull
        expr: max by (cluster, job, instance) (ringkv_alarms_active{code="disk-full"}) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvdiskfull

      # Less than a tenth is free, or it will be used up within a day if it goes on as in the last six hours. An hour: copies
      # that are on their way to other nodes come and go.
      - alert: RingkvDiskFillsUp
        expr: >-
          ringkv_disk_available_bytes < 0.1 * ringkv_disk_size_bytes
          or predict_linear(ringkv_disk_available_bytes[6h], 86400) < ringkv_disk_reserve_bytes
          and ringkv_disk_available_bytes < 0.4 * ringkv_disk_size_bytes
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full, or will be within a day."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvdiskfillsup

      # From 0.4 s on, a node gives its partitions to others. Ten minutes: a burst of writes passes.
      - alert: RingkvDiskSlow
        expr: >-
          histogram_quantile(0.99, sum by (cluster, job, instance, le) (rate(ringkv_disk_sync_seconds_bucket[5m]))) > 0.4
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} takes up to {{ $value | humanizeDuration }} for a sync."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvdiskslow

      # Writes slow from 0.6 on. The pressure drops whenever a compaction ends, so the highest of five minutes counts.
      - alert: RingkvWritesThrottled
        expr: max_over_time(ringkv_write_pressure_ratio[5m]) >= 0.6
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot keep up with writes (limit: {{ $labels.limit }})."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvwritesthrottled

      # More often than anybody restarts a node on purpose; no further wait, since an hour is looked at.
      - alert: RingkvNodeRestarts
        expr: changes(process_start_time_seconds[1h]) > 3 and on (cluster, job, instance) ringkv_build_info
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has been started {{ $value }} times within an hour."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvnoderestarts

      # Other nodes know of more than Prometheus does. Fifteen minutes: new nodes have to be found first.
      - alert: RingkvNodeNotScraped
        expr: >-
          max by (cluster, job) (sum by (cluster, job, instance) (ringkv_node_up))
          > count by (cluster, job) (ringkv_build_info)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Prometheus gets no metrics from some of the nodes that are up.
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvnodenotscraped

      # Connections between nodes end with the certificates. It does not matter to the hour: no wait.
      - alert: RingkvCertificateExpires
        expr: ringkv_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        labels: { severity: critical }
        annotations: &certificate
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvcertificateexpires
      - alert: RingkvCertificateExpires
        expr: ringkv_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: { severity: warning }
        annotations: *certificate

      # The node goes on with what it had. Fifteen minutes: whoever has just changed a file sees it in the log.
      - alert: RingkvNodeMisconfigured
        expr: >-
          max by (cluster, job, instance, code) (
            ringkv_alarms_active{code=~"registration-refused|credentials-unusable"}
          ) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not use its new settings or credentials ({{ $labels.code }})."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvnodemisconfigured

      # A day: a cluster that is being secured takes connections of both kinds for a while.
      - alert: RingkvTlsOptional
        expr: max by (cluster, job) (ringkv_alarms_active{code="tls-optional"}) > 0
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: Everybody can still read and change everything, without credentials.
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvtlsoptional

      # Five minutes: what a node sends while it starts may be outdated. The others ignore it.
      - alert: RingkvFaultyMember
        expr: max by (cluster, job, instance, code) (ringkv_alarms_active{code=~"forked-epoch|bad-view"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} gets a wrong state of the cluster from another node ({{ $labels.code }})."
          runbook_url: https://ringkv.example/docs/runbooks.md#ringkvfaultymember
