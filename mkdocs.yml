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
markdown_extensions: [admonition, md_in_html, tables, toc: {permalink: true}, pymdownx.highlight, pymdownx.superfences]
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
      - Publish a message: departure.md
      - Later, and on a schedule: later.md
  - Handle:
      - Handle a message: handlers.md
      - What ends a delivery: arrival.md
      - Outages and rates: outages.md
      - Change a message: versions.md
  - Fit it in:
      - Messages of other programs: foreign.md
      - Tables and tenants: tables.md
      - Web frameworks: web.md
      - Django: django.md
      - Several brokers: several-brokers.md
  - Test: testing.md
  - Deploy:
      - Processes: deploying.md
      - Kubernetes: kubernetes.md
      - Database connections: databases.md
  - Watch it run: watching.md
  - Look at what failed:
      - The dashboard: page.md
      - With commands: failures.md
  - Choose a broker:
      - Which one: brokers.md
      - Kafka: kafka.md
      - RabbitMQ: rabbitmq.md
      - Redis and Valkey: redis.md
      - NATS: nats.md
      - PostgreSQL: postgresql.md
  - Write a backend: backend-author.md
  - Look up:
      - Settings: settings.md
      - Commands: commands.md
      - Compatibility: compatibility.md
      - Glossary: glossary.md
      - API:
          - Applications: api/application.md
          - Web frameworks: api/web.md
          - Django: api/django.md
          - Contracts of a backend: api/spi.md
          - Brokers that keep logs: api/logkit.md
          - Parts of backends: api/parts.md
          - Testing: api/testing.md
      - What the audit checks: api/audit.md
  - Background:
      - Promises: promises.md
      - Prove it: proving.md
      - Fault injection: chaos.md
      - Beside others: comparison.md
      - Performance: performance.md
      - Reasons: reasons.md
      - Architecture: architecture.md
      - Life of a message: life-of-a-message.md
