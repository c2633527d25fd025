#!/usr/bin/env bash
# Translates the kafka-acls.sh calls of librdkafka's tests to `sq acl`.
set -euo pipefail
options=()
for argument; do
  case $argument in
    --add | --remove) action=${argument#--} ;;
    --bootstrap-server) options+=(--bootstrap) ;;
    --allow-host | --deny-host) options+=(--host) ;;
    --force) ;;
    *) options+=("$argument") ;;
  esac
done
exec "$SQ" acl "$action" "${options[@]}"
