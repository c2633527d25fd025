# Three brokers with Prometheus and Grafana, without authentication. Run `docker compose up` in this directory.
#
#   Clients on the host         127.0.0.1:9092,127.0.0.1:9093,127.0.0.1:9094
#   Clients in this network     sq-1:9092,sq-2:9092,sq-3:9092
#   Consoles                    http://127.0.0.1:9080 to 9082
#   Prometheus                  http://127.0.0.1:9090
#   Grafana                     http://127.0.0.1:3000
name: sq-cluster

x-broker: &broker
  build:
    context: ../../../..
    dockerfile: sq/deploy/Containerfile
  command: [serve, --bootstrap-cluster, --join, "sq-1:9093,sq-2:9093,sq-3:9093"]
  configs:
    - source: cluster-secret
      target: /etc/sq/cluster-secret
  # Each broker sizes its pools from this. See sq/docs/production.md.
  mem_limit: 1g
  restart: unless-stopped
  stop_grace_period: 2m

x-settings: &settings
  # A client is told the addresses of the listener that it connected to, so each side needs its own.
  SQ_LISTENERS: NETWORK://0.0.0.0:9092,HOST://0.0.0.0:19092
  SQ_LISTENER_PROTOCOLS: NETWORK:PLAINTEXT,HOST:PLAINTEXT
  # With an empty volume, sq-1 creates a cluster only after all of these have answered that they have none.
  SQ_CLUSTER_INITIAL_BROKERS: sq-1:9093,sq-2:9093,sq-3:9093
  SQ_CLUSTER_PEER_LISTEN: 0.0.0.0:9093
  SQ_CLUSTER_SECRET_FILE: /etc/sq/cluster-secret
  SQ_HTTP_BROWSE_RECORDS: "true"

services:
  sq-1:
    <<: *broker
    environment:
      <<: *settings
      SQ_ADVERTISED_LISTENERS: NETWORK://sq-1:9092,HOST://127.0.0.1:9092
      SQ_CLUSTER_PEER_ADVERTISE: sq-1:9093
    ports:
      - 127.0.0.1:9092:19092
      - 127.0.0.1:9080:9080
    volumes:
      - sq-1:/var/lib/sq

  sq-2:
    <<: *broker
    environment:
      <<: *settings
      SQ_ADVERTISED_LISTENERS: NETWORK://sq-2:9092,HOST://127.0.0.1:9093
      SQ_CLUSTER_PEER_ADVERTISE: sq-2:9093
    ports:
      - 127.0.0.1:9093:19092
      - 127.0.0.1:9081:9080
    volumes:
      - sq-2:/var/lib/sq

  sq-3:
    <<: *broker
    environment:
      <<: *settings
      SQ_ADVERTISED_LISTENERS: NETWORK://sq-3:9092,HOST://127.0.0.1:9094
      SQ_CLUSTER_PEER_ADVERTISE: sq-3:9093
    ports:
      - 127.0.0.1:9094:19092
      - 127.0.0.1:9082:9080
    volumes:
      - sq-3:/var/lib/sq

  prometheus:
    image: prom/prometheus:v3.5.0
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus]
    ports:
      - 127.0.0.1:9090:9090
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro,z
      - ../../../monitoring/alerts.yml:/etc/prometheus/alerts.yml:ro,z
      - prometheus:/prometheus
    restart: unless-stopped

  grafana:
    image: grafana/grafana:12.1.0
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/sq.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
    ports:
      - 127.0.0.1:3000:3000
    volumes:
      - ./grafana-datasources.yml:/etc/grafana/provisioning/datasources/sq.yml:ro,z
      - ./grafana-dashboards.yml:/etc/grafana/provisioning/dashboards/sq.yml:ro,z
      - ../../grafana/sq.json:/etc/grafana/dashboards/sq.json:ro,z
      - grafana:/var/lib/grafana
    restart: unless-stopped

configs:
  # Brokers need a secret off loopback. The default is public, so set your own before you publish the peer port.
  cluster-secret:
    content: ${CLUSTER_SECRET:-a public secret for trying sq}

volumes:
  sq-1:
  sq-2:
  sq-3:
  prometheus:
  grafana:
