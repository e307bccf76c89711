# Provides the binaries of earlier releases, for the mixed-cluster tests.

# Oldest first. tests/support/releases.rs lists them too.
releases=(4524b05 4847fd2 51b150e ef1e083 279d96f)
shared_releases=../shared/releases

# Sets KNOT_OLD_BINARY, unless the caller has. The gate takes the latest release, and builds none.
use_releases() {
  local release wanted=("${releases[@]}")
  [[ -z ${KNOT_OLD_BINARY:-} ]] || return 0
  is_full || wanted=("${releases[-1]}")
  for release in "${wanted[@]}"; do
    provide_release "$release"
    [[ -x $tools/bin/knot-$release ]] || continue
    export KNOT_OLD_BINARY=${KNOT_OLD_BINARY:+$KNOT_OLD_BINARY:}$tools/bin/knot-$release
  done
}

provide_release() { # commit
  local packed=$shared_releases/knot-$1.xz binary=$tools/bin/knot-$1
  mkdir -p "$tools/bin"
  if [[ -f $packed ]] && command -v xz >/dev/null; then
    # Another run may be executing the previous copy.
    xz --decompress --stdout "$packed" | install /dev/stdin "$binary.$$"
    mv "$binary.$$" "$binary"
  elif [[ -x $binary ]]; then
    return
  elif ! is_full; then
    loudly "NOT TRIED WITH RELEASE $1: $packed is missing. \`.ci/run full releases\` builds it, once."
  elif ! git cat-file -e "$1^{commit}" 2>/dev/null; then
    echo "release $1 is not in this checkout; try git fetch --unshallow" >&2
    return 1
  else
    build_release "$1" "$binary"
  fi
}

# The dev profile builds faster. Without debug assertions, the binary behaves as the released one.
build_release() { # commit binary
  local source=$report/release-$1
  echo "building release $1 into $tools, once"
  mkdir "$source"
  git archive "$1" | tar -x --touch -C "$source"
  # The releases share their compiled dependencies. `--touch` makes cargo rebuild the crates of the workspace.
  (cd "$source" && KNOT_BUILD_COMMIT=$(git -C "$OLDPWD" rev-parse --short=12 "$1") CARGO_INCREMENTAL=0 \
    CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=false CARGO_PROFILE_DEV_OVERFLOW_CHECKS=false \
    cargo build --quiet --locked --target-dir "$report/release-target" -p knot-server --bin knot)
  install "$report/release-target/debug/knot" "$2.$$"
  mv "$2.$$" "$2"
}

releases() {
  use_releases
  echo "KNOT_OLD_BINARY=${KNOT_OLD_BINARY:-}"
}
