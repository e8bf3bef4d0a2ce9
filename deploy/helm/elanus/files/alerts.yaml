# Prometheus alert rules for Elanus. Use the file as it is under `rule_files`; the Helm chart wraps it in a PrometheusRule.
# Sums are by `namespace` and `job`, so each server or cluster that has a job of its own alerts separately.
groups:
  - name: elanus
    rules:
      - alert: ElanusDown
        expr: elanus_up == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} runs but cannot serve"
          description: >-
            The process has been starting, leaving or failed for ten minutes. `/healthz` on its metrics port says which.
            A long start replays the WAL or waits for etcd or the object store, and the log says so. If it names
            damage, stop the server and run `elanus repair`.

      - alert: ElanusUnreachable
        expr: up == 0 and on (namespace, job, instance) max_over_time(elanus_up[1d]) >= 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus"
          description: >-
            The process has exited or cannot be reached. Read the last lines of its log, and check whether the kernel
            killed it for lack of memory; if so, set `memory.limit` below the container's limit. A restart loses no
            acknowledged write.

      - alert: ElanusGone
        expr: max_over_time(count by (namespace, job) (elanus_up)[1d:1m]) unless count by (namespace, job) (elanus_up)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No process of {{ $labels.job }} reports metrics any more
          description: >-
            In Kubernetes, the new pod stays Pending or crashes at every start: read its events and its log. If the
            server was removed on purpose, the alert ends after a day.

      - alert: ElanusNoCoordinator
        expr: count by (namespace, job) (elanus_up == 1) unless count by (namespace, job) (elanus_collections)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No coordinator of {{ $labels.job }} is active
          description: >-
            DDL fails, and writes stop when their timestamps run out. Check that a coordinator runs and reaches etcd,
            and that Prometheus scrapes it. `elanus status --meta URL` works without a coordinator and shows etcd.

      - alert: ElanusNodeUnfit
        expr: elanus_node_unfit_seconds{evicted="false"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.role }} {{ $labels.node }} of {{ $labels.job }} fails its check of the {{ $labels.check }}, and still has its work"
          description: >-
            It has not been able to use the object store, the broker, its disk or another node for
            {{ $value | humanizeDuration }}, so calls may fail. `elanus status` gives the cause, and why no other node
            has taken over.

      - alert: ElanusNodeEvicted
        expr: elanus_node_unfit_seconds{evicted="true"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.role }} {{ $labels.node }} of {{ $labels.job }} is evicted, as it fails its check of the {{ $labels.check }}"
          description: >-
            Other nodes have done its work for up to {{ $value | humanizeDuration }}. `elanus status` gives the cause.
            Mend it, and it returns by itself; or replace it.

      - alert: ElanusWritesRefused
        expr: elanus_warnings{kind="writes_refused"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses writes"
          description: >-
            The disk or the memory is full, and `elanus status` says which. Reads continue, and clients may retry.
            Enlarge the disk or drop collections and snapshots; for memory, release collections or raise `memory.limit`.

      - alert: ElanusCollectionQuarantined
        expr: elanus_warnings{kind="quarantined"} > 0
        labels: {severity: critical}
        annotations:
          summary: A collection of {{ $labels.job }} is quarantined
          description: >-
            A file of it is damaged or missing, so its reads fail; other collections are served. `elanus status` names
            it, and `elanus check` lists the files. Stop the server and run `elanus repair`, with `--from-backup` if
            there is a backup.

      - alert: ElanusDamagedFile
        expr: increase(elanus_damaged_files_total[1h]) > 0 or (elanus_damaged_files_total > 0 unless elanus_damaged_files_total offset 1h)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found a damaged file"
          description: >-
            Elanus rebuilds an index by itself, but a disk or object store that damaged one file may damage more. Find
            `file.damaged` in the log, check the hardware, run `elanus check`, and take a backup.

      - alert: ElanusInternalErrors
        expr: >-
          sum by (namespace, job) (rate(elanus_calls_total{code=~"2|5|503|600|904|1000|1001|10000|10001", method!~".*[.].*"}[5m]))
          / sum by (namespace, job) (rate(elanus_calls_total{method!~".*[.].*"}[5m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }} fail in the server"
          description: >-
            These are internal errors, unavailable nodes or storage, writes with an unknown outcome, and calls that
            expired (10001) or that their clients abandoned (10000). Run `elanus status` for missing or unfit nodes.
            `call.failed` in the log has a traceback; please report it.

      - alert: ElanusSlowQueries
        expr: >-
          sum by (namespace, job, database, collection) (rate(elanus_collection_slow_queries_total[10m]))
          / sum by (namespace, job, database, collection)
          (rate(elanus_collection_request_seconds_count{method=~"Search|HybridSearch|Query"}[10m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the reads of {{ $labels.collection }} are slow"
          description: >-
            They exceed `monitoring.slow_query_s`. `POST /elanus/slow_queries` shows their shape and where the time
            went. Usual causes are a filter without a scalar index, segments that still wait for their vector index,
            and large outputs.

      - alert: ElanusOverloaded
        expr: >-
          histogram_quantile(0.9, sum by (namespace, job, instance, le) (rate(elanus_loop_delay_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The event loop of {{ $labels.instance }} lags by {{ $value | humanizeDuration }}
          description: >-
            This delay adds to every request. Check for CPU throttling, then add cores and `--processes`, or nodes of
            this role. `loop.held` in the log names code that blocked the loop.

      - alert: ElanusMemoryHigh
        expr: sum without (consumer) (elanus_memory_bytes{process=""}) / (elanus_memory_limit_bytes > 0) > 0.8
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit"
          description: >-
            Caches are already evicted, and index builds and compactions wait. At 90 %, large requests queue and then
            fail. `elanus_memory_bytes` shows the consumers. Release collections, use a quantized index, or raise
            `memory.limit`.

      - alert: ElanusDiskFilling
        expr: >-
          elanus_disk_free_bytes / elanus_disk_size_bytes < 0.05
          or (elanus_disk_free_bytes / elanus_disk_size_bytes < 0.25 and predict_linear(elanus_disk_free_bytes[2h], 6 * 3600) < 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} is nearly full, or will be within six hours
          description: >-
            Writes are refused when it is full, and a compaction needs room for its output. Enlarge the disk, or drop
            collections and snapshots; `elanus_collection_disk_bytes` shows the largest. On a cluster node this is the
            cache, so lower `cluster.cache_bytes_max`.

      - alert: ElanusWalLarge
        expr: elanus_wal_bytes > 2 * 1024 ^ 3
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The WAL of {{ $labels.channel }} has {{ $value | humanize1024 }}B
          description: >-
            That is twice the default of `log.bytes_max`, so flushes fail or a shard is quarantined, and a restart
            would be slow. `elanus status` names the collection that pins the WAL. Check the log and the object store.

      - alert: ElanusIndexStalled
        expr: >-
          elanus_collection_index_rows{state="waiting"} > 0
          and ignoring (state) changes(elanus_collection_index_rows{state="indexed"}[1h]) == 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: No index build of {{ $labels.collection }} has finished for an hour
          description: >-
            Searches of the waiting rows are slower. One large segment may need this long. Otherwise `elanus status`
            shows a failed build, a missing data node, or too little memory for the build.

      - alert: ElanusRecallLow
        expr: >-
          elanus_recall{value="high"} < ignoring (value)
          (elanus_recall{value="target"} or ignoring (value) (0 * elanus_recall{value="high"} + 0.9))
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Searches of {{ $labels.collection }} miss too many of the true nearest rows
          description: >-
            The whole 95% interval of their measured recall is below the collection's `target_recall`, or below 0.9
            without one. Look for clients that pass a small `ef` or `nprobe`, and set `target_recall` instead.
            `elanus tune` compares other indexes.

      - alert: ElanusBackgroundFailing
        expr: increase(elanus_loop_failures_total[10m]) > 3
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The background loop "{{ $labels.loop }}" of {{ $labels.instance }} keeps failing
          description: >-
            It is retried, but flushes, compactions or garbage collection may fall behind. `loop.failed` in the log has
            the reason, which is usually an unreachable object store or etcd.

      - alert: ElanusBackupOverdue
        expr: >-
          elanus_backup_age_seconds > 2 * (elanus_backup_interval_seconds > 0) + 300
          or (elanus_backup_age_seconds > 26 * 3600 and elanus_backup_interval_seconds == 0)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The last complete backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old
          description: >-
            The writes since then would be lost with the site. The output of `elanus backup` has the reason, which is
            usually an unreachable location, expired credentials, or a store that has a new cluster id.

      - alert: ElanusCertificateExpiring
        expr: elanus_certificate_end_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.setting }} on {{ $labels.instance }} expires within two weeks
          description: >-
            Clients and nodes reject an expired certificate. Replace the files. The client port reloads them within
            seconds; for `cluster.tls_certificate`, restart the nodes one at a time.
