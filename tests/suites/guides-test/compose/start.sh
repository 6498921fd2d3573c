#!/bin/sh
# Starts the project that docs/guides/from-compose.md moves in, and gives both of its volumes data.
mv environment .env
docker compose up --detach --wait
docker compose exec -T web sh -c 'echo "The shop is open." >/usr/share/nginx/html/index.html'
docker compose exec -T db psql -U postgres -c "create table orders as select 'tea' as item"
