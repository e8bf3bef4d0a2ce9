# Unit tests of the alert rules, for `promtool test rules`. Each case has a series that must alert and one that must not.
rule_files: [../../deploy/helm/elanus/files/alerts.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'elanus_up{job="bad", instance="old"}', values: 1x5 stale}
      - {series: 'elanus_up{job="replaced", instance="old"}', values: 1x5 stale}
      - {series: 'elanus_up{job="replaced", instance="new"}', values: _x8 1x20}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusGone", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_up{job="bad"}', values: 0x20}
      - {series: 'elanus_up{job="slow start"}', values: 0x5 1x15}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusDown", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'up{job="bad"}', values: 1 0x20}
      - {series: 'elanus_up{job="bad"}', values: 1}
      - {series: 'up{job="not elanus"}', values: 0x20}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusUnreachable", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_up{job="bad"}', values: 1x10}
      - {series: 'elanus_up{job="good", instance="a"}', values: 1x10}
      - {series: 'elanus_collections{job="good", instance="b"}', values: 0x10}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusNoCoordinator", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_warnings{job="bad", kind="writes_refused"}', values: 1x10}
      - {series: 'elanus_warnings{job="good", kind="writes_refused"}', values: 0x10}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusWritesRefused", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_warnings{job="bad", kind="quarantined"}', values: 1x10}
      - {series: 'elanus_warnings{job="good", kind="loading"}', values: 1x10}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusCollectionQuarantined", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_damaged_files_total{job="bad"}', values: _x75 1x10}
      - {series: 'elanus_damaged_files_total{job="long ago"}', values: 1x90}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusDamagedFile", alertstate="firing"})
        eval_time: 80m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_node_unfit_seconds{job="kept", evicted="false"}', values: 15+60x10}
      - {series: 'elanus_node_unfit_seconds{job="evicted", evicted="true"}', values: 15+60x10}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusNodeUnfit", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{job="kept"}', value: 1}]
      - expr: count by (job) (ALERTS{alertname="ElanusNodeEvicted", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{job="evicted"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_calls_total{job="bad", method="Search", code="0"}', values: 0+100x20}
      - {series: 'elanus_calls_total{job="bad", method="Search", code="5"}', values: 0+5x20}
      - {series: 'elanus_calls_total{job="good", method="Search", code="1100"}', values: 0+50x20}
      - {series: 'elanus_calls_total{job="good", method="Query.search", code="2"}', values: 0+50x20}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusInternalErrors", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_collection_slow_queries_total{job="bad", method="Search"}', values: 0+10x20}
      - {series: 'elanus_collection_request_seconds_count{job="bad", method="Search"}', values: 0+100x20}
      - {series: 'elanus_collection_slow_queries_total{job="good", method="Search"}', values: 0+1x20}
      - {series: 'elanus_collection_request_seconds_count{job="good", method="Search"}', values: 0+100x20}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusSlowQueries", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_loop_delay_seconds_bucket{job="bad", le="0.1"}', values: 0+50x20}
      - {series: 'elanus_loop_delay_seconds_bucket{job="bad", le="0.25"}', values: 0+100x20}
      - {series: 'elanus_loop_delay_seconds_bucket{job="bad", le="+Inf"}', values: 0+100x20}
      - {series: 'elanus_loop_delay_seconds_bucket{job="good", le="0.1"}', values: 0+99x20}
      - {series: 'elanus_loop_delay_seconds_bucket{job="good", le="0.25"}', values: 0+100x20}
      - {series: 'elanus_loop_delay_seconds_bucket{job="good", le="+Inf"}', values: 0+100x20}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusOverloaded", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_memory_bytes{job="bad", consumer="other"}', values: 45x20}
      - {series: 'elanus_memory_bytes{job="bad", consumer="indexes"}', values: 45x20}
      - {series: 'elanus_memory_limit_bytes{job="bad"}', values: 100x20}
      - {series: 'elanus_memory_bytes{job="unlimited", consumer="other"}', values: 90x20}
      - {series: 'elanus_memory_limit_bytes{job="unlimited"}', values: 0x20}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusMemoryHigh", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_disk_free_bytes{job="bad"}', values: 240-1x40}
      - {series: 'elanus_disk_size_bytes{job="bad"}', values: 1000x40}
      - {series: 'elanus_disk_free_bytes{job="steady"}', values: 100x40}
      - {series: 'elanus_disk_size_bytes{job="steady"}', values: 1000x40}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusDiskFilling", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_wal_bytes{job="bad"}', values: 3000000000x20}
      - {series: 'elanus_wal_bytes{job="good"}', values: 1000000000x20}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusWalLarge", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_collection_index_rows{job="bad", state="waiting"}', values: 9x80}
      - {series: 'elanus_collection_index_rows{job="bad", state="indexed"}', values: 5x80}
      - {series: 'elanus_collection_index_rows{job="busy", state="waiting"}', values: 9x80}
      - {series: 'elanus_collection_index_rows{job="busy", state="indexed"}', values: 0+1x80}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusIndexStalled", alertstate="firing"})
        eval_time: 70m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_loop_failures_total{job="bad"}', values: 0+2x20}
      - {series: 'elanus_loop_failures_total{job="once"}', values: 0 9x20}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusBackgroundFailing", alertstate="firing"})
        eval_time: 18m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_certificate_end_seconds{job="bad"}', values: 86400x5}
      - {series: 'elanus_certificate_end_seconds{job="good"}', values: 8640000x5}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusCertificateExpiring", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'elanus_recall{job="bad", collection="a", value="high"}', values: 0.85x40}
      - {series: 'elanus_recall{job="bad", collection="b", value="high"}', values: 0.97x40}
      - {series: 'elanus_recall{job="bad", collection="b", value="target"}', values: 0.99x40}
      - {series: 'elanus_recall{job="uncertain", value="high"}', values: 0.95x40}
      - {series: 'elanus_recall{job="uncertain", value="mean"}', values: 0.8x40}
      - {series: 'elanus_recall{job="modest", value="high"}', values: 0.85x40}
      - {series: 'elanus_recall{job="modest", value="target"}', values: 0.8x40}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusRecallLow", alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{job="bad"}', value: 2}]

  - name: backups have stopped
    interval: 1m
    input_series:
      - {series: 'elanus_backup_age_seconds{job="bad", instance="continuous"}', values: 0+60x20}
      - {series: 'elanus_backup_interval_seconds{job="bad", instance="continuous"}', values: 30x20}
      - {series: 'elanus_backup_age_seconds{job="bad", instance="daily"}', values: 100000x20}
      - {series: 'elanus_backup_interval_seconds{job="bad", instance="daily"}', values: 0x20}
      - {series: 'elanus_backup_age_seconds{job="good", instance="continuous"}', values: 40x20}
      - {series: 'elanus_backup_interval_seconds{job="good", instance="continuous"}', values: 30x20}
      - {series: 'elanus_backup_age_seconds{job="good", instance="daily"}', values: 80000x20}
      - {series: 'elanus_backup_interval_seconds{job="good", instance="daily"}', values: 0x20}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ElanusBackupOverdue", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{job="bad"}', value: 2}]
