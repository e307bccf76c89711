# Prints a line if an SSH server of the container runs a command without a terminal.
# Such a command is a child of that server. A background job that it has left behind is not.

# Sets name, parent and terminal to those of the process $1.
describe() {
    read -r line 2>/dev/null <"/proc/$1/stat" || return 1
    name=${line#*\(} name=${name%\)*}
    # shellcheck disable=SC2086 # The fields after the name are words.
    set -- ${line##*\) }
    [ "$1" != Z ] || return 1
    parent=$2 terminal=$5
}

is_ssh_server() {
    case $name in sshd | sshd-* | dropbear) return 0 ;; *) return 1 ;; esac
}

for folder in /proc/[0-9]*; do
    describe "${folder#/proc/}" || continue
    # Process 1 adopts orphans, and an SFTP session can stay open unused.
    if is_ssh_server || [ "$terminal" != 0 ] || [ "$parent" -le 1 ] || [ "$name" = sftp-server ]; then continue; fi

    if describe "$parent" && is_ssh_server; then
        echo command
        break
    fi
done
