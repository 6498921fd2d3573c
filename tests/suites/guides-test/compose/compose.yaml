services:
  proxy:
    image: traefik:v3
    command:
      - --providers.docker.exposedbydefault=false
      - --entrypoints.web.address=:80
      - --entrypoints.websecure.address=:443
      - --certificatesresolvers.le.acme.httpchallenge.entrypoint=web
    ports: ["80:80", "443:443"]
    volumes: [/var/run/docker.sock:/var/run/docker.sock:ro]
  web:
    image: nginx:1.28
    restart: unless-stopped
    volumes: [pages:/usr/share/nginx/html]
    labels:
      traefik.enable: "true"
      traefik.http.routers.shop.rule: Host(`shop.example.com`)
      traefik.http.routers.shop.entrypoints: websecure
      traefik.http.routers.shop.tls.certresolver: le
      traefik.http.services.shop.loadbalancer.server.port: "80"
  db:
    image: postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    volumes: [db_data:/var/lib/postgresql/data]
    healthcheck:
      test: pg_isready --host 127.0.0.1 --username postgres
      interval: 2s
      start_period: 1m
volumes:
  pages:
  db_data:
