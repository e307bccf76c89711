# Connects standard input and output to the port $1 of the loopback address, with a program that the image has.
# Standard error carries only the reason for a failure. A connection that was cut ends with a nonzero code.
#
# A socket reports a reset once. If the writing process takes that report, the reading one sees a normal end. So each
# relay also asks, after that end, whether the socket is still connected.
#
# If $2 is not empty, perl goes on sending after the end of the output, which it announces as `half_close.rs` expects.

port=$1
refused="nothing listens on port $port in the space"

if perl -MIO::Socket::IP -e 1 2>/dev/null; then
    PERL_BADLANG=0 exec perl -MIO::Socket::IP -e '
        my ($port, $refused, $half_close) = @ARGV;
        my $copied = 0;
        # The default flags rule out ::1 unless another interface has IPv6.
        my @peer = (PeerPort => $port, GetAddrInfoFlags => 0);
        my $socket = IO::Socket::IP->new(PeerHost => "127.0.0.1", @peer)
            || IO::Socket::IP->new(PeerHost => "::1", @peer) or die "$refused\n";
        setsockopt($socket, Socket::SOL_SOCKET(), Socket::SO_LINGER(), pack("ii", 1, 0));
        setsockopt($socket, Socket::IPPROTO_TCP(), Socket::TCP_NODELAY(), 1);
        sub copy {
            my ($from, $to) = @_;
            binmode $_ for $from, $to;
            $to->autoflush(1);
            while (sysread($from, my $data, 65536) // return 0) {
                print {$to} $data or return 0;
                $copied += length $data;
            }
            return 1;
        }
        my $writer = fork() // die "cannot fork: $!\n";
        if (!$writer) {
            copy(\*STDIN, $socket) or exit 1;
            $SIG{TERM} = "IGNORE";
            setsockopt($socket, Socket::SOL_SOCKET(), Socket::SO_LINGER(), pack("ii", 0, 0));
            shutdown($socket, 1);
            exit 0;
        }
        my $ended = copy($socket, \*STDOUT);
        my $connected = getpeername($socket);
        if ($ended && $connected && $half_close) { print STDERR "ended $copied\n" } else { kill "TERM", $writer }
        wait;
        # Once the writer has ended its direction, a normal end disconnects the socket too.
        exit($ended && ($connected || $? == 0) ? 0 : 1);
    ' "$port" "$refused" "$2"
fi

# Copies between the socket on descriptor 5 and standard input and output. $1 is busybox, or empty. The code for a cut
# is 3. A shell cannot close one direction, so after the input the connection is cut once the service is silent.
# The cat of busybox would wait for the socket in sendfile, which locks the output's pipe against its reader.
# shellcheck disable=SC2016 # Another shell expands it.
copy='
    exec 6<&0 2>/dev/null
    $1 dd bs=65536 <&5 &
    reader=$!
    {
        $1 dd bs=65536 >&5
        while read -r before </proc/$reader/io; $1 sleep 5; read -r after </proc/$reader/io; do
            [ "$before" != "$after" ] || break
        done
        kill "$reader"
    } <&6 >/dev/null &
    wait "$reader"
    code=$?
    kill "$!"
    [ "$code" = 0 ] || exit 3
    socket=$($1 readlink /proc/$$/fd/5) && [ -r /proc/net/tcp ] || exit 0
    inode=${socket#*[}
    # The kernel can skip a line of a table that changes while it is read.
    for table in tcp tcp6 tcp tcp6; do
        $1 grep -qE "^( *[^ ]+){9} +${inode%]} " /proc/net/$table
        case $? in 0 | 127) exit 0; esac
    done
    exit 3
'

if command -v bash >/dev/null; then
    # Without -p, bash runs $BASH_ENV first, whose output would precede that of the service.
    exec bash -p -c '
        { exec 5<>"/dev/tcp/127.0.0.1/$2" || exec 5<>"/dev/tcp/::1/$2"; } 2>/dev/null || { echo "$3" >&2; exit 1; }
    '"$copy" bash "" "$port" "$refused"
fi

# nc only connects. As a relay, one of its two variants hides a reset, and the other also the end of the output.
for busybox in busybox /bin/busybox /busybox/busybox; do
    case $("$busybox" nc --help 2>&1) in *"-e PROG"*)
        exec 7<&0 8>&1
        for address in 127.0.0.1 ::1; do
            "$busybox" nc "$address" "$port" -e "$busybox" sh -c "exec 5<&0 <&7 >&8 7<&- 8>&-; $copy" sh "$busybox" 2>/dev/null
            code=$?
            [ "$code" = 1 ] || exit "$code"
        done
        echo "$refused" >&2
        exit 1
    esac
done

echo "cannot reach a port: the server may not enter the container's network, and the image has no perl, bash or busybox" >&2
exit 1
