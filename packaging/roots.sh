# Clean Debian roots for `test` and `drill`. Needs root and mmdebstrap.
here=$(realpath "$(dirname "$0")")
packages=$(realpath "${OUT:-${CARGO_TARGET_DIR:-$here/../target}/package}")
base=${KNOT_CI_TOOLS:-${XDG_CACHE_HOME:-$HOME/.cache}/knot-ci}/root

fail() {
  echo "FAILED: $*" >&2
  exit 1
}

# Reruns the script in private namespaces, which end its processes and mounts with it.
isolate() {
  if [[ $$ == 1 && -n ${ROOTS:-} ]]; then
    trap 'echo "FAILED at line $LINENO: $BASH_COMMAND" >&2' ERR
    trap '(($? == 0)) || tail -n 10 "$ROOTS"/*.log >&3' EXIT
    exec 3>&2
    mount -t tmpfs tmpfs /run
    ip link set lo up
    return
  fi
  ((EUID == 0)) || fail "run this as root"
  (cd "$packages" && sha256sum --quiet --check SHA256SUMS)
  if [[ ! -d $base ]]; then
    mkdir -p "$base.$$"
    mmdebstrap --quiet --variant=essential --include=systemd,passwd,rpm \
      "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$base.$$"
    mv "$base.$$" "$base"
  fi
  ROOTS=$(mktemp -d)
  trap 'rm -rf --one-file-system "$ROOTS"' EXIT
  ROOTS=$ROOTS unshare --net --mount --pid --mount-proc --kill-child "$0" "$@"
  exit
}

new_root() { # name
  cp -a "$base" "$ROOTS/$1"
}

package() { # folder suffix
  echo "$1/$(grep -o "knot.*\.$2\$" "$1/SHA256SUMS")"
}

# Runs the package manager through a command that enters the root.
install_package() { # root file enter...
  local root=$ROOTS/$1 file=$2
  shift 2
  cp "$file" "$root/opt/package"
  case $file in
    *.deb) "$@" dpkg --install /opt/package ;;
    # The root's libraries are not in rpm's database.
    *.rpm) "$@" rpm --upgrade --nodeps --force-debian /opt/package ;;
    *.tar.gz) "$@" tar -xf /opt/package -C /usr/local --strip-components=1 --keep-directory-symlink && "$@" systemd-sysusers ;;
  esac >/dev/null
}

clean_env() {
  env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root "$@"
}

eventually() {
  for _ in {1..600}; do
    "$@" &>/dev/null && return
    sleep 0.1
  done
  "$@"
}
