//! Proxies, TLS and HTTP.
//!
//! Each row is a possible fault between the prober `{from}` and the target `{to}`. `causes` gives its weight for each
//! symptom. A factor multiplies that weight `when` its fact holds, or `unless` it does, and 0 rules the fault out. The
//! [parent module](super) lists the heaviest faults first.

suspects! {
    "the outbound proxy of {from} should not be used for {host}, or its address is wrong"
        check "`env | grep -i _proxy` in the server's environment on {from}"
        fix "correct HTTPS_PROXY, or add the host to NO_PROXY"
        causes [NoProxy 40, NoTunnel 30, Mute 60, UnknownIssuer 10]
        unless [is_proxied 0];

    "the outbound proxy is down, or a firewall blocks it"
        check "`curl -v {url}` on {from}"
        fix "start it, or allow its port"
        causes [NoProxy 30];

    "the outbound proxy wants credentials, or forbids this host or port"
        check "`curl -v {url}` on {from}"
        fix "put the credentials in HTTPS_PROXY, or allow CONNECT to the address"
        causes [NoTunnel 28]
        when [wants_proxy_login 10];

    "the outbound proxy cannot resolve or reach {host}"
        check "`curl -v {url}` on the proxy"
        fix "correct its DNS, routes or firewall"
        causes [NoTunnel 20, Mute 50]
        when [wants_proxy_login 0]
        unless [is_proxied 0];

    "this network allows only connections through an outbound proxy"
        check "`env | grep -i _proxy` in a shell where `curl {url}` works"
        fix "set HTTPS_PROXY for the server on {from}"
        causes [Silence 8, Rejected 8, NotSent 8]
        when [is_proxied 0, is_on_link 0, answers_at_address 0]
        unless [is_web 0];

    "the port does not serve TLS"
        check "`openssl s_client -connect {host}:{port}` on {from}"
        fix "correct the port or the scheme, or turn TLS on"
        causes [TlsBroken 6]
        when [speaks_no_tls 50, sends_alert 0];

    "the TLS endpoint wants a client certificate, another server name (SNI), or another version or cipher"
        check "`openssl s_client -connect {host}:{port}` on {from}"
        fix "use a name that it serves, allow TLS 1.3, and ask for no client certificate"
        causes [TlsBroken 15, NoUpgrade 6, Forbidden 4]
        when [sends_alert 10, speaks_no_tls 0];

    "the certificate of {to} or its proxy is outside its dates"
        check "`curl -kv {url}` on {from}"
        fix "issue a new one, and reload the proxy"
        causes [Expired 60, NotYetValid 20];

    "the clock of {from} is wrong"
        check "`timedatectl` on {from}"
        fix "synchronize it with NTP"
        causes [Expired 10, NotYetValid 40];

    "the certificate does not cover {host}"
        check "`curl -kv {url}` on {from}"
        fix "use a covered name, reissue the certificate, or pin it"
        causes [OtherName 60];

    "the proxy has no site for {host}, and answers with its default site"
        check "`curl -kv {url}` on {from}"
        fix "add the name to the proxy, or dial the name that it has"
        causes [OtherName 25, OtherStatus 20, UnknownIssuer 5, Redirected 5];

    "the certificate is self-signed, or from an authority that {from} does not know"
        check "`curl -v {url}` on {from}"
        fix "set `ca_file` or `pins` on {from}"
        causes [UnknownIssuer 50];

    "an intermediate certificate is missing from the chain, or has expired"
        check "`openssl s_client -showcerts -connect {host}:{port}` on {from}"
        fix "serve the full, current chain"
        causes [UnknownIssuer 30];

    "a middlebox intercepts TLS from {from}"
        check "`curl -kv {url}` shows another issuer on {from} than elsewhere"
        fix "exempt the address from inspection, or add the issuer to `ca_file`"
        causes [UnknownIssuer 15, OtherName 3]
        when [looks_inspected 100, is_answered_nearby 5];

    "a captive portal or web filter intercepts requests from {from}"
        check "`curl -kiL {url}` on {from}"
        fix "log in with a browser, or have the address allowed"
        causes [Redirected 40, OtherStatus 8, Forbidden 8];

    "a proxy in front of {to} requires a login, or its access rules refuse {from}"
        check "`curl -ki {url}/readyz` on {from}, and the proxy's log"
        fix "exempt knot's paths, or allow the address"
        causes [Forbidden 40, Redirected 30];

    "the token of {from} is wrong, revoked or expired"
        check "`knot token list` on {to}"
        fix "create a new API token"
        causes [Forbidden 100]
        unless [has_token 0];

    "the release of {to} does not have this route"
        check "`knot --version` on {to}"
        fix "upgrade it"
        causes [Forbidden 10, OtherStatus 3];

    "a proxy in front of {to} strips or forbids the WebSocket upgrade"
        check "`nginx -T | grep -i upgrade`, or the like, on the proxy"
        fix "forward the Upgrade, Connection and Sec-WebSocket headers over HTTP/1.1"
        causes [NoUpgrade 60, OtherStatus 10, Forbidden 12];

    "the reverse proxy has the wrong upstream address or scheme, or cannot reach {to}"
        check "`curl -ki {url}/readyz` on {from}, and the proxy's error log"
        fix "make its upstream match `listen` and `use_tls` of {to}"
        causes [BadGateway 40, NoUpgrade 5, Mute 10]
        when [lacks_acks 0]
        unless [is_web 0];

    "the scheme or the path prefix is wrong, or the proxy redirects or rewrites it"
        check "`curl -ki {url}/readyz` on {from}"
        fix "correct the URL or the proxy's routes"
        causes [OtherStatus 50, Redirected 15, NoUpgrade 10, Foreign 20, Closed 8]
        unless [is_web 0];

    "a proxy in front of {to} buffers the stream, or limits the size of messages"
        check "`nginx -T | grep -i buffer`, or the like, on the proxy"
        fix "turn buffering and limits off for this path"
        causes [Mute 60, Frozen 20, Cut 10, SegmentsVanish 5]
        when [fails_before_greeting 0, lacks_acks 0]
        unless [is_web 0];
}
