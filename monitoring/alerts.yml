# Alerts for Prometheus: name this file under rule_files, or put its groups into a PrometheusRule.
#
# Every process tells the same gauges of broker and outbox, so they are read with max and not with sum.  The job is left
# out because workers and relays usually are two jobs; if several systems share a Prometheus, add your own label to "by".
groups:
  - name: reliamq
    rules:
      - alert: ReliamqOldestMessageTooOld
        expr: max by (messaging_destination_name, messaging_consumer_group_name) (reliamq_group_oldest_age_seconds) > 300
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            Group {{ $labels.messaging_consumer_group_name }} has not finished a message of
            {{ $labels.messaging_destination_name }} for {{ $value | humanizeDuration }}
          description: A handler hangs or keeps failing, workers are missing, or the group is paused. See reliamq status and the workers' log.

      - alert: ReliamqOutboxNotSent
        expr: max(reliamq_outbox_oldest_age_seconds) > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A committed message has waited in the outbox for {{ $value | humanizeDuration }}
          description: No relay runs, or the broker is away or rejects it. See reliamq outbox status and the relays' log.

      - alert: ReliamqDeadLetters
        expr: >-
          max by (messaging_destination_name, messaging_consumer_group_name) (reliamq_dead_letters) > 0
          or sum by (messaging_destination_name, messaging_consumer_group_name)
          (increase(reliamq_deliveries_total{reliamq_outcome="dead"}[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            Group {{ $labels.messaging_consumer_group_name }} gave up messages of
            {{ $labels.messaging_destination_name }}
          description: They take no effect until somebody replays them. See reliamq dead-letters list.

      - alert: ReliamqParkedRows
        expr: max(reliamq_outbox_parked) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} committed messages are parked in the outbox"
          description: The broker rejected them, and they are not sent until somebody requeues them. See reliamq outbox parked.

      - alert: ReliamqWorkersKeepDying
        expr: increase(reliamq_worker_restarts_total[10m]) > 3
        labels: {severity: warning}
        annotations:
          summary: The workers of {{ $labels.instance }} end again and again
          description: A message kills its process, memory runs out, or a server cannot be reached. See the log of reliamq run.

      # Without this one the alerts above would be silent just when nobody can tell what waits.
      - alert: ReliamqCannotSee
        expr: max by (reliamq_broker) (reliamq_broker_up) == 0 or max(reliamq_outbox_up) == 0 or absent(reliamq_broker_up)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Nobody can tell how many messages wait
          description: The broker or the database does not answer or refuses a right, or no worker and no relay is scraped.
