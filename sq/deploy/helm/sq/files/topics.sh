# Creates or updates topics. It passes no --yes, so from version 0.1.5 on a change that would erase records for good fails.
# The image may be as old as 0.1.4, so this uses no newer command.
#
# Each argument is one topic, as lines: its name, its partition count or "default", and the flags for its settings.

apply() {
  name=$1 wanted=$2
  shift 2
  count=$(echo "$existing" | awk -v name="$name" '$1 == name "" { print $2 }')
  if [ -z "$count" ]; then
    [ "$wanted" = default ] || set -- "$@" "--partitions=$wanted"
    sq topic create --if-not-exists "$@" -- "$name"
    return
  fi
  if [ "$wanted" != default ] && [ "$wanted" -gt "$count" ]; then
    set -- "$@" "--partitions=$wanted"
  elif [ "$wanted" != default ] && [ "$wanted" -lt "$count" ]; then
    echo "warning: $name keeps its $count partitions, because a topic cannot shrink to $wanted"
  fi
  [ $# -eq 0 ] || sq topic alter "$@" -- "$name"
}

existing=$(sq topic list) || exit
IFS='
'
set -f
status=0
for topic in "$@"; do
  # One topic that is refused does not hold up the others.
  apply $topic || status=1
done
exit $status
