# Succeeds once every broker that stays is running and safe to stop. Kubernetes does not check that: it stops the last
# pod even while an earlier one is down. The image may be as old as version 0.1.2, so this uses no newer command.
#
# KEEP has the peer addresses that stay. BROKERS_SERVICE is set if this may be a first installation.

check() {
  status=$(sq cluster status --timeout-ms=10s) || return
  if echo "$status" | grep 'cannot reach a controller'; then
    return 1
  fi
  # The id, the peer address, and whether it is alive. Later columns count from the end, since a rack may have spaces.
  kept=$(echo "$status" | awk -v keep=",$KEEP," '
    index(keep, "," $3 ",") && $(NF - 5) != "draining" { print $1, $3, $(NF - 4) }')
  # The old id of a replaced volume stays down, so one live broker at each address is enough.
  echo "$kept" | awk '
    NF { found = 1; alive[$2] += ($3 == "yes") }
    END {
      if (!found) { print "the cluster has none of the brokers of this release"; exit 1 }
      for (peer in alive) if (!alive[peer]) { print "the broker at " peer " is down"; failed = 1 }
      exit failed
    }' || return
  for id in $(echo "$kept" | awk '$3 == "yes" { print $1 }'); do
    sq cluster safe-to-stop "$id" --ignore-permanent --timeout-ms=10s || return
  done
}

# A DNS server that does not answer gives another error.
if [ -n "${BROKERS_SERVICE-}" ] &&
  sq cluster status --bootstrap="$BROKERS_SERVICE" --timeout-ms=10s 2>&1 | grep -q 'Name or service not known'; then
  echo "no broker's pod is running, so there is none to stop"
  exit 0
fi

deadline=$(($(date +%s) + WAIT_SECONDS))
shown=
until report=$(check 2>&1); do
  [ "$report" = "$shown" ] || echo "$report"
  shown=$report
  if [ "$(date +%s)" -ge "$deadline" ]; then
    echo "The upgrade was refused and has changed nothing, because it may not be safe to restart a broker."
    echo "Repair the cluster and upgrade again. If this upgrade is the repair, add --set updateStrategy=OnDelete, which"
    echo "restarts no pod. Then delete the failing pods, wait until they are ready, and upgrade without that flag."
    echo "Without a quorum, the first of these upgrades also needs --no-hooks, and must not lower replicas."
    exit 1
  fi
  sleep 2
done
echo "$report"
