# Prometheus alerting rules, loaded by prometheus.yml. `make format` lists them in docs/reference/metrics.md.
# They expect one scrape job per cluster, with a name that starts with "timeball".
groups:
  - name: timeball-cluster
    rules:
      - alert: TimeballNoLeader
        expr: count by (job) (up{job=~"timeball.*"}) unless on (job) (timeball_raft_serving == 1)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No node of {{ $labels.job }} is serving as the leader."
          description: "No jobs are accepted or delivered. Run timeball cluster against each node, and restore a majority of the nodes."
      - alert: TimeballNotScraped
        expr: absent(up{job=~"timeball.*"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "No scrape job has a name that starts with timeball."
          description: "No alert would report a node that is down. List the nodes in a job with such a name."
      - alert: TimeballNodeDown
        expr: up{job=~"timeball.*"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} cannot be scraped."
          description: "The cluster tolerates fewer failures until it is back. If the node is running, check the scrape's API key and CA certificate."
      - alert: TimeballPeerUnreachable
        expr: timeball_raft_peers_connected < on (job) group_left () (sum by (job) (up{job=~"timeball.*"}) - 1)
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} is not connected to all running peers."
          description: "The node's log names the peer. Check the network between the Raft ports, and the secret or certificates."
      - alert: TimeballMemberWithoutVote
        expr: max by (job) (timeball_raft_members_without_vote) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "A node of {{ $labels.job }} has not been a voter for 30 minutes."
          description: "A node with a new disk has not caught up. timeball cluster names the node and the cause."
      - alert: TimeballClusterPaused
        expr: max by (job) (timeball_cluster_paused) > 0
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: "The cluster {{ $labels.job }} has been paused for a day."
          description: "Its jobs are accumulating. Run timeball cluster resume to deliver them."
  - name: timeball-storage
    rules:
      - alert: TimeballDiskSpaceLow
        expr: timeball_disk_free_bytes < 2 * 1024 ^ 3
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} has less than 2 GiB of free disk space."
          description: "Free or add space before it falls below process.min_free_mib."
      - alert: TimeballDiskSpaceCritical
        expr: timeball_disk_low == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} has less free disk space than process.min_free_mib, and cannot be the leader."
          description: "Free or add space now. If this affects all nodes, the cluster accepts no writes."
      - alert: TimeballMemoryBudgetLow
        expr: max by (job) (timeball_state_budget_used_ratio) >= 0.6
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The state of {{ $labels.job }} takes over 60 % of its memory budget."
          description: "New work will soon get 429. Let jobs finish, cancel them, or give the nodes more memory."
      - alert: TimeballSnapshotsFailing
        expr: increase(timeball_raft_snapshot_failures_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} failed to write a snapshot in the last 15 minutes."
          description: "The journal grows until a snapshot succeeds. The node's log gives the cause."
      - alert: TimeballArchiveDegraded
        expr: timeball_archive_degraded + timeball_archive_gaps > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The archive of node {{ $labels.instance }} is degraded or has a gap."
          description: "Jobs still run, but its history is incomplete. timeball cluster gives the cause."
      - alert: TimeballArchiveFilling
        expr: timeball_archive_kept_ratio >= 0.6
        labels:
          severity: warning
        annotations:
          summary: "Dead letters and promised history fill most of the archive of node {{ $labels.instance }}."
          description: "From 80 %, the largest queue's new jobs are refused. Replay or purge dead letters, limit the largest queue, or raise archive.max_bytes."
      - alert: TimeballDeadLettersDropped
        expr: increase(timeball_archive_dead_letters_dropped_total{cause!="age"}[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The archive of node {{ $labels.instance }} deleted dead letters for space in the last 15 minutes."
          description: "Replay or purge dead letters, or raise their queue's --archive-max-size."
      - alert: TimeballBackupOld
        expr: time() - max by (job) (timeball_last_backup_timestamp_seconds > 0) > 26 * 3600
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The last backup of {{ $labels.job }} is more than 26 hours old."
          description: "Read the log of the timer or CronJob that runs timeball cluster backup. This alert expects daily backups, and is silent until the first one."
  - name: timeball-tls
    rules:
      - alert: TimeballApiKeyExpiring
        expr: max by (job, name) (timeball_expiry_warning{kind="api_key"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "API key {{ $labels.name }} is in use, and expires soon or has expired."
          description: "Give its programs a new key, and then revoke it."
      - alert: TimeballCertificateExpiring
        expr: timeball_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels:
          severity: warning
        annotations:
          summary: "The {{ $labels.certificate }} certificate on {{ $labels.instance }} expires in less than 14 days, or has expired."
          description: "Peers and clients reject an expired certificate. Renew it; the node reloads it without a restart."
      - alert: TimeballCertificateReloadFailing
        expr: timeball_tls_reload_failing == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} cannot load its changed TLS files."
          description: "It still uses the previous ones, but would fail to restart. The node's log gives the cause."
  - name: timeball-clocks
    rules:
      - alert: TimeballClockSkewed
        expr: abs(timeball_clock_skew_seconds) > 0.5 or abs(timeball_peer_clock_skew_seconds) > 0.5
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} measures a wall clock that is more than 0.5 s from the cluster's time: {{ $value }} s."
          description: "The clock is ignored, but a second wrong one can move log time. timeball cluster names the node; check time synchronisation there."
      - alert: TimeballClockStepped
        expr: increase(timeball_clock_step_seconds_count[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The wall clock of {{ $labels.instance }} has stepped by 0.5 s or more in the last 10 minutes."
          description: "The cluster follows a step only if a majority of its clocks make it. The node's log gives the size."
      - alert: TimeballDerivedViewFailed
        expr: increase(timeball_derived_view_failures_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A bug made {{ $labels.instance }} drop and rebuild its {{ $labels.view }}."
          description: "No job is lost. Report the traceback in the node's log."
      - alert: TimeballLogTimeAhead
        expr: timeball_log_time_ahead_seconds > 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Log time is more than 2 s ahead of the clocks, as {{ $labels.instance }} sees them."
          description: "Recurring and delayed jobs do not come due. Check that the clocks are right, then run timeball cluster repair-time."
  - name: timeball-queues
    rules:
      # The labels cause, severity and remedy come from the leader; docs/reference/stuck-jobs.md lists them.
      - alert: TimeballQueueStuck
        expr: max by (job, queue, cause) (timeball_stuck_age_seconds) * on (job, cause) group_left (severity, remedy) max by (job, cause, severity, remedy) (timeball_stuck_cause_info) > 60
        for: 4m
        annotations:
          summary: "Jobs in queue {{ $labels.queue }} are stuck: {{ $labels.cause }}."
          description: "{{ $labels.remedy }}. timeball queue show has the details."
      - alert: TimeballBacklogOld
        expr: max by (job, queue) (timeball_backlog_age_seconds) > 300
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A job in queue {{ $labels.queue }} has been due for more than 5 minutes."
          description: "Workers are too few or too slow, or a limit holds jobs back. timeball queue show gives the counts."
      - alert: TimeballDeadLetters
        expr: max by (job, queue) (timeball_dead_executions) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Queue {{ $labels.queue }} has {{ $value }} dead letters."
          description: "These jobs failed permanently. Inspect them with timeball dead list, then replay or purge them."
      - alert: TimeballDeadlinesExceeded
        expr: sum by (job, queue) (increase(timeball_queue_executions_total{outcome="deadline_exceeded"}[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Jobs in queue {{ $labels.queue }} were cancelled at their deadline in the last 15 minutes."
          description: "List them with timeball execution search --state cancelled, and raise the deadline or add workers."
      - alert: TimeballQueuePaused
        expr: max by (job, queue) (timeball_paused_queue) > 0
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: "The queue {{ $labels.queue }} has been paused for a day."
          description: "Its jobs are accumulating. Run timeball queue resume to deliver them."
  - name: timeball-timetables
    rules:
      - alert: TimeballTimetableParked
        expr: max by (job) (timeball_parked_timetables) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} recurring jobs are parked after a scheduling error."
          description: "timeball job explain shows the error. Update the job, or fix the cause and resume it. Other jobs are unaffected."
      - alert: TimeballScheduleUnhealthy
        expr: max by (job, schedule) (timeball_unhealthy_schedule) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The schedule {{ $labels.schedule }} has been late, failing or blocked for 10 minutes."
          description: "timeball schedule list --health unhealthy shows the cause."
      - alert: TimeballZoneDataDiffers
        expr: count by (job) (count by (job, version) (timeball_zone_data_info)) > 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Nodes have different time zone data."
          description: "Planned times are replicated, so nodes agree on them, but the next leader may plan different times for zones whose rules changed. Install the same tzdata version on all nodes."
