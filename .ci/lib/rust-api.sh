# Checks the documentation and the compatibility of the Rust API. One run of rustdoc serves both.

# The release whose Rust API must keep working.
semver_baseline=279d96f008c6c0fdfa3b5bbdf1f67218c18c52e5

# Writes the rustdoc JSON of a workspace to a new folder.
describe_api() { # workspace folder rustdoc-flags [cargo-argument...]
  local -x RUSTDOC=$PWD/.ci/rustdoc-json RUSTDOCFLAGS=$3 CARGO_TARGET_DIR=$target
  # Cargo does not track the JSON files. It reruns rustdoc if the HTML is missing.
  rm -rf "$target/doc" "$2"
  cargo doc --quiet --locked --no-deps --workspace --keep-going --manifest-path "$1/Cargo.toml" "${@:4}"
  mkdir -p "$(dirname "$2")"
  mv "$target/doc" "$2"
}

# Fails on any warning of rustdoc.
docs() {
  describe_api . "$report/api" -Dwarnings
}

# Describes the baseline, and lists its published libraries in `published`. That file marks the folder as complete.
describe_baseline() { # folder
  local source=$report/baseline
  mkdir "$source"
  git archive "$semver_baseline" | tar -x -C "$source"
  # With a wrapper, cargo keeps the artifacts of these crates apart from those of today's.
  RUSTC_WORKSPACE_WRAPPER=$(command -v env) describe_api "$source" "$1" "--cap-lints allow"
  # An internal crate promises nothing. What other crates re-export from it is checked with them.
  cargo metadata --no-deps --format-version 1 --manifest-path "$source/Cargo.toml" |
    jq -r '.packages[] | select(.publish != [] and (.description | startswith("Internal") | not))
      | .targets[] | select(.kind == ["lib"]) | .name' >"$source/published"
  mv "$source/published" "$1"
}

# Fails if a published crate breaks programs that were written against the baseline.
semver() {
  local library baseline status=0 current=$report/api
  if ! git cat-file -e "$semver_baseline^{commit}" 2>/dev/null; then
    loudly "RUST API NOT CHECKED: the baseline commit $semver_baseline is not in this checkout. Try git fetch --unshallow."
    return
  fi
  install_debian jq python3
  install_tool cargo-semver-checks "$semver_version" 0
  baseline=$tools/semver/$semver_baseline-$(rustc --version | cut -d' ' -f2)
  [[ -s $baseline/published ]] || describe_baseline "$baseline"
  [[ -d $current ]] || docs
  for library in $(<"$baseline/published"); do
    echo "$library"
    python3 .ci/reexports.py "$baseline" "$library" >"$report/baseline.json"
    python3 .ci/reexports.py "$current" "$library" >"$report/current.json"
    # A minor release may add and deprecate, but not break. The version numbers play no part.
    cargo-semver-checks semver-checks --release-type minor \
      --baseline-rustdoc "$report/baseline.json" --current-rustdoc "$report/current.json" || status=$?
  done
  return "$status"
}
