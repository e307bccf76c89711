# Runs the command on the first line of standard input, prints the line $1 on standard error, and discards the
# remaining input. `finish.rs` explains why.
echo "$$"
trap : HUP INT QUIT USR1 USR2 ALRM TERM
exec 3>&2 2>/dev/null
(
    IFS= read -r KNOT_WORDS || exit
    set -- '
'
    eval "set -- $KNOT_WORDS"
    # The command leads a process group, as it would without this script.
    if command -v setsid >/dev/null; then set -- setsid "$@"; fi
    exec "$@" 2>&3 3>&-
)
set -- "$1" "$?"
echo "$1" >&3
cat >/dev/null || while read -r KNOT_WORDS; do :; done
exit "$2"
