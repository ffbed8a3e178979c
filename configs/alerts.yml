# Alerting rules for Prometheus: rule_files: [alerts.yml]. docs/guides/operations.md says what to do.
groups:
  - name: timeball-clocks
    rules:
      - alert: TimeballClockSkewed
        expr: abs(timeball_clock_skew_seconds) > 0.5 or abs(timeball_peer_clock_skew_seconds) > 0.5
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} measures a wall clock that is {{ $value }} s from the cluster's time."
          description: "The clock is ignored, but a second wrong one can move log time. timeball cluster names the node; check time synchronisation there."
      - alert: TimeballClockStepped
        expr: increase(timeball_clock_step_seconds_count[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The wall clock of {{ $labels.instance }} has stepped by half a second or more."
          description: "The cluster follows a step only if a majority of its clocks make it. The node's log gives the size."
      - alert: TimeballLogTimeAhead
        expr: timeball_log_time_ahead_seconds > 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Log time is ahead of the clocks, as {{ $labels.instance }} sees them."
          description: "Recurring and delayed jobs do not come due. Check that the clocks are right, then run timeball cluster repair-time."
  - name: timeball-queues
    rules:
      - alert: TimeballQueuePaused
        expr: max by (queue) (timeball_paused_queue) > 0
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: "The queue {{ $labels.queue }} has been paused for a day."
          description: "Its jobs are accumulating. Run timeball queue resume to deliver them."
  - name: timeball-timetables
    rules:
      - alert: TimeballTimetableParked
        expr: max(timeball_parked_timetables) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} recurring jobs are parked after a scheduling error."
          description: "timeball job explain shows the error. Update the job, or fix the cause and resume it. Other jobs are unaffected."
      - alert: TimeballZoneDataDiffers
        expr: count(count by (version) (timeball_zone_data_info)) > 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Nodes have different time zone data."
          description: "Planned times are replicated, so nodes agree on them, but the next leader may plan different times for zones whose rules changed. Install the same tzdata version on all nodes."
