site_name: Elanus
site_description: A vector database in Python that works with every Milvus client
site_dir: build/site
strict: true
use_directory_urls: false

theme:
  name: material
  # No web fonts: the site loads nothing from other hosts.
  font: false
  icon:
    logo: material/bird
  # toc.integrate frees the right column, so that code of 100 characters fits a window of 1,280 pixels.
  features: [navigation.tabs, navigation.footer, navigation.top, content.code.copy, search.highlight, toc.integrate]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: blue grey
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey
extra:
  generator: false
extra_css: [site.css]

plugins: [search]
hooks: [tools/docs_changelog.py]
markdown_extensions:
  - tables
  - toc: {permalink: true, toc_depth: 3}
  - pymdownx.highlight
  - pymdownx.superfences

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Get started:
      - Overview: index.md
      - get-started/install.md
      - get-started/tutorial.md
      - get-started/modes.md
      - get-started/trade-offs.md
      - get-started/migration.md
      - get-started/clients.md
  - Guides:
      - guides/client.md
      - guides/embedded-helper.md
      - guides/console.md
      - Data:
          - guides/schemas.md
          - guides/writes.md
          - guides/query.md
          - guides/multitenancy.md
          - guides/row-security.md
          - guides/import-files.md
          - guides/dataframes.md
          - guides/bulk-import.md
          - guides/pipelines.md
          - guides/export.md
      - Search:
          - guides/vector-search.md
          - guides/full-text-search.md
          - guides/hybrid-search.md
          - guides/ranking.md
          - guides/models.md
          - guides/rag.md
          - guides/indexes.md
          - guides/explain.md
          - guides/recall.md
      - One server:
          - guides/production.md
          - guides/security.md
          - guides/audit.md
          - guides/sizing.md
          - guides/gpu.md
          - guides/overload.md
          - guides/quotas.md
          - guides/bucket.md
          - guides/cache.md
          - guides/monitoring.md
          - guides/jobs.md
          - guides/upgrades.md
          - guides/troubleshooting.md
      - Protect data:
          - guides/backup.md
          - guides/undo.md
          - guides/recovery.md
          - guides/erasure.md
      - Cluster:
          - guides/deployment.md
          - guides/kubernetes.md
          - guides/operate-cluster.md
          - guides/wal.md
      - Extending:
          - guides/plugins.md
          - guides/testing.md
  - Reference:
      - reference/compatibility.md
      - reference/python.md
      - reference/commands.md
      - reference/settings.md
      - reference/rest.md
      - reference/filters.md
      - reference/indexes.md
      - reference/search.md
      - reference/properties.md
      - reference/import-rules.md
      - reference/analyzers.md
      - reference/providers.md
      - reference/privileges.md
      - reference/metrics.md
      - reference/errors.md
      - reference/limits.md
      - reference/platforms.md
      - reference/formats.md
      - Benchmarks:
          - Overview: reference/benchmarks.md
          - reference/benchmarks/documents.md
          - reference/benchmarks/systems.md
          - reference/benchmarks/scale.md
          - reference/benchmarks/indexes.md
          - reference/benchmarks/load.md
  - Concepts:
      - concepts/architecture.md
      - concepts/consistency.md
      - concepts/durability.md
      - concepts/scaling.md
      - concepts/glossary.md
  - Changelog: changelog.md
