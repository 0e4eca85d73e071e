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

  - interval: 1m
    input_series:
      - {series: 'reliamq_findings{job="rolled-back", reliamq_severity="risks-messages"}', values: 1+0x20}
      - {series: 'reliamq_findings{job="deploying", reliamq_severity="risks-messages"}', values: 0+0x12 1+0x7}
      - {series: 'reliamq_findings{job="healthy", reliamq_severity="risks-messages"}', values: 0+0x20}
      - {series: 'reliamq_findings{job="healthy", reliamq_severity="accepted"}', values: 1+0x20}
      - {series: 'reliamq_findings{job="healthy", reliamq_severity="note"}', values: 1+0x20}
      - {series: 'reliamq_findings{job="denied", reliamq_severity="could-not-be-seen"}', values: 1+0x20}
      - {series: 'reliamq_group_members{messaging_consumer_group_name="unread"}', values: 1+0x20}
      - {series: 'reliamq_group_members{messaging_consumer_group_name="idle"}', values: 1+0x20}
      - {series: 'reliamq_group_unfinished{messaging_consumer_group_name="idle"}', values: 0+0x20}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertname=~"ReliamqFindings.*", alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="ReliamqFindings", job="rolled-back"}', value: 1}
          - {labels: '{alertname="ReliamqFindingsUnknown", job="denied"}', value: 1}
      - expr: count by (messaging_consumer_group_name) (ALERTS{alertname="ReliamqLagUnknown", alertstate="firing"})
        eval_time: 18m
        exp_samples: [{labels: '{messaging_consumer_group_name="unread"}', value: 1}]
