# For `promtool test rules`, beside the output of `flynn metrics rules`.
rule_files: [flynn.rules.yml]
tests:
  - name: a healthy cluster is quiet
    interval: 1m
    input_series:
      - { series: 'up{job="flynn-controller"}', values: 1+0x70 }
      - { series: 'up{job="flynn-host", host="a"}', values: 1+0x70 }
      - { series: flynn_store_voters, values: 5+0x70 }
      - { series: flynn_store_voters_answering, values: 4+0x70 }
      - { series: flynn_host_disk_size_bytes, values: 100+0x70 }
      - { series: flynn_host_disk_free_bytes, values: 11+0x70 }
      - { series: 'flynn_app_jobs_wanted{app="idle"}', values: 0+0x70 }
      - { series: 'flynn_app_jobs_up{app="idle"}', values: 0+0x70 }
      - { series: 'flynn_router_route_requests_total{app="blog", status="2xx"}', values: 0+99x70 }
      - { series: 'flynn_router_route_requests_total{app="blog", status="5xx"}', values: 0+1x70 }
      - { series: flynn_job_restarts_total, values: 9+0x70 }
      - { series: flynn_app_deployment_failed, values: 0+0x70 }
      - { series: flynn_route_certificate_expiry_timestamp_seconds, values: 2000000+0x70 }
      - { series: flynn_database_backup_age_seconds, values: 90000+0x70 }
      - { series: flynn_database_has_primary, values: 1+0x70 }
      - { series: flynn_drain_failing, values: 0+0x70 }
      - { series: flynn_drain_dropped_lines_total, values: 9+0x70 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 65m, exp_samples: [] }
  - name: each fault has its alert
    interval: 1m
    input_series:
      - { series: 'up{job="flynn-controller"}', values: 1+0x70 }
      - { series: 'up{job="flynn-host", host="a"}', values: 0+0x70 }
      - { series: flynn_store_voters, values: 3+0x70 }
      - { series: flynn_store_voters_answering, values: 2+0x70 }
      - { series: flynn_host_disk_size_bytes, values: 100+0x70 }
      - { series: flynn_host_disk_free_bytes, values: 9+0x70 }
      - { series: 'flynn_app_jobs_wanted{app="blog", process="web"}', values: 2+0x70 }
      - { series: 'flynn_app_jobs_up{app="blog", process="web"}', values: 0+0x70 }
      - { series: 'flynn_router_route_requests_total{app="blog", status="2xx"}', values: 0+90x70 }
      - { series: 'flynn_router_route_requests_total{app="blog", status="5xx"}', values: 0+10x70 }
      - { series: flynn_job_restarts_total, values: 0+1x70 }
      - { series: flynn_app_deployment_failed, values: 1+0x70 }
      - { series: flynn_route_certificate_expiry_timestamp_seconds, values: 1000000+0x70 }
      - { series: flynn_database_backup_age_seconds, values: 180000+0x70 }
      - { series: flynn_database_has_primary, values: 0+0x70 }
      - { series: flynn_drain_failing, values: 1+0x70 }
      - { series: flynn_drain_dropped_lines_total, values: 0+1x70 }
    promql_expr_test:
      - expr: count(count by (alertname) (ALERTS{alertstate="firing", alertname!="FlynnUnreachable"}))
        eval_time: 65m
        exp_samples: [{ labels: "{}", value: 12 }]
    alert_rule_test:
      - alertname: FlynnAppDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: { app: blog, process: web, severity: critical }
            exp_annotations:
              summary: No web job of blog is up. Run `flynn -a blog doctor`.
  - name: a silent controller is one alert, and a single voter is none
    interval: 1m
    input_series:
      - { series: 'up{job="flynn-controller"}', values: 0+0x10 }
      - { series: 'up{job="flynn-host", host="a"}', values: 0+0x10 }
      - { series: flynn_store_voters, values: 1+0x10 }
      - { series: flynn_store_voters_answering, values: 1+0x10 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS)
        eval_time: 9m
        exp_samples: [{ labels: '{alertname="FlynnUnreachable"}', value: 1 }]
