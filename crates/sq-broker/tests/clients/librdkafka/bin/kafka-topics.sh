#!/usr/bin/env bash
# Translates the kafka-topics.sh calls of librdkafka's tests to `sq topic`.
set -euo pipefail
options=()
while (($# > 0)); do
  case $1 in
    --create | --alter | --delete) action=${1#--} ;;
    --topic) topic=$2 && shift ;;
    --bootstrap-server) options+=(--bootstrap "$2") && shift ;;
    --replication-factor) shift ;;
    *) options+=("$1") ;;
  esac
  shift
done
exec "$SQ" topic "$action" "$topic" "${options[@]}"
