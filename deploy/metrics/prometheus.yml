# Scrapes the cluster of deploy/local.toml. Run it with: prometheus --config.file deploy/metrics/prometheus.yml
# Every process serves /metrics at its own port. List a synod-server only once, at the port of one of its roles.
# The alerting rules treat each job as one cluster, so add a job for each further cluster.
global:
  scrape_interval: 3s
  evaluation_interval: 2s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: synod
    static_configs:
      - targets:
          - 127.0.0.1:7101
          - 127.0.0.1:7102
          - 127.0.0.1:7103
          - 127.0.0.1:7104
          - 127.0.0.1:7105
          - 127.0.0.1:7201
          - 127.0.0.1:7202
          - 127.0.0.1:7203
          - 127.0.0.1:7301
          - 127.0.0.1:7302
          - 127.0.0.1:7303
    # If connections are encrypted (`tls` in the cluster file), add this, with your cluster's name.
    # `synod admin certificates keys --user prometheus` makes the certificate.
    # scheme: https
    # tls_config:
    #   ca_file: keys/ca.pem
    #   cert_file: keys/prometheus/client.pem
    #   key_file: keys/prometheus/client.pem
    #   server_name: metrics.five-servers.synod.internal
