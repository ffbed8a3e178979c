# Three nodes and a worker on one Docker host, with TLS and API keys.
# Build the image (see Dockerfile), then:
#
#     mkdir cluster && echo "HOST_UID=$(id -u)" > .env
#     docker compose run --rm init
#     docker compose up --wait
#
# docs/guides/deployment.md has the details, and shows how to start with one node and grow.
name: timeball

x-container: &container
  image: timeball:local
  # Your own user id, so that the private keys in ./cluster need no wider permissions.
  user: "${HOST_UID:?write HOST_UID=<your user id> to the file .env}:0"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  restart: unless-stopped
  stop_grace_period: 50s
  ulimits:
    nofile: 65536
  healthcheck:
    test:
      - CMD
      - python
      - -c
      - >-
        import ssl, urllib.request;
        urllib.request.urlopen('https://localhost:7001/readyz',
        context=ssl.create_default_context(cafile='/etc/timeball/ca.pem'))
    interval: 5s
    timeout: 5s
    start_period: 5m

# Nodes get neither the CA's private key nor the admin key.
x-config: &config
  {type: bind, source: ./cluster/timeball.toml, target: /etc/timeball/timeball.toml, read_only: true}
x-ca: &ca
  {type: bind, source: ./cluster/ca.pem, target: /etc/timeball/ca.pem, read_only: true}
x-certs: &certs
  {type: bind, source: ./cluster/certs, target: /etc/timeball/certs, read_only: true}

services:
  init:
    <<: *container
    profiles: [setup]
    command:
      - init
      - /etc/timeball
      - --node=a=timeball-a
      - --node=b=timeball-b
      - --node=c=timeball-c
      - --data-dir=/var/lib/timeball/{node}
    volumes: ["./cluster:/etc/timeball"]

  timeball-a:
    <<: *node
    environment: {TIMEBALL_NODE: a}
    ports: ["127.0.0.1:7001:7001"]
    volumes: [*config, *ca, *certs, "data-a:/var/lib/timeball"]

  timeball-b:
    <<: *node
    environment: {TIMEBALL_NODE: b}
    ports: ["127.0.0.1:7002:7001"]
    volumes: [*config, *ca, *certs, "data-b:/var/lib/timeball"]

  timeball-c:
    <<: *node
    environment: {TIMEBALL_NODE: c}
    ports: ["127.0.0.1:7003:7001"]
    volumes: [*config, *ca, *certs, "data-c:/var/lib/timeball"]

  # Runs the tasks in ./app/tasks.py. It needs an API key, so start it after the nodes:
  # docker compose up --wait --no-deps timeball-workers
  # In each deploy, first run `timeball deploy check tasks` and `timeball deploy apply tasks`.
  timeball-workers:
    <<: *container
    profiles: [workers]
    # `docker compose --profile workers stop` stops it first, so that it can report its last jobs.
    depends_on: [timeball-a, timeball-b, timeball-c]
    restart: unless-stopped
    command: [worker, tasks, --drain=30s]
    working_dir: /opt/app
    # The drain time, and 20 s for reports and shutdown hooks.
    stop_grace_period: 50s
    environment:
      TIMEBALL_URLS: https://timeball-a:7001,https://timeball-b:7001,https://timeball-c:7001
      TIMEBALL_CA_FILE: /etc/timeball/ca.pem
      TIMEBALL_API_KEY_FILE: /etc/timeball/worker.key
      TIMEBALL_WORKER_HEALTH: ":9400"
    # Docker only reports the result, so this checks readiness.
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - import urllib.request; urllib.request.urlopen('http://localhost:9400/readyz')
      interval: 5s
      timeout: 5s
      start_period: 1m
    volumes:
      - *ca
      - {type: bind, source: ./cluster/worker.key, target: /etc/timeball/worker.key, read_only: true}
      - {type: bind, source: ./app, target: /opt/app, read_only: true}

volumes:
  data-a:
  data-b:
  data-c:
