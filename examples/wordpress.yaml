# Several WordPress sites on one address: one backend per host, and login rate limiting.
version: 1

# Canary rollout: apply each change to one load balancer first, and roll back if its error rate regresses.
rollout: {}

defaults:
  # Retry safe requests, eject a server that fails requests, and keep serving if every health check fails.
  resilient: true
  timeouts: {http_request: 10s}

frontends:
  - name: web
    # Ports 80 and 443, a Let's Encrypt certificate for each host, a redirect to HTTPS, and forwarded headers.
    # WordPress must detect HTTPS, or it enters a redirect loop. Add to wp-config.php:
    #   if (($_SERVER['HTTP_X_FORWARDED_PROTO'] ?? '') === 'https') $_SERVER['HTTPS'] = 'on';
    https: auto
    log: {target: /dev/log}
    redirects:
      - {host: www.news.example.org, www: remove, code: 301}
    access:
      # XML-RPC is a legacy interface and a common attack target.
      - {path_prefix: /xmlrpc.php, allow: [192.0.2.0/24]}
    rate_limits:
      - {requests: 10, per: 1m, path_prefix: /wp-login.php}
    compression: true
    strict_paths: true
    routes:
      - {host: blog.example.com, backend: blog}
      - {host: news.example.org, backend: news}

backends:
  - name: blog
    # Send the site's Host header, or WordPress responds to the check with a redirect.
    health_check: {type: http, path: /wp-login.php, host: blog.example.com}
    servers: [10.0.3.11:8080]
  - name: news
    health_check: {type: http, path: /wp-login.php, host: news.example.org}
    servers: [10.0.3.21:8080]
