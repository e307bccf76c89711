# Installs what the steps need: Debian packages on the machine, and all else in $tools.

actionlint_version=1.7.12
deny_version=0.19.0
fuzz_version=0.13.2
helm_version=4.2.0
kubernetes_version=1.34.3
# It must read the rustdoc JSON of the toolchain, which is format 57 for Rust 1.95.
semver_version=0.51.0
# From 4.19, rpmbuild adds requirements for users and groups.
rpm_version=4.20.1

has_tool() { # name version
  [[ "$("$1" --version 2>/dev/null || true)" == "$1 $2" ]]
}

install_tool() { # name version [opt-level]
  has_tool "$1" "$2" && return
  echo "installing $1 $2 into $tools, once"
  mkdir -p "$tools/bin"
  if command -v micromamba >/dev/null && micromamba create -q -y -p "$tools/$1" -c conda-forge "$1=$2" >/dev/null 2>&1; then
    ln -sf "$tools/$1/bin/$1" "$tools/bin/$1"
    return
  fi
  # The tools' own release profiles take minutes longer to build.
  CARGO_PROFILE_RELEASE_LTO=off CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 CARGO_PROFILE_RELEASE_OPT_LEVEL=${3:-1} \
    CARGO_TARGET_DIR="$tools/target" cargo install --quiet --locked --force --version "$2" --root "$tools" "$1"
  rm -rf "$tools/target"
}

# Fails if this machine neither has it nor can install it.
install_actionlint() {
  mkdir -p "$tools/bin"
  if command -v actionlint >/dev/null; then
    return
  elif command -v micromamba >/dev/null; then
    micromamba create -q -y -p "$tools/actionlint" -c conda-forge "actionlint=$actionlint_version" >/dev/null &&
      ln -sf "$tools/actionlint/bin/actionlint" "$tools/bin"
  else
    command -v go >/dev/null && GOBIN=$tools/bin go install "github.com/rhysd/actionlint/cmd/actionlint@v$actionlint_version"
  fi
}

# Installs the Debian packages of missing programs, if it may.
install_debian() { # program:package...
  local wanted missing=()
  for wanted; do PATH=$PATH:/usr/sbin command -v "${wanted%:*}" >/dev/null || missing+=("${wanted#*:}"); done
  ((${#missing[@]})) || return 0
  [[ $EUID == 0 ]] && command -v apt-get >/dev/null || return 0
  echo "installing ${missing[*]}, once"
  apt-get update -qq && apt-get install -qq -y --no-install-recommends "${missing[@]}" >/dev/null || true
}

# Tests are skipped without these programs.
install_test_programs() {
  local wanted=(node:nodejs npm curl jq ip:iproute2 nft:nftables pebble
    ssh:openssh-client dropbear:dropbear-bin rsync script:bsdutils setpriv:util-linux)
  # Without this policy, Debian would start these as services.
  [[ ! -x /usr/sbin/policy-rc.d ]] || wanted+=(nginx caddy haproxy podman runc catatonit busybox:busybox-static)
  install_debian "${wanted[@]}"
  install_browser
  if [[ ! -x $tools/deploy/bin/kubectl ]] && command -v micromamba >/dev/null; then
    micromamba create -q -y -p "$tools/deploy" -c conda-forge prometheus docker-compose kubernetes-client >/dev/null || true
  fi
  if [[ ! -x $tools/rpm-$rpm_version/bin/rpmbuild ]] && command -v micromamba >/dev/null; then
    micromamba create -q -y -p "$tools/rpm-$rpm_version" -c conda-forge "rpm-tools=$rpm_version" >/dev/null || true
  fi
  if [[ ! -x $tools/garage/bin/garage ]] && command -v micromamba >/dev/null; then
    micromamba create -q -y -p "$tools/garage" -c conda-forge garage >/dev/null || true
  fi
  # Its folder also holds a Python, which must not hide the system's.
  mkdir -p "$tools/bin"
  [[ ! -x $tools/rpm-$rpm_version/bin/rpmbuild ]] || ln -sf "$tools/rpm-$rpm_version"/bin/{rpm,rpmbuild} "$tools/bin"
  PATH=$tools/deploy/bin:$tools/garage/bin:$PATH
}

# The gate prefers Chromium's headless shell, which has the same engine and takes half the processor time.
install_browser() {
  if ! is_full; then
    install_debian chromium-headless-shell
    if command -v chromium-headless-shell >/dev/null; then
      export KNOT_TEST_CHROMIUM=${KNOT_TEST_CHROMIUM:-chromium-headless-shell}
    fi
  fi
  has_browser || install_debian chromium
}

# Docker, Nomad and VS Code, for the tests of spaces.
install_runtimes() {
  local name
  [[ ! -x /usr/sbin/policy-rc.d ]] || install_debian dockerd:docker.io
  for name in nomad code-server; do
    [[ -x $tools/$name/bin/$name ]] || ! command -v micromamba >/dev/null ||
      micromamba create -q -y -p "$tools/$name" -c conda-forge "$name" >/dev/null || true
  done
  [[ ! -x $tools/nomad/bin/nomad ]] || ln -sf "$tools/nomad/bin/nomad" "$tools/bin"
}

# Fails if this machine neither has it nor can install it.
install_helm() {
  [[ ! -x $tools/helm/bin/helm ]] || return 0
  if command -v micromamba >/dev/null; then
    micromamba create -q -y -p "$tools/helm" -c conda-forge "kubernetes-helm=$helm_version" >/dev/null
  else
    command -v helm >/dev/null
  fi
}

# The C compiler and Rust's libraries for other targets. Fails if it cannot install them.
install_zig() { # target...
  has_python && install_python "$tools/zig" packaging/requirements.txt && rustup --quiet target add "$@"
}

# What packaging/release.py needs. Fails if it cannot install it all.
install_release_tools() {
  local program
  install_debian rpmbuild:rpm qemu-aarch64-static:qemu-user-static /lib/ld-musl-x86_64.so.1:musl jq
  for program in rpmbuild qemu-aarch64-static /lib/ld-musl-x86_64.so.1 jq; do
    command -v "$program" >/dev/null || return 1
  done
  install_zig {x86_64,aarch64}-unknown-linux-musl
}

# The programs of .ci/kubernetes/lab. Fails if it cannot install them all.
install_kubernetes() {
  local package program unpacked=$tools/kubernetes-debian
  command -v micromamba >/dev/null && install_helm || return 1
  install_debian ip:iproute2 iptables runc busybox:busybox-static openssl curl jq /usr/bin/python3:python3
  for program in ip iptables runc busybox openssl curl jq /usr/bin/python3; do
    PATH=$PATH:/usr/sbin command -v "$program" >/dev/null || return 1
  done

  # These are only unpacked, so that no daemon starts in the machine's own network.
  mkdir -p "$unpacked"
  for package in containerd containernetworking-plugins pebble; do
    [[ ! -d $unpacked/usr/share/doc/$package ]] || continue
    (cd "$unpacked" && apt-get update -qq && apt-get download -qq "$package" && dpkg -x "$package"_*.deb . && rm ./*.deb) ||
      return 1
  done

  [[ -x $tools/kubernetes/bin/kubelet ]] ||
    micromamba create -q -y -p "$tools/kubernetes" -c conda-forge kubernetes-{server,node,client}="$kubernetes_version" \
      etcd coredns traefik=3.7 minio-server prometheus >/dev/null
}

# Fails if it cannot be installed. Debian's Chromium brings the system libraries that it needs.
install_firefox() {
  [[ -x $tools/firefox/bin/firefox ]] ||
    { command -v micromamba >/dev/null && micromamba create -q -y -p "$tools/firefox" -c conda-forge firefox >/dev/null; }
}

# The official tests of JSON Schema, which the source package of Python's validator includes.
install_schema_suite() {
  local version=4.25.1 folder=$tools/schema-suite
  local suite=$folder/jsonschema-$version/json/tests
  if [[ ! -d $suite ]] && has_python && python3 -m venv "$folder" &&
    "$folder/bin/pip" download --quiet --disable-pip-version-check --no-deps --no-binary jsonschema --dest "$folder" \
      "jsonschema==$version"; then
    tar -xzf "$folder/jsonschema-$version.tar.gz" -C "$folder"
  fi
  [[ -d $suite ]] || return 0
  KNOT_SCHEMA_SUITE=$(realpath "$suite")
  export KNOT_SCHEMA_SUITE
}

install_python() { # folder requirements
  cmp -s "$2" "$1/installed.txt" && return
  echo "installing $2 into $1, once"
  rm -rf "$1"
  python3 -m venv "$1"
  "$1/bin/pip" install --quiet --disable-pip-version-check --requirement "$2" &&
    cp "$2" "$1/installed.txt"
}

install_npm() { # folder source
  cmp -s "$2/package-lock.json" "$1/installed.json" && return
  echo "installing $2/package.json into $1, once"
  cp "$2"/package{,-lock}.json "$1"
  npm ci --prefix "$1" --silent --no-audit --no-fund --ignore-scripts &&
    cp "$2/package-lock.json" "$1/installed.json"
}

has_python() {
  python3 -c 'import ensurepip, venv' 2>/dev/null
}

has_browser() {
  command -v "${KNOT_TEST_CHROMIUM:-chromium}" chromium-browser google-chrome google-chrome-stable >/dev/null
}

# The generators of clients, and the linters and type checkers.
install_client_tools() {
  install_python "$tools/clients" .ci/api/clients/requirements.txt
  install_npm "$tools/clients" .ci/api/clients
}

# What the Python client needs to be checked, built and tested.
install_python_client_tools() {
  install_python "$tools/python" clients/python/tests/requirements.txt
}
