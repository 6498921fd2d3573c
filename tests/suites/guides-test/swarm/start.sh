#!/bin/sh
# Starts the Swarm stack that docs/guides/from-swarm.md moves in, and gives its database a row.
docker swarm init --advertise-addr 10.97.0.1 >/dev/null
head -c 18 /dev/urandom | base64 | docker secret create db_password -
docker stack deploy --detach=false --quiet --resolve-image never --compose-file stack.yaml shop

database=$(docker ps --quiet --filter name=shop_db)
until docker exec "$database" pg_isready --host 127.0.0.1 --username postgres; do sleep 1; done
docker exec "$database" psql -U postgres -c "create table orders as select 'tea' as item"
