services:
  web:
    image: nginx:1.28
    configs:
      - {source: front_page, target: /usr/share/nginx/html/index.html}
    ports: ["8080:80"]
    deploy: {replicas: 2}
  db:
    image: postgres:17
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    volumes: [db_data:/var/lib/postgresql/data]
    deploy:
      placement: {constraints: [node.role == manager]}
volumes:
  db_data:
secrets:
  db_password: {external: true}
configs:
  front_page: {file: ./index.html}
