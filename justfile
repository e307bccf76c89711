# Shortcuts. The checks themselves are in .ci/run.

target := env_var_or_default("CARGO_TARGET_DIR", "target")

[private]
default:
    @just --list

# Format everything
fmt:
    cargo fmt --all && cargo fmt --manifest-path fuzz/Cargo.toml && cargo fmt --manifest-path bench/merges/Cargo.toml
    rustfmt --edition 2024 fuzz/released/src/main.rs

# Clippy without a build, warnings refused
lint:
    cargo clippy --workspace --lib --bins --examples --benches --test '*' -- -D warnings

# Build the documentation, warnings refused
docs:
    .ci/run docs

# Compare the Rust API with the last release
semver:
    .ci/run semver

# Licences, bans, sources and advisories of dependencies
deny:
    .ci/run deny

# The tests that need only the toolchain
test:
    cargo test --workspace

# Call a real server with clients generated from its OpenAPI document
api:
    .ci/run api

# Lint and test the TypeScript client, its manual and the tutorial; KNOT_BIN=FILE skips the build of the server
client:
    .ci/run client

# Lint and test the Python client and its manual; KNOT_BIN and KNOT_SIM_BINARY together skip the build
python:
    .ci/run python

# Everything quick
check: lint
    .ci/run fmt docs deny

# Simulate clusters: `just sim 0..10000`
sim seeds="0..400":
    cargo run --release -p knot-sim -- run --seeds {{seeds}}

# Search all deterministic levels for bugs, and continue from the last search: `just chaos 60`
chaos minutes="10" *args:
    cargo run --release -p knot-sim -- chaos --minutes {{minutes}} --keep target/chaos-kept {{args}}

# Three real servers under load for 30 minutes; fails if memory, disk or latencies grow: `just soak-servers --help`
soak-servers *args:
    cargo bench -p knot-server --bench soak -- {{args}}

# 200,000 documents, 1,000 edits a second and a kill every 15 s; fails if a server stops trimming
soak-large *args:
    cargo bench -p knot-server --bench soak -- --documents 200000 --history 4s --baseline 45s --duration 3m {{args}}

# 1,000 leaves on one server, and a reconnect with 10,000 documents
measure-leaves binary="target/release/knot":
    ulimit -n 4096; LEAVES_BINARY=$(realpath {{binary}}) cargo test --workspace --test server leaves::scale_ -- --test-threads 1

# Every history of up to five edits against the reference model of merging; also `just laws moves 4`, `just laws random 30 0 1000`
laws *args:
    cargo run --profile full -p knot-testkit --features self-checks --example laws -- {{args}}

# Seeds until each planted bug is found: `just matrix --area deletes`
matrix *args:
    cargo run --release -p knot-sim -- matrix {{args}}

# Mutation testing of the engine: `just mutants --sample 50`; needs cargo-mutants
mutants *args:
    cargo run --quiet -p knot-mutants -- {{args}}

# Fuzz each target for some seconds: `just fuzz 7200`
fuzz seconds="60":
    KNOT_CI_FUZZ_SECONDS={{seconds}} .ci/run fuzz

# Compare today's documents with those of a release, on a range of seeds or on one: `just fuzz-released 17`
fuzz-released seeds="0..5000":
    fuzz/released/extract
    cargo run --locked --release --manifest-path fuzz/released/Cargo.toml --target-dir "{{target}}/released" -- {{seeds}}

# Measure knot beside etcd and Redis, and print Markdown tables: `just bench --help`, `just bench --only 10kB/uncached`
bench *args:
    cargo build --release
    cargo run --release -p knot-bench -- --knot "{{target}}/release/knot" --dir "{{target}}" {{args}}

# Merge the same histories with knot's engine, the Automerge library and Loro
bench-merges *args: build-merges
    cargo run --release -p knot-bench -- merges --merges "{{target}}/release/knot-bench-merges" {{args}}

# Run all sections but `merges`, and write their results and chart into docs/reference/benchmarks.md
bench-page *args:
    just bench --page docs/reference/benchmarks.md \
        writes zones updates contended large imports --no-gateway --seconds 1 --update-seconds 4 \
        --only uncached/put-field --only 100kB/uncached/put-element --only 10kB/cached/merge --only ycsb {{args}}

[private]
build-merges:
    cargo build --release --manifest-path bench/merges/Cargo.toml --target-dir "{{target}}"

# Update the screenshots of docs/operate/pages.md; needs Chromium, Node and pngquant
pictures:
    rm -rf target/pictures docs/images/pages && mkdir -p docs/images/pages
    KNOT_SCREENSHOTS=$PWD/target/pictures cargo test --workspace --test gate browser::
    for name in $(grep -o 'images/pages/[a-z0-9-]*.png' docs/operate/pages.md | sort -u); do \
        pngquant --speed 1 --strip --output "docs/$name" 32 "target/pictures/$(basename "$name")"; done

# Logins, lists and requests of a server with 10,000 users, 100,000 tokens and 1,000 templates
bench-accounts:
    cargo bench -p knot-server --bench accounts

# Build deb, rpm, tarball and image into target/package; BINARY=FILE skips the release build
package *formats:
    packaging/build {{formats}}

# Make the archives, packages and image of a release for Linux, in target/release-files
release *args:
    packaging/release.py {{args}}

# Install, upgrade and remove the packages of `just package` in clean roots; needs root and KNOT_OLD_BINARY
package-test *formats:
    packaging/test {{formats}}

# Install those packages, import, back up, replace a server, restore and compare; needs root
drill documents="1000000":
    packaging/drill {{documents}}

# Build the crates as published, and install the last commit with cargo
crates:
    packaging/crates
    cargo install --locked --debug --force --git "file://$PWD" --rev "$(git rev-parse HEAD)" --root target/installed knot-server
    target/installed/bin/knot --version

# The standalone `netcheck`, statically linked, in target/small; fails above 5 MB
netcheck:
    cargo rustc --profile small -p knot-netcheck --bin netcheck -- -C target-feature=+crt-static
    test "$(wc -c < target/small/netcheck)" -le 5000000

# Three servers on this machine until Ctrl-C
demo *args:
    cargo run -- demo {{args}}
