FROM shop-base:1
CMD PGPASSWORD=$(cat /run/secrets/password) psql -c 'create table if not exists visits (id serial)'
