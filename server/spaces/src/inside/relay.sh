# Starts the relay in a task of Nomad, whose API cannot copy. The program is the first $1 bytes of standard input, and
# $2 is its architecture. It deletes its own file. The server sends nothing else until the relay has greeted, so `head`
# cannot read too much.

# Prints a line in place of the greeting. Nomad drops the last output of a command that exits, so this waits.
fail() {
    echo "$1"
    cat >/dev/null
    exit 1
}

# A shell would read a program of another architecture as a script.
machine=$(uname -m 2>/dev/null)
case $machine in x86_64 | aarch64) [ "$machine" = "$2" ] || fail "the node's architecture is $machine" ;; esac

# Nomad gives each task the first two folders, even if its root is read-only.
for folder in "${NOMAD_TASK_DIR-}" "${NOMAD_ALLOC_DIR:+$NOMAD_ALLOC_DIR/tmp}" /tmp /var/tmp /dev/shm "${HOME-}"; do
    [ -n "$folder" ] || continue
    program=$folder/.knot-relay.$$

    # Only running a file shows that the folder is not mounted with `noexec`.
    if (echo '#!/bin/sh' >"$program" && chmod 700 "$program" && "$program") 2>/dev/null; then
        head -c "$1" >"$program" && exec "$program"
        rm -f "$program"
        fail "cannot write to $folder: it is full, or the image has no head"
    fi
    rm -f "$program" 2>/dev/null
done
fail "the image needs chmod, and a folder such as /tmp in which its user may write and run a program"
