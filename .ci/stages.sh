# Runs stages with time limits, and sums them up. The caller sets LOGS and LIMIT_SECONDS, and runs its arguments as a command.

# The stages that were started, in order.
stages=()
# Empty unless the run resumes.
setup_stages=()
readonly PASSED=$(dirname "${BASH_SOURCE[0]}")/passed

begin_stages() {
  SECONDS=0
  rm -rf "$LOGS"
  mkdir -p "$LOGS"
  trap 'stop_stages; exit 130' INT TERM
}

# resume_except NAME...: skips the stages that have passed on the same code. The named ones prepare others, and always run.
resume_except() {
  bash "$PASSED" begin
  setup_stages=("$@")
}

may_skip() {
  local name
  for name in "${setup_stages[@]}"; do
    [[ $name != "$1" ]] || return 1
  done
  ((${#setup_stages[@]} > 0))
}

# `timeout` puts each stage in a process group of its own, which Ctrl-C does not reach.
stop_stages() {
  cat "$LOGS"/*.pid 2>/dev/null | xargs -r kill 2>/dev/null || true
}

# start NAME MINUTES COMMAND...: starts a stage in the background.
start() {
  stages+=("$1")
  echo "=== $1"
  run_stage "$@" &
}

# stage NAME MINUTES COMMAND...: runs a stage. A failure is only recorded.
stage() {
  start "$@"
  wait $!
}

run_stage() {
  local name=$1 file=$LOGS/${1// /-} seconds=$(($2 * 60)) left=$((LIMIT_SECONDS - SECONDS)) status=0
  local TIMEFORMAT='%0R %0U %0S' result
  if may_skip "$name" && bash "$PASSED" has "$name" "${@:3}"; then
    echo '0 0 0' >"$file.time"
    echo 'ok in an earlier run' >"$file.result"
    echo "=== $name: skipped, because it has passed on this code" | tee "$file.log"
    return
  fi
  ((seconds < left)) || seconds=$((left > 0 ? left : 1))
  {
    time {
      timeout --kill-after=10 "$seconds" bash "$0" "${@:3}" </dev/null >"$file.log" 2>&1 9>&- &
      echo $! >"$file.pid"
      wait $! 2>/dev/null || status=$?
    }
  } 2>"$file.time"
  rm "$file.pid"
  case $status in
    0) result=ok ;;
    124 | 137) result="FAILED: killed, or over its limit of $seconds s" ;;
    *) result="FAILED with exit code $status" ;;
  esac
  echo "$result" >"$file.result"
  # Setup stages too, because that notices a binary built from changed code.
  if ((status == 0 && ${#setup_stages[@]} > 0)); then
    bash "$PASSED" add "$name" "${@:3}" || echo "cannot record that $name has passed"
  fi
  cat "$file.log"
  echo "=== $name: $result"
}

# end_stages [COMMAND]: prints each stage's time, the command's output, every failure and the count of tests. Fails if a stage did.
end_stages() {
  local name file elapsed user system failed=()
  wait
  printf '\n%-20s %10s %8s\n' Stage 'Elapsed, s' 'CPU, s'
  for name in "${stages[@]}"; do
    file=$LOGS/${name// /-}
    read -r elapsed user system < <(tail -n 1 "$file.time")
    printf '%-20s %10d %8d  %s\n' "$name" "$elapsed" $((user + system)) "$(<"$file.result")"
    [[ $(<"$file.result") == ok* ]] || failed+=("$name")
  done
  (($# == 0)) || { echo && "$@"; } || true
  for name in "${failed[@]}"; do
    file=$LOGS/${name// /-}.log
    printf '\n=== %s failed; see %s\n' "$name" "$file"
    grep -aE 'FAILED|^error|reproduce with' "$file" || tail -n 20 "$file"
  done
  printf '\n=== %d of %d stages passed in %d s\n' $((${#stages[@]} - ${#failed[@]})) ${#stages[@]} "$SECONDS"
  cat "$LOGS"/*.log | awk '
    /^test result: / { passed += $4; failed += $6 }
    /^[0-9]+ passed, [0-9]+ failed$/ { passed += $1; failed += $3 }
    END { if (passed + failed) printf "%d passed, %d failed\n", passed, failed }'
  ((${#failed[@]} == 0))
}
