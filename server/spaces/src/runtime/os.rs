//! Reads the host's routes, which only Linux shows in a file.

use ipnet::Ipv4Net;

/// The destinations of all IPv4 routing tables, which include the host's own addresses. Empty on another system, where
/// containers run in a virtual machine.
pub(super) fn routes() -> Vec<Ipv4Net> {
    // `/proc/net/route` has only the main table, and VPNs often use another.
    parse_routes(&std::fs::read_to_string("/proc/net/fib_trie").unwrap_or_default())
}

/// Each leaf of the trie is a line `|-- ADDRESS`, followed by a line `/BITS SCOPE TYPE` for each route.
fn parse_routes(trie: &str) -> Vec<Ipv4Net> {
    let mut routes = Vec::new();
    let mut address = "";
    for line in trie.lines().map(str::trim_start) {
        if let Some(leaf) = line.strip_prefix("|-- ") {
            address = leaf;
        } else if let Some((bits, _scope)) = line.strip_prefix('/').and_then(|route| route.split_once(' ')) {
            routes.extend(format!("{address}/{bits}").parse::<Ipv4Net>());
        }
    }
    routes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_routes_of_every_table_are_found() {
        let trie = "Id 52:\n  |-- 100.64.0.0\n     /10 link UNICAST\nMain:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 0.0.0.0\n        \
                    /1 universe UNICAST\n        /0 universe UNICAST\n     |-- 10.9.0.2\n        /32 host LOCAL\n";
        let routes: Vec<String> = parse_routes(trie).iter().map(ToString::to_string).collect();
        assert_eq!(routes, ["100.64.0.0/10", "0.0.0.0/1", "0.0.0.0/0", "10.9.0.2/32"]);
    }
}
