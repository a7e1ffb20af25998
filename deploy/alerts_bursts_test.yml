# Tests that no alert starts to fire after its cause has ended. `make alerts` runs them with promtool.
# The `job` label names the case. min_over_time(timestamp(ALERTS)) is the second at which an alert first fired.
rule_files: [alerts.yml]
evaluation_interval: 15s

tests:
  - name: errors, latency and write pressure fire only while they last, scraped every 15s
    interval: 15s
    input_series:
      - { series: 'ringkv_http_requests_total{job="35s", status="503"}', values: '0 50+50x2 150x60' }
      - { series: 'ringkv_http_requests_total{job="2m", status="503"}', values: '0 50+50x7 400x55' }
      - { series: 'ringkv_http_requests_total{job="4m", status="503"}', values: '0 50+50x15 800x47' }
      - { series: 'ringkv_http_requests_total{job="6m", status="503"}', values: '0 50+50x23 1200x39' }
      - { series: 'ringkv_http_requests_total{job="flapping", status="503"}', values: '0 50+50x3 200x3 250+50x3 400x3 450+50x3 600x3 650+50x3 800x3 850+50x3 1000x3 1050+50x3 1200x3 1250+50x3 1400x3 1450+50x3 1600x3' }
      - { series: 'ringkv_http_requests_total{job="sustained", status="503"}', values: '0 50+50x63' }
      - { series: 'ringkv_redis_commands_total{job="redis-4m", result="failed"}', values: '0 50+50x15 800x47' }
      - { series: 'ringkv_http_requests_total{job="stopped", status="503"}', values: '0+50x16 stale' }
      - { series: 'up{job="stopped"}', values: '1x16 0x48' }
      - { series: 'ringkv_http_request_duration_seconds_count{job="6m", operation="get"}', values: &slow-6m-15s '0 200+200x23 4800x39' }
      - { series: 'ringkv_http_request_duration_seconds_bucket{job="6m", operation="get", le="5"}', values: *slow-6m-15s }
      - { series: 'ringkv_http_request_duration_seconds_bucket{job="6m", operation="get", le="+Inf"}', values: *slow-6m-15s }
      - { series: 'ringkv_disk_sync_seconds_bucket{job="6m", le="5"}', values: *slow-6m-15s }
      - { series: 'ringkv_disk_sync_seconds_bucket{job="6m", le="+Inf"}', values: *slow-6m-15s }
      - { series: 'ringkv_write_pressure_ratio{job="6m"}', values: '0 1x23 0x39' }
      - { series: 'ringkv_http_request_duration_seconds_count{job="flapping", operation="get"}', values: &slow-flapping-15s '0 200+200x3 800x3 1000+200x3 1600x3 1800+200x3 2400x3 2600+200x3 3200x3 3400+200x3 4000x3 4200+200x3 4800x3 5000+200x3 5600x3 5800+200x3 6400x3' }
      - { series: 'ringkv_http_request_duration_seconds_bucket{job="flapping", operation="get", le="5"}', values: *slow-flapping-15s }
      - { series: 'ringkv_http_request_duration_seconds_bucket{job="flapping", operation="get", le="+Inf"}', values: *slow-flapping-15s }
      - { series: 'ringkv_disk_sync_seconds_bucket{job="flapping", le="5"}', values: *slow-flapping-15s }
      - { series: 'ringkv_disk_sync_seconds_bucket{job="flapping", le="+Inf"}', values: *slow-flapping-15s }
      - { series: 'ringkv_write_pressure_ratio{job="flapping"}', values: '0 1x3 0x3 1x3 0x3 1x3 0x3 1x3 0x3 1x3 0x3 1x3 0x3 1x3 0x3 1x3 0x3' }
    promql_expr_test:
      - expr: min by (alertname, job) (min_over_time(timestamp(ALERTS{alertstate="firing", alertname!="RingkvDown"})[16m:15s]))
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="RingkvRequestsFail", job="6m"}', value: 315 }
          - { labels: '{alertname="RingkvRequestsFail", job="sustained"}', value: 315 }
          - { labels: '{alertname="RingkvRequestsFail", job="flapping"}', value: 375 }
          - { labels: '{alertname="RingkvRequestsSlow", job="flapping"}', value: 615 }
          - { labels: '{alertname="RingkvDiskSlow", job="flapping"}', value: 615 }
          - { labels: '{alertname="RingkvWritesThrottled", job="flapping"}', value: 615 }
      # The burst has cleared, and the other alerts fire without gaps.
      - expr: count by (job) (count_over_time(ALERTS{alertstate="firing", alertname!="RingkvDown"}[299s]) == 20)
        eval_time: 16m
        exp_samples:
          - { labels: '{job="flapping"}', value: 4 }
          - { labels: '{job="sustained"}', value: 1 }

  - name: errors, latency and write pressure fire only while they last, scraped every 1m
    interval: 1m
    input_series:
      - { series: 'ringkv_http_requests_total{job="35s", status="503"}', values: '0 50 50x14' }
      - { series: 'ringkv_http_requests_total{job="2m", status="503"}', values: '0 50+50x1 100x13' }
      - { series: 'ringkv_http_requests_total{job="4m", status="503"}', values: '0 50+50x3 200x11' }
      - { series: 'ringkv_http_requests_total{job="6m", status="503"}', values: '0 50+50x5 300x9' }
      - { series: 'ringkv_http_requests_total{job="flapping", status="503"}', values: '0 50 50 100 100 150 150 200 200 250 250 300 300 350 350 400 400' }
      - { series: 'ringkv_http_requests_total{job="sustained", status="503"}', values: '0 50+50x15' }
      - { series: 'ringkv_redis_commands_total{job="redis-4m", result="failed"}', values: '0 50+50x3 200x11' }
      - { series: 'ringkv_http_requests_total{job="stopped", status="503"}', values: '0+50x4 stale' }
      - { series: 'up{job="stopped"}', values: '1x4 0x12' }
      - { series: 'ringkv_http_request_duration_seconds_count{job="9m", operation="get"}', values: &slow-9m-1m '0 200+200x8 1800x6' }
      - { series: 'ringkv_http_request_duration_seconds_bucket{job="9m", operation="get", le="5"}', values: *slow-9m-1m }
      - { series: 'ringkv_http_request_duration_seconds_bucket{job="9m", operation="get", le="+Inf"}', values: *slow-9m-1m }
      - { series: 'ringkv_disk_sync_seconds_bucket{job="9m", le="5"}', values: *slow-9m-1m }
      - { series: 'ringkv_disk_sync_seconds_bucket{job="9m", le="+Inf"}', values: *slow-9m-1m }
      - { series: 'ringkv_write_pressure_ratio{job="9m"}', values: '0 1x8 0x6' }
      - { series: 'ringkv_http_request_duration_seconds_count{job="flapping", operation="get"}', values: &slow-flapping-1m '0 200 200 400 400 600 600 800 800 1000 1000 1200 1200 1400 1400 1600 1600' }
      - { series: 'ringkv_http_request_duration_seconds_bucket{job="flapping", operation="get", le="5"}', values: *slow-flapping-1m }
      - { series: 'ringkv_http_request_duration_seconds_bucket{job="flapping", operation="get", le="+Inf"}', values: *slow-flapping-1m }
      - { series: 'ringkv_disk_sync_seconds_bucket{job="flapping", le="5"}', values: *slow-flapping-1m }
      - { series: 'ringkv_disk_sync_seconds_bucket{job="flapping", le="+Inf"}', values: *slow-flapping-1m }
      - { series: 'ringkv_write_pressure_ratio{job="flapping"}', values: '0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0' }
    promql_expr_test:
      - expr: min by (alertname, job) (min_over_time(timestamp(ALERTS{alertstate="firing", alertname!="RingkvDown"})[16m:15s]))
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="RingkvRequestsFail", job="6m"}', value: 360 }
          - { labels: '{alertname="RingkvRequestsFail", job="sustained"}', value: 360 }
          - { labels: '{alertname="RingkvRequestsFail", job="flapping"}', value: 420 }
          - { labels: '{alertname="RingkvRequestsSlow", job="flapping"}', value: 660 }
          - { labels: '{alertname="RingkvDiskSlow", job="flapping"}', value: 660 }
          - { labels: '{alertname="RingkvWritesThrottled", job="flapping"}', value: 660 }
      # The burst has cleared, and the other alerts fire without gaps.
      - expr: count by (job) (count_over_time(ALERTS{alertstate="firing", alertname!="RingkvDown"}[299s]) == 20)
        eval_time: 16m
        exp_samples:
          - { labels: '{job="flapping"}', value: 4 }
          - { labels: '{job="sustained"}', value: 1 }

  - name: a disk that has stopped filling does not fire, but one that fills between compactions does
    interval: 1m
    input_series:
      - { series: 'ringkv_disk_available_bytes{job="loaded"}', values: '39000-2000x6 26999-1x73' }
      - { series: 'ringkv_disk_size_bytes{job="loaded"}', values: '100000x80' }
      - { series: 'ringkv_disk_reserve_bytes{job="loaded"}', values: '1000x80' }
      - { series: 'ringkv_disk_available_bytes{job="freed"}', values: '30000x4 5000x5 30000x69' }
      - { series: 'ringkv_disk_size_bytes{job="freed"}', values: '100000x80' }
      - { series: 'ringkv_disk_reserve_bytes{job="freed"}', values: '1000x80' }
      - { series: 'ringkv_disk_available_bytes{job="compacting"}', values: '39000-100x19 37800-100x19 36600-100x19 35400-100x19' }
      - { series: 'ringkv_disk_size_bytes{job="compacting"}', values: '100000x80' }
      - { series: 'ringkv_disk_reserve_bytes{job="compacting"}', values: '1000x80' }
    promql_expr_test:
      - expr: count by (job) (max_over_time(ALERTS{alertname="RingkvDiskFillsUp", alertstate="firing"}[80m]))
        eval_time: 80m
        exp_samples:
          - { labels: '{job="compacting"}', value: 1 }

  - name: a state that ends within its delay never fires
    interval: 15s
    input_series:
      - { series: 'up{job="ringkv"}', values: '1 0x2 1x40' }
      - { series: 'ringkv_membership_available{job="ringkv"}', values: '1 0x2 1x40' }
      - { series: 'ringkv_node_up{job="ringkv", node="n1"}', values: '1 0x2 1x40' }
      - { series: 'ringkv_partitions_without_leader{job="ringkv"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_partitions_under_replicated{job="ringkv"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_partitions_read_only{job="ringkv"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_token_expiry_timestamp_seconds{job="ringkv", token="revoked"}', values: '86400x3 stale' }
      - { series: 'ringkv_plan_moves{job="ringkv", stage="blocked"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_ring_epoch{job="ringkv", instance="n1"}', values: '1 2x43' }
      - { series: 'ringkv_ring_epoch{job="ringkv", instance="n2"}', values: '1x3 2x40' }
      - { series: 'ringkv_backup_age_seconds{job="ringkv"}', values: '_ 200000x2 0x40' }
      - { series: 'ringkv_recovery_point_age_seconds{job="ringkv"}', values: '0 400x2 0x40' }
      - { series: 'ringkv_alarms_active{job="ringkv", code="locks-stuck"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_alarms_active{job="ringkv", code="not-repaired"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_alarms_active{job="ringkv", code="history-differs"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_alarms_active{job="ringkv", code="unreadable-data"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_alarms_active{job="ringkv", code="move-stalled"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_alarms_active{job="ringkv", code="replica-outpaced"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_alarms_active{job="ringkv", code="clock-skew"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_alarms_active{job="ringkv", code="disk-full"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_alarms_active{job="ringkv", code="node-stalled"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_alarms_active{job="ringkv", code="credentials-unusable"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_alarms_active{job="ringkv", code="tls-optional"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_alarms_active{job="ringkv", code="bad-view"}', values: '0 1x2 0x40' }
      - { series: 'ringkv_build_info{job="unscraped"}', values: '1x44' }
      - { series: 'ringkv_node_up{job="unscraped", node="n1"}', values: '1x44' }
      - { series: 'ringkv_node_up{job="unscraped", node="n2"}', values: '1x3 stale' }
    promql_expr_test:
      # Every rule with `for` was pending, none fired, and none is still pending.
      - expr: count by (alertstate) (max_over_time(ALERTS[10m]))
        eval_time: 10m
        exp_samples:
          - { labels: '{alertstate="pending"}', value: 25 }
      - expr: max_over_time(ALERTS[9m])
        eval_time: 10m
        exp_samples: []

  - name: events fire immediately and clear
    interval: 1m
    input_series:
      - { series: 'ringkv_build_info{job="ringkv"}', values: '1x65' }
      - { series: 'ringkv_alarms_active{job="ringkv", code="replicas-differ"}', values: '0x3 1 0x60' }
      - { series: 'ringkv_alarms_active{job="ringkv", code="duplicate-node"}', values: '0x3 1 0x60' }
      - { series: 'ringkv_alarms_active{job="ringkv", code="backup-without-cut"}', values: '0x3 1 0x60' }
      - { series: 'ringkv_idempotency_limit_rejections_total{job="ringkv"}', values: '0x3 7x61' }
      - { series: 'process_start_time_seconds{job="ringkv"}', values: '0+60x4 240x60' }
      - { series: 'ringkv_certificate_expiry_timestamp_seconds{job="ringkv"}', values: '9000000x3 86400 9000000x60' }
    promql_expr_test:
      - expr: count by (alertstate) (ALERTS)
        eval_time: 4m
        exp_samples:
          - { labels: '{alertstate="firing"}', value: 7 }
      - expr: count by (alertname) (max_over_time(ALERTS[50m]))
        eval_time: 64m
        exp_samples:
          - { labels: '{alertname="RingkvNodeRestarts"}', value: 1 }
      - expr: ALERTS
        eval_time: 61m
        exp_samples: []
