# Prometheus runs in the cluster, discovers its peers and tasks over TLS, and evaluates Rialto's alert rules.
name: monitoring
services:
  prometheus:
    image: prometheus
    command: [--config.file=/config/prometheus.yml, --storage.tsdb.path=/prometheus]
    ports: ["9090:9090"]
    networks: [metrics]
    volumes: ["data:/prometheus"]
    configs:
      - {source: prometheus, target: /config/prometheus.yml}
      - {source: alerts, target: /config/alerts.yml}
      - {source: root, target: /config/root.pem}
    secrets: [token]
    # This label makes a service a target. Prometheus finds its own metrics that way.
    labels: {prometheus.io/port: 9090}
volumes:
  data:
networks:
  metrics: {external: true}
secrets:
  token: {environment: PROMETHEUS_TOKEN}
configs:
  alerts: {file: ../../packaging/prometheus/alerts.yml}
  root: {file: "${ROOT_FILE:?set the path of the output of rialto context root}"}
  prometheus:
    content: |
      global:
        scrape_interval: ${SCRAPE_INTERVAL:-15s}
        evaluation_interval: ${SCRAPE_INTERVAL:-15s}
      rule_files: [alerts.yml]
      scrape_configs:
        - job_name: rialto
          authorization: &token {type: Bearer, credentials_file: /run/secrets/token}
          tls_config: &root {ca_file: root.pem}
          http_sd_configs:
            - url: https://${PEER:?set the IP:PORT of the TLS listener of one peer}/v1/prometheus/peers
              authorization: *token
              tls_config: *root
              refresh_interval: 15s
          relabel_configs:
            - {source_labels: [__meta_rialto_machine], target_label: instance}
        # Only the discovery gets the token. Tasks must never receive it.
        - job_name: tasks
          http_sd_configs:
            - url: https://${PEER}/v1/prometheus/tasks
              authorization: *token
              tls_config: *root
              refresh_interval: 15s
