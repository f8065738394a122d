site_name: rpcfw
site_description: Typed asyncio RPC for Python services
site_dir: build/site
hooks: [.ci/site_pages.py]

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo

markdown_extensions:
  - admonition
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            docstring_options: {warn_missing_types: false}
            filters: ["!^_"]
            members_order: source
            merge_init_into_class: true
            show_bases: false
            show_if_no_docstring: false
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true
            separate_signature: true

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Start:
      - index.md
      - quickstart.md
      - tutorial.md
      - guide/interfaces.md
      - guide/messages.md
      - guide/calls.md
      - guide/errors.md
      - guide/servers.md
      - guide/dependencies.md
      - guide/calling-services.md
      - guide/http.md
      - guide/authentication.md
      - guide/testing.md
      - guide/debugging.md
      - operations/deployment.md
      - concepts.md
      - examples/README.md
      - Lessons: []  # filled from examples/README.md
  - Guide:
      - guide/streaming.md
      - guide/middleware.md
      - guide/threads-and-processes.md
      - guide/without-asyncio.md
      - guide/service-authentication.md
      - guide/background-work.md
      - guide/references.md
      - guide/custom-types.md
      - guide/files.md
      - guide/tls.md
      - guide/compression.md
      - guide/versioning.md
      - guide/code-generation.md
      - Other protocols:
          - guide/http-streams.md
          - guide/http-deployment.md
          - guide/openapi.md
          - guide/typescript.md
          - guide/grpc.md
          - guide/grpc-clients.md
          - guide/grpc-gateway.md
          - guide/protobuf.md
          - guide/mcp.md
  - Recipes:
      - recipes/sqlalchemy.md
      - recipes/model-serving.md
      - recipes/events.md
      - recipes/sentry.md
      - recipes/structlog.md
      - recipes/web-frameworks.md
      - recipes/migrating-from-fastapi.md
      - recipes/migrating-from-grpcio.md
      - recipes/dubbo.md
      - recipes/kratos.md
      - recipes/consul.md
      - examples/search/README.md
      - examples/shop/README.md
      - examples/grpc/README.md
      - examples/chat/README.md
      - examples/conduit/README.md
      - examples/documents/README.md
  - Cluster:
      - cluster/service-discovery.md
      - cluster/health-checks.md
      - cluster/load-balancing.md
      - cluster/failure-handling.md
      - cluster/retries.md
      - cluster/overload.md
      - cluster/traffic-rules.md
      - cluster/editing-rules.md
      - cluster/moving-registries.md
      - cluster/custom-registries.md
  - Operations:
      - operations/configuration.md
      - operations/graceful-shutdown.md
      - operations/load-balancers.md
      - operations/observability.md
      - operations/slow-calls.md
      - operations/console.md
      - operations/security.md
      - operations/troubleshooting.md
  - Data:
      - data/replicated-services.md
      - data/raft-operations.md
      - data/raft.md
      - data/transactions.md
      - data/sagas.md
      - data/tcc.md
      - data/outbox.md
      - data/transactions-operations.md
      - Examples:
          - examples/consensus/README.md
          - examples/consensus/store/README.md
          - examples/consensus/paxos/README.md
          - examples/replication/README.md
          - examples/consistency/README.md
          - examples/transactions/README.md
  - Reference:
      - reference/api.md
      - reference/messages.md
      - reference/calls.md
      - reference/interfaces.md
      - reference/clients.md
      - reference/servers.md
      - reference/errors.md
      - reference/authentication.md
      - reference/remote-objects.md
      - reference/testing.md
      - reference/code-generation.md
      - reference/http.md
      - reference/grpc.md
      - reference/protobuf.md
      - reference/servicers.md
      - reference/mcp.md
      - reference/discovery.md
      - reference/cluster.md
      - reference/retries.md
      - reference/traffic-rules.md
      - reference/raft.md
      - reference/transactions.md
      - reference/console.md
      - reference/observability.md
      - reference/configuration-sources.md
      - reference/command-line.md
      - reference/options.md
      - reference/configuration-keys.md
      - reference/metrics.md
      - reference/wire-format.md
      - reference/tested-versions.md
      - CHANGELOG.md
      - known-limits.md
      - comparison.md
      - Modules: []  # filled from reference/api.md
  - Internals:
      - internals/architecture.md
      - internals/design-decisions.md
      - internals/custom-protocols.md
      - internals/simulation.md
      - internals/raft-testing.md
      - internals/benchmarks.md
      - benchmarks/results/README.md
      - benchmarks/README.md
