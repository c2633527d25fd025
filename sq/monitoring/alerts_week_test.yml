# promtool test rules alerts_week_test.yml
rule_files: [alerts.yml]
# Evaluating every rule each minute for a week is too slow.
evaluation_interval: 1h
tests:
  - name: an open upgrade fires after a week, also if the broker has moved
    interval: 5m
    input_series:
      - {series: 'sq_upgrade_open{instance="a", cluster_id="open", version="0.1.4"}', values: 1x1000}
      - {series: 'sq_upgrade_open{instance="b", cluster_id="open", version="0.1.4"}', values: _x1010 1x1020}
      - {series: 'sq_upgrade_open{instance="c", cluster_id="finalized", version="0.1.4"}', values: 1x1000 0x1030}
    promql_expr_test:
      - expr: count by (cluster_id) (ALERTS{alertstate="firing"})
        eval_time: 6d23h
        exp_samples: []
      - expr: count by (cluster_id) (ALERTS{alertstate="firing"})
        eval_time: 7d1h
        exp_samples:
          - {labels: '{cluster_id="open"}', value: 1}
