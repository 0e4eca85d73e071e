# Alerts for Prometheus: list this file under rule_files, or put its groups into a PrometheusRule.
#
# Every process reports the same broker and outbox gauges, so they are aggregated with max, not sum. The job label is
# omitted because workers and relays are usually two jobs. If several systems share a Prometheus, add a label to "by".
groups:
  - name: reliamq
    rules:
      - alert: ReliamqOldestMessageTooOld
        expr: max by (messaging_destination_name, messaging_consumer_group_name) (reliamq_group_oldest_age_seconds) > 300
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            Group {{ $labels.messaging_consumer_group_name }} has had a pending message on
            {{ $labels.messaging_destination_name }} for {{ $value | humanizeDuration }}
          description: A handler hangs or keeps failing, workers are missing, or the group is paused. See reliamq status and the workers' log.

      - alert: ReliamqOutboxNotSent
        expr: max(reliamq_outbox_oldest_age_seconds) > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A committed message has waited in the outbox for {{ $value | humanizeDuration }}
          description: No relay is running, or the broker is unavailable or rejects the message. See reliamq outbox status and the relays' log.

      - alert: ReliamqDeadLetters
        expr: >-
          max by (messaging_destination_name, messaging_consumer_group_name) (reliamq_dead_letters) > 0
          or sum by (messaging_destination_name, messaging_consumer_group_name)
          (increase(reliamq_deliveries_total{reliamq_outcome="dead"}[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            Group {{ $labels.messaging_consumer_group_name }} has dead letters from
            {{ $labels.messaging_destination_name }}
          description: The messages stay in the dead-letter queue, unprocessed, until they are replayed. See reliamq dead-letters list.

      - alert: ReliamqDeadLettersUnknown
        expr: >-
          max by (messaging_destination_name, messaging_consumer_group_name) (reliamq_group_members)
          unless max by (messaging_destination_name, messaging_consumer_group_name) (reliamq_dead_letters)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The dead letters of group {{ $labels.messaging_consumer_group_name }} from
            {{ $labels.messaging_destination_name }} cannot be counted
          description: The broker has too many dead letters to count by group, or a permission is missing. See reliamq dead-letters list.

      - alert: ReliamqParkedRows
        expr: max(reliamq_outbox_parked) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} committed messages are parked in the outbox"
          description: The broker rejected them, and they are not sent until they are requeued. See reliamq outbox parked.

      - alert: ReliamqWorkersKeepDying
        expr: increase(reliamq_worker_restarts_total[10m]) > 3
        labels: {severity: warning}
        annotations:
          summary: The workers of {{ $labels.instance }} keep restarting
          description: A poison message crashes the process, memory runs out, or a server is unreachable. See the log of reliamq run.

      # Without this alert, the ones above would be silent exactly when the backlog cannot be measured.
      - alert: ReliamqCannotSee
        expr: max by (reliamq_broker) (reliamq_broker_up) == 0 or max by (reliamq_tenant) (reliamq_outbox_up) == 0 or absent(reliamq_broker_up)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Consumer lag or outbox backlog cannot be measured
          description: The broker or the database is unavailable or denies a permission, or no worker or relay is scraped.

      - alert: ReliamqLagUnknown
        expr: >-
          max by (messaging_destination_name, messaging_consumer_group_name) (reliamq_group_members)
          unless max by (messaging_destination_name, messaging_consumer_group_name) (reliamq_group_unfinished)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The lag of group {{ $labels.messaging_consumer_group_name }} on
            {{ $labels.messaging_destination_name }} is unknown
          description: A partition or a queue does not answer, or the topic is on another broker. See reliamq status.

      # Findings depend on the release and the settings, so these two keep the job. The delay outlasts a rolling deploy.
      - alert: ReliamqFindings
        expr: max by (job) (reliamq_findings{reliamq_severity=~"loses-messages|risks-messages"}) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: A deploy or a setting of {{ $labels.job }} puts messages at risk
          description: Run reliamq status with the release and the settings of this job. It prints each finding with its fix.

      - alert: ReliamqFindingsUnknown
        expr: max by (job) (reliamq_findings{reliamq_severity="could-not-be-seen"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The deployment of {{ $labels.job }} cannot be checked
          description: A server is unavailable or denies a permission, so a finding would go unnoticed. See reliamq status.

      # The next four alerts need continuous reconciliation (the setting reconcile.every).
      - alert: ReliamqMessagesMissing
        expr: max by (reliamq_tenant) (reliamq_reconcile_missing) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} sent messages were never handled, and the broker will not deliver them"
          description: The broker or a consumer's database has lost data. Run reliamq reconcile --repair --since all in the application that reports this metric.

      - alert: ReliamqMessagesDiverged
        expr: max by (reliamq_tenant) (reliamq_reconcile_diverged) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} sent messages were discarded as duplicates, although their key or body differs"
          description: A handler has sent other content after a restore, or an id was reused. reliamq reconcile --since all lists the messages, and the command that marks them as reviewed.

      # A message can be unknown for a few checks during a restart or a deploy.
      - alert: ReliamqMessagesUnknown
        expr: max by (reliamq_tenant) (reliamq_reconcile_unknown - reliamq_reconcile_diverged or reliamq_reconcile_unknown) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} sent messages cannot be verified, and may be lost"
          description: A group's service is not in the setting services, or its records do not decide. reliamq reconcile --since all names the group, the cause and the remedy.

      # Raise the threshold if reconcile.every is longer than five minutes.
      - alert: ReliamqNotReconciled
        expr: time() - max by (reliamq_tenant) (reliamq_reconcile_last_check_seconds) > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Reconciliation has not finished a check for 15 minutes
          description: A database or the broker is unavailable, or the history tables are missing, so a loss would go unnoticed. See the log of the workers and relays.

      # Raise the threshold for a saga that normally takes longer than a day.
      - alert: ReliamqSagaStuck
        expr: max by (reliamq_saga, reliamq_tenant) (reliamq_saga_oldest_age_seconds) > 86400
        labels: {severity: warning}
        annotations:
          summary: An instance of saga {{ $labels.reliamq_saga }} has been open for {{ $value | humanizeDuration }}
          description: It waits for a message that has not arrived or is a dead letter, and no timeout has completed it. See reliamq sagas list.
