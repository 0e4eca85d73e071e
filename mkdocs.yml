site_name: reliamq
site_description: Every message from a committed business transaction to a finished effect; none lost, none applied twice.
theme:
  name: material
  font: false # nothing is loaded from elsewhere
  features: [navigation.sections, navigation.top, content.code.copy]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, toggle: {icon: material/weather-sunny, name: Light}}
extra_css: [style.css]
exclude_docs: "*.py"
hooks: [docs/rules.py]
markdown_extensions: [admonition, attr_list, md_in_html, tables, toc: {permalink: true}, pymdownx.highlight, pymdownx.superfences]
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_style: google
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
  - Start: index.md
  - Install: quickstart.md
  - Publish:
      - Publish a message: guides/publishing.md
      - Later, and on a schedule: guides/delayed-messages.md
  - Handle:
      - Handle a message: guides/handlers.md
      - What ends a delivery: guides/retries.md
      - Outages and rates: guides/circuit-breaker.md
      - Change a message: guides/schema-evolution.md
  - Fit it in:
      - Messages of other programs: guides/external-topics.md
      - Tables and tenants: guides/multi-tenancy.md
      - Web frameworks: guides/web-frameworks.md
      - Django: guides/django.md
      - Several brokers: guides/multiple-brokers.md
  - Test: guides/testing.md
  - Deploy:
      - Processes: operations/deployment.md
      - Kubernetes: operations/kubernetes.md
      - Database connections: operations/databases.md
  - Watch it run: operations/monitoring.md
  - Look at what failed:
      - The dashboard: operations/dashboard.md
      - With commands: operations/dead-letters.md
  - Choose a broker:
      - Which one: brokers/index.md
      - Kafka: brokers/kafka.md
      - RabbitMQ: brokers/rabbitmq.md
      - Redis and Valkey: brokers/redis.md
      - NATS: brokers/nats.md
      - PostgreSQL: brokers/postgresql.md
  - Write a backend: internals/writing-a-backend.md
  - Look up:
      - Settings: reference/settings.md
      - Commands: reference/commands.md
      - Compatibility: reference/compatibility.md
      - Glossary: reference/glossary.md
      - API:
          - Applications: reference/api/application.md
          - Web frameworks: reference/api/web.md
          - Django: reference/api/django.md
          - Contracts of a backend: reference/api/spi.md
          - Brokers that keep logs: reference/api/logkit.md
          - Parts of backends: reference/api/parts.md
          - Testing: reference/api/testing.md
      - What the audit checks: reference/audit.md
  - Background:
      - Promises: reference/promises.md
      - Prove it: about/prove.md
      - Fault injection: about/fault-injection.md
      - Beside others: about/comparison.md
      - Performance: about/performance.md
      - Reasons: about/design-decisions.md
      - Architecture: internals/architecture.md
      - Life of a message: internals/life-of-a-message.md
