#!/bin/sh
# Gives each empty volume the files, the owner and the mode that the image has at its path, as Docker does.
# Arguments: the task's user or nothing, and then pairs of a mounted volume and its path in the image.
set -eu
PATH=$PATH:/usr/bin:/bin
user=$1
shift

# The marker stays if a copy is interrupted, so that the next start repeats it.
is_new() {
  [ ! -e "$1/.knot-seeding" ] || return 0
  for entry in "$1"/* "$1"/.[!.]* "$1"/..?*; do
    [ "$entry" != "$1/lost+found" ] || continue
    if [ -e "$entry" ] || [ -L "$entry" ]; then return 1; fi
  done
}

# An image that is only a shell has no means to copy.
for program in cp chown rm; do
  command -v "$program" >/dev/null || exit 0
done

while [ $# -gt 0 ]; do
  if is_new "$1"; then
    : >"$1/.knot-seeding"
    if [ -d "$2" ]; then
      cp -a "$2/." "$1"
      # The `cp` of BusyBox leaves a folder that exists as it is.
      if owner=$(stat -L -c %u:%g "$2"); then
        chown "$owner" "$1"
        chmod "$(stat -L -c %a "$2")" "$1"
      fi
    fi
    [ -z "$user" ] || chown -hR "$user" "$1"
    rm "$1/.knot-seeding"
  fi
  shift 2
done
