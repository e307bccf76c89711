//! The target's machine and process, and the balancers in front of it.
//!
//! Each row is a possible fault between the prober `{from}` and the target `{to}`. `causes` gives its weight for each
//! symptom. A factor multiplies that weight `when` its fact holds, or `unless` it does, and 0 rules the fault out. The
//! [parent module](super) lists the heaviest faults first.

suspects! {
    "the machine of {to} is down or off the network"
        check "`ip -brief address` on {to}"
        fix "start it, or connect it"
        causes [HostUnreachable 40, Silence 15]
        when [is_target_running 0, host_answers 0, nobody_reaches 4, had_key 1.5, lacks_gateway 0];

    "knot does not run on {to}"
        check "`knot status` on {to}"
        fix "start it"
        causes [Refused 40, BadGateway 30]
        when [is_target_running 0];

    "{to} listens on another address, IP family or port than {address} port {port}, such as loopback only"
        check "`ss -lntup` on {to}"
        fix "make `bind_addr` match `advertise_addr` and `peers`"
        causes [Refused 30]
        when [has_pongs 0.3];

    "{to} is stopped, or not at the backend address, behind a forwarder or load balancer"
        check "`knot status` and `ss -lntp` on {to}, and the balancer's log"
        fix "start it, or make the backend and `bind_addr` match"
        causes [Closed 20, Mute 10, TlsBroken 5, Rejected 3]
        when [had_key 3, owns_address 0.1, lacks_acks 0];

    "{to} has another cluster key, or another one-time code"
        check "`knot cluster status` on both shows the key ids"
        fix "use the same key"
        causes [Closed 30]
        when [answers_at_address 0, connects_back 0.1, is_refused_here 5, fails_before_greeting 0];

    "the process of {to} is suspended, overloaded or out of file descriptors"
        check "`knot status`, `top` and `ss -lnt` on {to}"
        fix "resume or restart it, or give it more resources"
        causes [Mute 25, Delay 10, Silence 1, Loss 3, LowRate 3, Frozen 2, Cut 2]
        when [lacks_acks 0.1, is_target_running 0.3, host_answers 2];

    "another program has port {port} at {address}"
        check "`ss -lntup` on {to}"
        fix "correct the port, or stop that program"
        causes [Foreign 30, Mute 8, Closed 5, TlsBroken 3]
        when [lacks_acks 0, has_pongs 0.3];

    "port {port} expects HTTP or TLS: it is knot's client port, or a proxy or balancer in HTTP or TLS mode"
        check "`curl -kv https://{host}:{port}` on {from}"
        fix "use the cluster port, pass plain TCP, or name the server by a wss:// URL"
        causes [Foreign 10, Closed 8, Mute 3]
        when [speaks_web 10, is_web 0, lacks_acks 0];

    "a load balancer sends the PROXY protocol, or a proxy expects it"
        check "`tcpdump -Ani any tcp port {port}` on {to}, and the proxy's log"
        fix "turn the PROXY protocol off for port {port}"
        causes [Closed 4, TlsBroken 8, NoUpgrade 3, BadGateway 2];

    "a load balancer spreads connections over several backends, and some are wrong or dead"
        check "`knot netcheck --watch` on {from} gives changing results"
        fix "give each server an address of its own, or remove the dead backend"
        causes [OtherServer 20, Cut 5, Refused 1, Silence 1, HostUnreachable 1]
        when [works_sometimes 50, shares_nat 5, owns_address 0.1];
}
