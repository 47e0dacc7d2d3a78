# A fleet of three load balancers. Containers labelled hafleet.backend=web are added and removed as servers automatically.
#
#   docker compose up --detach --scale web=3
#   curl localhost:8081                      # 8082 and 8083 are the other load balancers
#   docker compose exec lb1 hafleet status
version: "3.8"

x-balancer: &balancer
  image: ${HAFLEET_IMAGE:-hafleet}
  depends_on:
    identities: {condition: service_completed_successfully}
  volumes:
    - identities:/identities:ro
    # The agents discover containers through the Docker socket. `stat -c %g /var/run/docker.sock` prints its group ID.
    - ${DOCKER_SOCKET:-/var/run/docker.sock}:/var/run/docker.sock
  group_add: ["${DOCKER_GROUP:-0}"]
  stop_grace_period: 30s

x-agent: &agent
  HAFLEET_AGENT_FLEET: compose
  HAFLEET_AGENT_SEEDS: '["lb1", "lb2", "lb3"]'
  HAFLEET_AGENT_TLS__CA: /identities/admin/ca.pem
  HAFLEET_AGENT_DOCKER__ENDPOINT: unix:///var/run/docker.sock
  HAFLEET_ENDPOINT: lb1,lb2,lb3
  HAFLEET_IDENTITY: /identities/admin

services:
  lb1:
    <<: *balancer
    environment:
      <<: *agent
      HAFLEET_AGENT_NODE_ID: lb1
      HAFLEET_AGENT_TLS__CERTIFICATE: /identities/lb1/cert.pem
      HAFLEET_AGENT_TLS__KEY: /identities/lb1/key.pem
    ports: ["8081:80"]
  lb2:
    <<: *balancer
    environment:
      <<: *agent
      HAFLEET_AGENT_NODE_ID: lb2
      HAFLEET_AGENT_TLS__CERTIFICATE: /identities/lb2/cert.pem
      HAFLEET_AGENT_TLS__KEY: /identities/lb2/key.pem
    ports: ["8082:80"]
  lb3:
    <<: *balancer
    environment:
      <<: *agent
      HAFLEET_AGENT_NODE_ID: lb3
      HAFLEET_AGENT_TLS__CERTIFICATE: /identities/lb3/cert.pem
      HAFLEET_AGENT_TLS__KEY: /identities/lb3/key.pem
    ports: ["8083:80"]

  # One-off job: creates the root CA, and certificates for each node and the admin user.
  identities:
    image: ${HAFLEET_IMAGE:-hafleet}
    user: root
    volumes: ["identities:/identities"]
    entrypoint: ["/bin/sh", "-ec"]
    command:
      - |
        cd /identities
        [ ! -e admin ] || exit 0
        hafleet pki init --fleet compose
        for node in lb1 lb2 lb3; do hafleet pki issue --node $$node --out $$node; done
        hafleet pki issue --person admin --role admin --out admin
        chown -R hafleet .

  # One-off job: applies the initial spec and enables automatic renewal of node certificates. To change the spec later, run
  # `hafleet apply` in lb1.
  spec:
    image: ${HAFLEET_IMAGE:-hafleet}
    depends_on: [lb1, lb2, lb3]
    volumes: ["identities:/identities"]
    environment: {HAFLEET_ENDPOINT: "lb1,lb2,lb3", HAFLEET_IDENTITY: /identities/admin}
    entrypoint: ["/bin/sh", "-ec"]
    command:
      - |
        cat > /tmp/spec.yaml <<SPEC
        version: 1
        frontends:
          - {name: site, binds: [{port: 80}], default_backend: web}
        backends:
          - {name: web, sources: [docker: {port: ${WEB_PORT:-80}}]}
        SPEC
        until hafleet spec get > /dev/null || hafleet apply /tmp/spec.yaml -m 'initial spec'; do sleep 1; done
        until hafleet pki intermediate --authority /identities/pki; do sleep 1; done

  # Your application.
  web:
    image: ${WEB_IMAGE:-nginx:alpine}
    labels: {hafleet.backend: web}

volumes:
  identities:
