# A prometheus.yml fragment that scrapes all agents in a fleet. In agent.toml, `[http]` must listen on an address that Prometheus
# can reach, with `tls = true` and a token.
rule_files: [hafleet.rules.yml]
scrape_configs:
  - job_name: hafleet
    scheme: https
    authorization: &token {credentials_file: /etc/prometheus/hafleet.token}
    # The fleet's ca.pem. Targets are IP addresses, so each node's certificate must contain its address. Certificates from
    # `hafleet init` and from joining do; with `hafleet pki issue --node`, pass `--address`.
    tls_config: &tls {ca_file: /etc/prometheus/hafleet-ca.pem}
    # Scrape only the HAProxy metrics that the Grafana dashboard uses. Without `params`, all are returned: 50 series per server.
    params:
      scope: [global, frontend, backend]
      metrics:
        - haproxy_process_idle_time_percent
        - haproxy_frontend_http_responses_total
        - haproxy_backend_active_servers
        - haproxy_backend_backup_servers
        - haproxy_backend_current_queue
        - haproxy_backend_response_time_average_seconds
    # Each agent lists the whole fleet. Query several agents, because one may be down when Prometheus starts.
    http_sd_configs:
      - {url: "https://192.0.2.11:7443/sd", authorization: *token, tls_config: *tls}
      - {url: "https://192.0.2.12:7443/sd", authorization: *token, tls_config: *tls}
      - {url: "https://192.0.2.13:7443/sd", authorization: *token, tls_config: *tls}
