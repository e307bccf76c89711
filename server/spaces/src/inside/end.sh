# Ends the processes of streams. It uses only what is built into every POSIX shell.
#
#   stream MARK SESSION   one stream
#   abandoned RUN MARKS   these streams, and those that another run of the server began and whose command still runs
#
# A process belongs to a stream if it has the stream's mark, or if its parent or its session does.

# shellcheck disable=SC2086 # Lists are words in a string.
exec 2>/dev/null
marks=' ' sessions=' ' found=' '

# Sets state, parent and session. The name before them may hold any character.
read_stat() {
    stat=
    while IFS= read -r line; do stat=$line; done <"/proc/$1/stat"
    set -- ${stat##*) }
    state=$1 parent=$2 session=$4
    [ -n "$state" ]
}

read_mark() {
    mark=
    while IFS= read -r line || [ -n "$line" ]; do
        case $line in *KNOT_STREAM=*.*)
            mark=${line#*KNOT_STREAM=}
            mark=${mark%%.*}
            return 0
        esac
    done <"/proc/$1/environ"
    return 1
}

has() {
    case $1 in *" $2 "*) return 0; esac
    return 1
}

# Succeeds if it has found a further process.
scan() {
    before=$found
    for path in /proc/[0-9]*; do
        pid=${path#/proc/}
        if [ "$pid" = 1 ] || has "$found" "$pid" || ! read_stat "$pid"; then continue; fi
        if has "$sessions" "$session" || has "$found" "$parent" || { read_mark "$pid" && has "$marks" "$mark"; }; then
            found="$found$pid "
            [ "$session" -le 1 ] || has "$sessions" "$session" || sessions="$sessions$session "
        fi
    done
    [ "$found" != "$before" ]
}

if [ "$1" = stream ]; then
    marks=" $2 " sessions=" $3 "
else
    marks=" $3 "
    for path in /proc/[0-9]*; do
        pid=${path#/proc/}
        # The parent of a command is outside the container.
        if read_stat "$pid" && [ "$parent" = 0 ] && read_mark "$pid" && [ "${mark%-*}" != "$2" ]; then
            marks="$marks$mark "
        fi
    done
fi

scan || exit 0
scan
kill -HUP $found
kill -CONT $found
echo
# The server closes the input when the grace period is over.
read -r line
# A stopped process cannot fork while the scan looks for its children.
for _ in 1 2 3 4 5 6 7 8; do
    kill -STOP $found
    scan || break
done
kill -KILL $found
