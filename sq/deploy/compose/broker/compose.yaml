# One broker, without authentication. Run `docker compose up` in this directory.
#
#   Clients on the host         127.0.0.1:9092
#   Clients in this network     sq:9092
#   Console                     http://127.0.0.1:9080
name: sq

services:
  sq:
    build:
      context: ../../../..
      dockerfile: sq/deploy/Containerfile
    environment:
      # A client is told the address of the listener that it connected to, so each side needs its own.
      SQ_LISTENERS: NETWORK://0.0.0.0:9092,HOST://0.0.0.0:19092
      SQ_ADVERTISED_LISTENERS: NETWORK://sq:9092,HOST://127.0.0.1:9092
      SQ_LISTENER_PROTOCOLS: NETWORK:PLAINTEXT,HOST:PLAINTEXT
      SQ_HTTP_BROWSE_RECORDS: "true"
    ports:
      - 127.0.0.1:9092:19092
      - 127.0.0.1:9080:9080
    volumes:
      - data:/var/lib/sq
    # The broker sizes its pools from this. See sq/docs/production.md.
    mem_limit: 1g
    restart: unless-stopped
    stop_grace_period: 2m

volumes:
  data:
