site_name: reliamq
site_description: A transactional outbox and inbox for Python, with exactly-once effects on at-least-once delivery.
theme:
  name: material
  font: false # nothing is loaded from elsewhere
  features: [navigation.tabs, navigation.sections, navigation.footer, navigation.top, content.code.copy, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, toggle: {icon: material/weather-sunny, name: Light}}
extra_css: [style.css]
exclude_docs: /tools/
hooks: [docs/tools/site_hooks.py]
markdown_extensions: [admonition, attr_list, md_in_html, tables, toc: {permalink: true}, pymdownx.highlight, pymdownx.superfences]
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_style: google
            extensions: [docs/tools/default_values.py]
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
validation: {links: {not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn}}
nav:
  - Home:
      - Overview: index.md
      - Quickstart: quickstart.md
      - Comparison: about/comparison.md
      - Performance: about/performance.md
      - Fault injection: about/fault-injection.md
      - Verify your setup: about/prove.md
      - Design decisions: about/design-decisions.md
  - Tutorial:
      - tutorial/first-message.md
      - tutorial/outbox.md
      - tutorial/retries.md
      - tutorial/testing.md
      - tutorial/second-service.md
      - tutorial/real-broker.md
      - tutorial/saga.md
  - Concepts:
      - concepts/delivery-guarantees.md
      - concepts/outbox-and-inbox.md
      - concepts/ordering.md
      - concepts/durability.md
  - Guides:
      - Publish and consume:
          - guides/publishing.md
          - guides/handlers.md
          - guides/retries.md
          - guides/idempotency.md
          - guides/batches.md
          - guides/connections.md
          - guides/delayed-messages.md
          - guides/sagas.md
          - guides/large-messages.md
      - Call other systems:
          - guides/http-api.md
          - guides/circuit-breaker.md
      - Develop:
          - guides/development.md
          - guides/testing.md
          - guides/routers.md
          - guides/sharing-topics.md
          - guides/schema-evolution.md
          - guides/serializers.md
          - guides/schema-registry.md
          - guides/encryption.md
      - Integrate:
          - guides/existing-application.md
          - guides/web-frameworks.md
          - guides/django.md
          - guides/sentry.md
          - guides/tables.md
          - guides/multi-tenancy.md
          - guides/external-topics.md
          - guides/multiple-brokers.md
          - guides/migrating.md
  - Operations:
      - Deploy:
          - operations/production.md
          - operations/production-profile.md
          - operations/environments.md
          - operations/deployment.md
          - operations/databases.md
          - operations/credentials.md
          - operations/tuning.md
          - operations/personal-data.md
      - Change:
          - operations/changes.md
          - operations/consumer-groups.md
      - Observe:
          - operations/history.md
          - operations/sagas.md
          - operations/monitoring.md
          - operations/dashboard.md
          - operations/system.md
      - Repair:
          - operations/troubleshooting.md
          - operations/dead-letters.md
          - operations/reconciliation.md
          - operations/recovery.md
  - Brokers:
      - brokers/index.md
      - brokers/local.md
      - brokers/managed.md
      - brokers/kafka.md
      - brokers/rabbitmq.md
      - brokers/redis.md
      - brokers/nats.md
      - brokers/postgresql.md
  - Reference:
      - reference/options.md
      - reference/settings.md
      - reference/commands.md
      - reference/metrics.md
      - reference/audit.md
      - reference/promises.md
      - reference/wire-format.md
      - reference/compatibility.md
      - reference/process-changes.md
      - reference/glossary.md
      - Python API:
          - reference/api/application.md
          - reference/api/serializers.md
          - reference/api/web.md
          - reference/api/django.md
          - reference/api/testing.md
  - Internals:
      - internals/architecture.md
      - internals/control-plane.md
      - internals/writing-a-backend.md
      - reference/api/spi.md
      - reference/api/logkit.md
      - reference/api/parts.md
