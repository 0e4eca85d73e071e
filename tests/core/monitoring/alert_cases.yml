rule_files: [../../../monitoring/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: reliamq_reconcile_unknown, values: 4+0x20}
      - {series: reliamq_reconcile_diverged, values: 4+0x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname=~"ReliamqMessages.*", alertstate="firing"})
        eval_time: 18m
        exp_samples: [{labels: '{alertname="ReliamqMessagesDiverged"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'reliamq_reconcile_unknown{reliamq_tenant="lasting", job="relay"}', values: 3+0x20 0+0x5}
      - {series: 'reliamq_reconcile_unknown{reliamq_tenant="lasting", job="worker"}', values: 3+0x20 0+0x5}
      - {series: 'reliamq_reconcile_unknown{reliamq_tenant="passing"}', values: 3+0x10 0 3+0x10 0+0x5}
      - {series: 'reliamq_reconcile_unknown{reliamq_tenant="healthy"}', values: 0+0x25}
    promql_expr_test:
      - expr: count by (reliamq_tenant) (ALERTS{alertname="ReliamqMessagesUnknown", alertstate="firing"})
        eval_time: 18m
        exp_samples: [{labels: '{reliamq_tenant="lasting"}', value: 1}]
    alert_rule_test:
      - {alertname: ReliamqMessagesUnknown, eval_time: 10m, exp_alerts: []}
      - {alertname: ReliamqMessagesUnknown, eval_time: 23m, exp_alerts: []}
