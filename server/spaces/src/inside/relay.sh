# Connects standard input and output to the port $1 of the loopback address, with a program that the image has.
# Standard error carries only the reason for a failure. A connection that was cut ends with a nonzero code, except with
# busybox, whose nc takes a reset for the end.

port=$1
refused="nothing listens on port $port in the space"

if perl -MIO::Socket::IP -e 1 2>/dev/null; then
    PERL_BADLANG=0 exec perl -MErrno -MIO::Socket::IP -e '
        my ($port, $refused) = @ARGV;
        my $socket = IO::Socket::IP->new(PeerHost => "127.0.0.1", PeerPort => $port)
            || IO::Socket::IP->new(PeerHost => "::1", PeerPort => $port) or die "$refused\n";
        setsockopt($socket, Socket::IPPROTO_TCP(), Socket::TCP_NODELAY(), 1);
        sub copy {
            my ($from, $to) = @_;
            binmode $_ for $from, $to;
            $to->autoflush(1);
            $! = 0;
            while (sysread($from, my $data, 65536)) { print {$to} $data or last }
            return $! == Errno::ECONNRESET() ? 1 : 0;
        }
        my $child = fork() // die "cannot fork: $!\n";
        if (!$child) { my $reset = copy(\*STDIN, $socket); shutdown($socket, 1); exit $reset }
        my $reset = copy($socket, \*STDOUT);
        kill "KILL", $child;
        wait;
        exit($reset || $? >> 8);
    ' "$port" "$refused"
fi

for busybox in busybox /bin/busybox /busybox/busybox; do
    case $("$busybox" nc --help 2>&1) in *"Usage: nc"*)
        "$busybox" nc 127.0.0.1 "$port" 2>/dev/null || "$busybox" nc ::1 "$port" 2>/dev/null && exit
        echo "$refused" >&2
        exit 1
    esac
done

if command -v bash >/dev/null; then
    # bash cannot close one direction, so the connection is cut a while after the input.
    exec bash -c '
        { exec 3<>"/dev/tcp/127.0.0.1/$1" || exec 3<>"/dev/tcp/::1/$1"; } 2>/dev/null || { echo "$2" >&2; exit 1; }
        exec 2>/dev/null
        cat <&3 &
        reader=$!
        { cat >&3; sleep 5; kill "$reader"; } <&0 >/dev/null &
        wait "$reader"
        code=$?
        kill "$!"
        exit "$code"
    ' bash "$port" "$refused"
fi

echo "cannot reach a port: the server may not enter the container's network, and the image has no perl, busybox or bash" >&2
exit 1
