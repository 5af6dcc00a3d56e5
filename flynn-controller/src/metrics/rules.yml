# Alerting rules for a Flynn cluster. `flynn metrics rules` prints this file.
groups:
  - name: flynn
    rules:
      - alert: FlynnUnreachable
        expr: absent(up{job="flynn-controller"} == 1)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: No controller answers Prometheus. Check its API key, then run `flynn-host ps` on a server.
      - alert: FlynnComponentDown
        expr: up{job=~"flynn-.+", job!="flynn-controller"} == 0 and on() up{job="flynn-controller"} == 1
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.host }} does not answer. Run `flynn-host ps` on a server."
      - alert: FlynnStoreWithoutReserve
        # Not for a single voter, which never has a reserve.
        expr: >-
          max(flynn_store_voters_answering) <= floor(max(flynn_store_voters) / 2) + 1
          and max(flynn_store_voters_answering) < max(flynn_store_voters)
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: The store stops if one more voter fails. Start the lost server, or add another one.
      - alert: FlynnDiskNearlyFull
        expr: flynn_host_disk_free_bytes / flynn_host_disk_size_bytes < 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Less than a tenth of the disk of {{ $labels.host }} is free. Free some space."
      - alert: FlynnAppDown
        expr: flynn_app_jobs_up == 0 and flynn_app_jobs_wanted > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No {{ $labels.process }} job of {{ $labels.app }} is up. Run `flynn -a {{ $labels.app }} doctor`."
      - alert: FlynnAppErrors
        expr: >-
          sum by (app) (rate(flynn_router_route_requests_total{app!="", status="5xx"}[5m]))
          / sum by (app) (rate(flynn_router_route_requests_total[5m])) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "More than 5 % of the requests of {{ $labels.app }} fail. Run `flynn -a {{ $labels.app }} log`."
      - alert: FlynnJobsRestarting
        expr: sum by (app, process) (increase(flynn_job_restarts_total[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.process }} jobs of {{ $labels.app }} keep ending. Run `flynn -a {{ $labels.app }} doctor`."
      - alert: FlynnDeploymentFailed
        expr: flynn_app_deployment_failed == 1
        labels: { severity: warning }
        annotations:
          summary: "The last deployment of {{ $labels.app }} failed. Run `flynn -a {{ $labels.app }} deployment`."
      - alert: FlynnCertificateExpiring
        expr: flynn_route_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.route }} ends within 14 days. Run `flynn -a {{ $labels.app }} route`."
      - alert: FlynnBackupTooOld
        expr: last_over_time(flynn_database_backup_age_seconds[1h]) > 2 * 86400
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.database }} has had no good backup for two days. Run `flynn -a {{ $labels.provider }} log`."
      - alert: FlynnDatabaseWithoutPrimary
        expr: max by (cluster) (flynn_database_has_primary) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The databases of {{ $labels.cluster }} have no primary that takes writes. Run `flynn-host ps` on a server."
      - alert: FlynnDrainFailing
        expr: max by (drain, app) (flynn_drain_failing) == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The log drain {{ $labels.drain }} fails. `flynn drain` shows its last error."
      - alert: FlynnDrainDroppingLines
        expr: sum by (drain, app) (increase(flynn_drain_dropped_lines_total[15m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "The log drain {{ $labels.drain }} loses lines. `flynn drain` shows its lag and its last error."
