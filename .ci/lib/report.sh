# Runs steps, and reports their times, the slowest tests and what was not checked.

# CI stops a run after 90 minutes, and some machines are half as fast as others.
minutes_max=${KNOT_CI_MINUTES_MAX:-40}

report=$(mktemp -d)
touch "$report"/{times,tests,notes,failed}
is_finished=false
# The process group of the steps that run in the background.
background=

loudly() {
  printf '\n!!!! %s\n\n' "$*"
  echo "!!!! $*" >>"$report/notes"
}

# Runs a function in a subshell that stops at its first error. The run goes on, so that it shows all failed steps.
step() { # name
  local start=$SECONDS result=ok status
  printf '\n==== %s\n' "$1"
  # In a condition, bash would ignore errexit throughout the function.
  set +e
  (set -e && "$1")
  status=$?
  set -e
  ((status == 0)) || { result=FAILED && echo "$1" >>"$report/failed"; }
  printf '%6d s  %s\n' $((SECONDS - start)) "$1${lane:+ ($lane)}" >>"$report/times"
  printf '==== %s: %s in %d s\n' "$1" "$result" $((SECONDS - start))
}

has_failed() {
  [[ -s $report/failed ]]
}

# Reads the output of tests that ran under .ci/timed.
slowest_tests() {
  sed -nE 's/^test (.*) \.\.\. (ok|FAILED) <([0-9.]+)s>$/\3 \1/p' "$report/tests" | sort -rn |
    LC_ALL=C awk 'NR <= 10 { printf "%6.0f s  %s\n", $1, $2 }'
}

summary() {
  local status=0 slowest
  [[ -z $background ]] || kill -- "-$background" 2>/dev/null || true
  if has_failed || ! "$is_finished"; then status=1; fi
  slowest=$(slowest_tests)
  [[ -z $slowest ]] || printf '\nThe slowest tests:\n%s\n' "$slowest"
  printf '\nSteps:\n'
  cat "$report/times"
  printf '%6d s  in all\n' "$SECONDS"
  awk '!seen[$0]++' "$report/notes"
  if ((SECONDS > minutes_max * 60)) && ! is_full; then
    echo "!!!! TOO SLOW: this run took more than $minutes_max minutes. Speed up the steps and tests above."
  fi
  "$is_finished" || echo "INTERRUPTED"
  ! has_failed || echo "FAILED $(xargs <"$report/failed")"
  ((status)) || echo "passed"
  rm -r "$report"
  exit "$status"
}
