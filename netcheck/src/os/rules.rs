//! Finds the `ip rule` behind a routing decision.
//!
//! The kernel says in which table it has found a route, but not which rule led there. This module therefore walks the
//! rules in order, as the kernel does. It only explains the kernel's answer, and never predicts one.
//!
//! For example, wg-quick adds these rules:
//!
//! ```text
//! 32764: from all lookup main suppress_prefixlength 0
//! 32765: not from all fwmark 0xca6c lookup 51820
//! ```
//!
//! A route `10.0.0.0/24` of the table `main` is due to the first. Its default route cannot be, because that rule
//! suppresses the prefix length 0. Any route of the table 51820 is due to the second, since knot sets no mark.

use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use nix::libc;

use super::netlink::{self, Message};
use crate::clues::PolicyRule;

pub(super) const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;
const TABLE_DEFAULT: u32 = 253;
const TABLE_MAIN: u32 = 254;
const TABLE_LOCAL: u32 = 255;
/// The priority and table of `from all lookup local` and `from all lookup main`, which every machine has.
const USUAL_RULES: [(u32, u32); 2] = [(0, TABLE_LOCAL), (32_766, TABLE_MAIN)];

// The constants of linux/fib_rules.h.
const FIB_RULE_INVERT: u32 = 2;
const FR_ACT_TO_TBL: u8 = 1;
const FR_ACT_GOTO: u8 = 2;
const FR_ACT_BLACKHOLE: u8 = 6;
const FR_ACT_UNREACHABLE: u8 = 7;
const FR_ACT_PROHIBIT: u8 = 8;
const FRA_DST: u16 = 1;
const FRA_SRC: u16 = 2;
const FRA_IIFNAME: u16 = 3;
const FRA_GOTO: u16 = 4;
const FRA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;
const FRA_FLOW: u16 = 11;
const FRA_SUPPRESS_PREFIXLEN: u16 = 14;
const FRA_TABLE: u16 = 15;
const FRA_FWMASK: u16 = 16;
const FRA_OIFNAME: u16 = 17;
const FRA_PAD: u16 = 18;
const FRA_L3MDEV: u16 = 19;
const FRA_UID_RANGE: u16 = 20;
const FRA_PROTOCOL: u16 = 21;
const FRA_IP_PROTO: u16 = 22;
const FRA_SPORT_RANGE: u16 = 23;
const FRA_DPORT_RANGE: u16 = 24;
const FRA_SPORT_MASK: u16 = 28;
const FRA_DPORT_MASK: u16 = 29;

/// Packets that this process sends, with all that a rule can select them by.
#[derive(Clone, Copy)]
pub(super) struct Flow {
    /// This is `None` if the kernel chooses the source address after the route.
    pub(super) source: Option<IpAddr>,
    /// This is 0 for an ephemeral port.
    pub(super) source_port: u16,
    pub(super) destination: IpAddr,
    pub(super) destination_port: u16,
    pub(super) protocol: u8,
    pub(super) mark: u32,
}

/// What the kernel has decided for a flow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    Routed { table: u32, prefix_bits: u8 },
    Refused { errno: i32 },
}

/// The rules of one IP family, in the order in which the kernel tries them.
pub(super) struct Rules(Vec<Rule>);

struct Rule {
    priority: u32,
    is_inverted: bool,
    /// The rule applies if all of them match. An inverted rule applies otherwise.
    selectors: Vec<Selector>,
    action: Action,
}

enum Selector {
    From(IpNet),
    To(IpNet),
    Mark {
        value: u32,
        mask: u32,
    },
    Input(String),
    Output(String),
    Vrf,
    Users(RangeInclusive<u32>),
    Protocol(u8),
    SourcePorts(RangeInclusive<u16>),
    DestinationPorts(RangeInclusive<u16>),
    Tos(u8),
    /// Any other condition, such as one that a later kernel has added.
    Unknown,
}

#[derive(Clone, Copy)]
enum Action {
    /// Searches a table, and ignores a route whose prefix is not longer than `suppressed_bits`.
    Lookup {
        table: u32,
        suppressed_bits: Option<u8>,
    },
    Goto {
        priority: u32,
    },
    Discard {
        name: &'static str,
        errno: i32,
    },
    Nothing,
}

/// Whether an administrator or a program has added the table.
pub(super) fn is_custom(table: u32) -> bool {
    ![TABLE_MAIN, TABLE_LOCAL].contains(&table)
}

impl Rules {
    /// Reads the rules for the family of `ip`. If that fails, there are none, and no decision is explained.
    pub(super) fn read(ip: IpAddr) -> Self {
        let messages = netlink::dump(libc::RTM_GETRULE, netlink::family(ip)).unwrap_or_default();
        Self(messages.iter().map(Rule::decode).collect())
    }

    /// Returns the rule that has led to `decision`, unless it is uncertain or every machine has it.
    pub(super) fn explain(&self, flow: Flow, decision: Decision) -> Option<PolicyRule> {
        let mut resume_at = 0;
        for rule in &self.0 {
            let applies = rule.applies_to(flow);
            if rule.priority < resume_at || applies == Some(false) {
                continue;
            }

            let is_jump = matches!(rule.action, Action::Goto { .. });
            if applies.is_none() && (is_jump || rule.action.can_cause(decision)) {
                return None;
            }
            if rule.action.can_cause(decision) {
                return (!rule.is_usual()).then(|| PolicyRule { priority: rule.priority, text: rule.to_string() });
            }

            // The kernel ignores a jump to a rule that does not exist.
            if let Action::Goto { priority } = rule.action
                && self.0.iter().any(|target| target.priority == priority)
            {
                resume_at = priority;
            }
        }
        None
    }

    /// The firewall marks for which a rule has a table of its own. VPNs exempt their own packets with a mark that leads
    /// to a standard table, and knot's packets never have that mark.
    pub(super) fn diverting_marks(&self) -> Vec<u32> {
        let mut marks = Vec::new();
        for rule in &self.0 {
            let Action::Lookup { table, .. } = rule.action else { continue };
            if rule.is_inverted || !is_custom(table) || table == TABLE_DEFAULT {
                continue;
            }

            for selector in &rule.selectors {
                if let Selector::Mark { value: value @ 1.., .. } = selector {
                    marks.push(*value);
                }
            }
        }
        marks
    }
}

impl Rule {
    fn decode(message: &Message) -> Self {
        let [_, _, _, tos, _, _, _, action, flags @ ..] = message.header;

        let mut selectors = Vec::new();
        for &attribute in message.attributes.keys() {
            if is_condition(message, attribute) {
                selectors.push(Selector::decode(message, attribute).unwrap_or(Selector::Unknown));
            }
        }
        if tos != 0 {
            selectors.push(Selector::Tos(tos));
        }

        Self {
            priority: message.number(FRA_PRIORITY).unwrap_or(0),
            is_inverted: u32::from_ne_bytes(flags) & FIB_RULE_INVERT != 0,
            selectors,
            action: Action::decode(message, action).unwrap_or(Action::Nothing),
        }
    }

    fn is_usual(&self) -> bool {
        let Action::Lookup { table, suppressed_bits: None } = self.action else { return false };
        self.selectors.is_empty() && USUAL_RULES.contains(&(self.priority, table))
    }

    /// Returns `None` if the answer depends on an unknown selector.
    fn applies_to(&self, flow: Flow) -> Option<bool> {
        let mut all_match = Some(true);
        for selector in &self.selectors {
            match selector.matches(flow) {
                Some(true) => {}
                Some(false) => return Some(self.is_inverted),
                None => all_match = None,
            }
        }
        Some(all_match? != self.is_inverted)
    }
}

/// Whether an attribute of a rule stands for a [`Selector`].
fn is_condition(message: &Message, attribute: u16) -> bool {
    match attribute {
        FRA_GOTO | FRA_PRIORITY | FRA_FLOW | FRA_SUPPRESS_PREFIXLEN | FRA_TABLE | FRA_PAD | FRA_PROTOCOL => false,
        // The mask stands for the whole selector, because the kernel omits a mark of 0.
        FRA_FWMARK => !message.attributes.contains_key(&FRA_FWMASK),
        // A full mask adds nothing to the port.
        FRA_SPORT_MASK | FRA_DPORT_MASK => message.bytes(attribute) != Some([0xff; 2]),
        _ => true,
    }
}

impl Selector {
    fn decode(message: &Message, attribute: u16) -> Option<Self> {
        let [_, destination_bits, source_bits, ..] = message.header;
        Some(match attribute {
            FRA_SRC => Self::From(IpNet::new(message.ip(attribute)?, source_bits).ok()?),
            FRA_DST => Self::To(IpNet::new(message.ip(attribute)?, destination_bits).ok()?),
            FRA_FWMASK => {
                Self::Mark { value: message.number(FRA_FWMARK).unwrap_or(0), mask: message.number(attribute)? }
            }
            FRA_IIFNAME => Self::Input(interface_name(message, attribute)?),
            FRA_OIFNAME => Self::Output(interface_name(message, attribute)?),
            FRA_L3MDEV => Self::Vrf,
            FRA_UID_RANGE => {
                let [a, b, c, d, last @ ..] = message.bytes::<8>(attribute)?;
                Self::Users(u32::from_ne_bytes([a, b, c, d])..=u32::from_ne_bytes(last))
            }
            FRA_IP_PROTO => Self::Protocol(u8::from_ne_bytes(message.bytes(attribute)?)),
            FRA_SPORT_RANGE => Self::SourcePorts(ports(message, attribute, FRA_SPORT_MASK)?),
            FRA_DPORT_RANGE => Self::DestinationPorts(ports(message, attribute, FRA_DPORT_MASK)?),
            _ => return None,
        })
    }

    fn matches(&self, flow: Flow) -> Option<bool> {
        Some(match self {
            Self::From(network) => flow.source.is_some_and(|source| network.contains(&source)),
            Self::To(network) => network.contains(&flow.destination),
            Self::Mark { value, mask } => (flow.mark ^ value) & mask == 0,
            // Packets of the machine itself count as coming from loopback.
            Self::Input(name) => name == "lo",
            // knot binds no socket to an interface, and sets no type of service.
            Self::Output(_) | Self::Vrf | Self::Tos(_) => false,
            Self::Users(users) => users.contains(&rustix::process::getuid().as_raw()),
            Self::Protocol(protocol) => *protocol == flow.protocol,
            Self::SourcePorts(ports) => ports.contains(&flow.source_port),
            Self::DestinationPorts(ports) => ports.contains(&flow.destination_port),
            Self::Unknown => return None,
        })
    }
}

fn interface_name(message: &Message, attribute: u16) -> Option<String> {
    let name = message.attributes.get(&attribute)?.strip_suffix(&[0])?;
    Some(String::from_utf8_lossy(name).into_owned())
}

/// Decodes a range of ports. Returns `None` if the attribute `mask` turns it into a bit pattern.
fn ports(message: &Message, attribute: u16, mask: u16) -> Option<RangeInclusive<u16>> {
    if message.bytes(mask).is_some_and(|mask| mask != [0xff; 2]) {
        return None;
    }
    let [a, b, c, d] = message.bytes(attribute)?;
    Some(u16::from_ne_bytes([a, b])..=u16::from_ne_bytes([c, d]))
}

impl Action {
    fn decode(message: &Message, action: u8) -> Option<Self> {
        Some(match action {
            FR_ACT_TO_TBL => Self::Lookup {
                table: message.number(FRA_TABLE)?,
                // The kernel writes -1 if the rule suppresses nothing.
                suppressed_bits: message.number(FRA_SUPPRESS_PREFIXLEN).and_then(|bits| bits.try_into().ok()),
            },
            FR_ACT_GOTO => Self::Goto { priority: message.number(FRA_GOTO)? },
            FR_ACT_BLACKHOLE => Self::Discard { name: "blackhole", errno: libc::EINVAL },
            FR_ACT_UNREACHABLE => Self::Discard { name: "unreachable", errno: libc::ENETUNREACH },
            FR_ACT_PROHIBIT => Self::Discard { name: "prohibit", errno: libc::EACCES },
            _ => return None,
        })
    }

    fn can_cause(self, decision: Decision) -> bool {
        match (self, decision) {
            (Self::Lookup { table, suppressed_bits }, Decision::Routed { table: found_in, prefix_bits }) => {
                table == found_in && suppressed_bits.is_none_or(|bits| prefix_bits > bits)
            }
            (Self::Discard { errno, .. }, Decision::Refused { errno: returned }) => errno == returned,
            _ => false,
        }
    }
}

/// Follows `ip rule`, with numbers in place of the names in /etc/iproute2.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_inverted {
            f.write_str("not ")?;
        }
        match self.selectors.iter().find(|selector| matches!(selector, Selector::From(_))) {
            Some(from) => write!(f, "{from}")?,
            None => f.write_str("from all")?,
        }
        for selector in self.selectors.iter().filter(|selector| !matches!(selector, Selector::From(_))) {
            write!(f, " {selector}")?;
        }

        match self.action {
            Action::Lookup { table, suppressed_bits } => {
                match table {
                    TABLE_MAIN => f.write_str(" lookup main")?,
                    TABLE_LOCAL => f.write_str(" lookup local")?,
                    TABLE_DEFAULT => f.write_str(" lookup default")?,
                    _ => write!(f, " lookup {table}")?,
                }
                suppressed_bits.map_or(Ok(()), |bits| write!(f, " suppress_prefixlength {bits}"))
            }
            Action::Goto { priority } => write!(f, " goto {priority}"),
            Action::Discard { name, .. } => write!(f, " {name}"),
            Action::Nothing => f.write_str(" nop"),
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::From(network) => write!(f, "from {}", network_text(network)),
            Self::To(network) => write!(f, "to {}", network_text(network)),
            Self::Mark { value, mask: u32::MAX } => write!(f, "fwmark {value:#x}"),
            Self::Mark { value, mask } => write!(f, "fwmark {value:#x}/{mask:#x}"),
            Self::Input(name) => write!(f, "iif {name}"),
            Self::Output(name) => write!(f, "oif {name}"),
            Self::Vrf => f.write_str("l3mdev"),
            Self::Users(users) => write!(f, "uidrange {}-{}", users.start(), users.end()),
            Self::Protocol(TCP) => f.write_str("ipproto tcp"),
            Self::Protocol(UDP) => f.write_str("ipproto udp"),
            Self::Protocol(protocol) => write!(f, "ipproto {protocol}"),
            Self::SourcePorts(ports) => write!(f, "sport {}", ports_text(ports)),
            Self::DestinationPorts(ports) => write!(f, "dport {}", ports_text(ports)),
            Self::Tos(tos) => write!(f, "tos {tos:#04x}"),
            Self::Unknown => f.write_str("..."),
        }
    }
}

fn network_text(network: &IpNet) -> String {
    let is_one_address = network.prefix_len() == network.max_prefix_len();
    if is_one_address { network.addr().to_string() } else { network.to_string() }
}

fn ports_text(ports: &RangeInclusive<u16>) -> String {
    let (first, last) = (ports.start(), ports.end());
    if first == last { first.to_string() } else { format!("{first}-{last}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_rules_of_every_machine_are_left_out() {
        let is_named = |priority, table| {
            let action = Action::Lookup { table, suppressed_bits: None };
            let rules = Rules(vec![Rule { priority, is_inverted: false, selectors: Vec::new(), action }]);
            let destination = [10, 0, 0, 2].into();
            let flow = Flow { source: None, source_port: 0, destination, destination_port: 1, protocol: TCP, mark: 0 };
            rules.explain(flow, Decision::Routed { table, prefix_bits: 24 }).is_some()
        };
        assert!(!is_named(0, TABLE_LOCAL) && !is_named(32_766, TABLE_MAIN));
        assert!(is_named(32_766, 52) && is_named(7, TABLE_MAIN));
    }
}
