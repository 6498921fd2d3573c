# No service but the proxy declares a port.
x-client: &client
  environment: {PGHOST: main_db, PGUSER: postgres}
  secrets: [password]

services:
  proxy:
    image: shop-base:1
    command: [nginx, -g, daemon off;]
    ports: ["8080:80"]
    volumes: [./nginx.conf:/etc/nginx/nginx.conf:ro]
    networks: [front]
    depends_on: [app_server]

  app_server:
    <<: *client
    image: shop-app:${VERSION:-1}
    init: true
    networks: [front, back]
    healthcheck: {test: "wget -qO /dev/null http://127.0.0.1:9000/", interval: 2s}
    depends_on:
      migrate: {condition: service_completed_successfully}
    deploy:
      replicas: 3
      placement:
        preferences: [{spread: node.hostname}]
      update_config: {monitor: 2s, failure_action: rollback}

  migrate:
    <<: *client
    build: migrate
    networks: [back]
    depends_on:
      main_db: {condition: service_healthy}

  main_db:
    image: shop-base:1
    user: postgres
    stop_signal: SIGINT
    command:
      - sh
      - -ec
      - |
        if [ -z "$$(ls /data)" ]; then
          initdb -D /data --no-sync --auth md5 --pwfile /run/secrets/password
          echo "host all all all md5" >>/data/pg_hba.conf
        fi
        exec postgres -D /data -h 0.0.0.0 -k /tmp -c jit=off
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], interval: 2s, start_period: 1m}
    secrets: [{source: password, mode: 0444}]
    volumes: [db_data:/data]
    networks: [back]

networks:
  front:
  back: {internal: true}
volumes:
  db_data:
secrets:
  password: {file: password.txt}
