//! The output: verdict, evidence, remedy.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::cause::{Cause, Finding};
use crate::diagnosis::{Diagnosis, Verdict};

const FORMAT: u32 = 1;
const LISTED_MAX: usize = 4;
/// Stands for the port in a remedy, so that findings which differ only in the port form one problem.
const ANY_PORT: &str = "{port}";

/// The result of a check. `Display` gives the text of the commands.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "NetcheckReport")]
pub struct Report {
    /// The version of the JSON layout, now 1. New fields and causes do not change it.
    pub format: u32,
    /// The worst verdict of any pair.
    pub verdict: Verdict,
    /// One diagnosis for each checked pair. A server's own settings appear as a pair with itself.
    pub pairs: Vec<Diagnosis>,
    /// The findings of all pairs, grouped. A cause precedes its possible effects.
    pub problems: Vec<Problem>,
}

/// Findings that share a cause, a zone and a remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "NetcheckProblem")]
pub struct Problem {
    /// The stable code that programs should match on.
    pub cause: Cause,
    /// The servers to look at first. Empty if the evidence points to none.
    pub servers: Vec<String>,
    /// What is wrong, in one sentence for all of the servers.
    pub summary: String,
    /// The observations behind it, sorted and without repeats.
    pub evidence: Vec<String>,
    /// What to change, with the ports concerned.
    pub remedy: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Server<'a> {
    zone: &'a str,
    name: &'a str,
}

#[derive(Default)]
struct Group<'a> {
    servers: BTreeSet<Server<'a>>,
    peers: BTreeSet<Server<'a>>,
    /// In order of appearance.
    ports: Vec<u16>,
    evidence: BTreeSet<&'a str>,
}

impl Report {
    /// Groups the findings into problems. Without pairs, the verdict is healthy.
    #[must_use]
    pub fn new(pairs: Vec<Diagnosis>) -> Self {
        let verdict = pairs.iter().map(|pair| pair.verdict).max().unwrap_or(Verdict::HEALTHY);
        Self { format: FORMAT, verdict, problems: problems(&pairs), pairs }
    }
}

fn problems(pairs: &[Diagnosis]) -> Vec<Problem> {
    let mut everyone = BTreeSet::new();
    let mut groups: BTreeMap<_, Group<'_>> = BTreeMap::new();
    for pair in pairs {
        let from = Server { zone: &pair.from_zone, name: &pair.from };
        let to = Server { zone: &pair.to_zone, name: &pair.to };
        everyone.extend([from, to]);
        for finding @ Finding { cause, at, summary, evidence, remedy } in &pair.findings {
            let (near, peer) = if at.as_ref() == Some(&pair.to) { (to, from) } else { (from, to) };
            let server = at.as_deref().map(|name| Server { name, ..near });
            let port = finding.port();
            let is_own = cause.describe(at.as_deref(), peer.name, port).each_ref() != [summary, remedy];
            let portless =
                port.map_or_else(|| remedy.clone(), |port| remedy.replace(&format!("port {port}"), ANY_PORT));
            let own_text = is_own.then(|| [summary.clone(), portless]);
            let group = groups.entry((*cause, server.map(|server| server.zone), own_text)).or_default();
            group.ports.extend(port.filter(|port| !group.ports.contains(port)));
            group.servers.extend(server);
            group.peers.insert(peer);
            group.evidence.insert(evidence);
        }
    }
    groups.into_iter().map(|((cause, _, text), group)| group.problem(cause, text, &everyone)).collect()
}

impl<'a> Group<'a> {
    fn problem(self, cause: Cause, own_text: Option<[String; 2]>, everyone: &BTreeSet<Server<'a>>) -> Problem {
        let port = self.ports.first().copied();
        let [summary, mut remedy] = own_text.unwrap_or_else(|| {
            let zone = self.servers.first().map(|server| server.zone);
            let outside = everyone.iter().filter(|server| Some(server.zone) != zone);
            let peers = match zone.is_some() && self.peers.len() > 1 && outside.eq(&self.peers) {
                true if cause.takes_plural_peer() => "other zones".to_owned(),
                true => "each server in other zones".to_owned(),
                false => label(&self.peers, everyone),
            };
            cause.describe(zone.map(|_| label(&self.servers, everyone)).as_deref(), &peers, port)
        });
        if let Some(port) = port {
            remedy = remedy.replace(ANY_PORT, &format!("port {port}"));
        }
        let others: Vec<String> = self.ports.iter().skip(1).map(u16::to_string).collect();
        if !others.is_empty() {
            let ports = if others.len() == 1 { "port" } else { "ports" };
            let others: Vec<&str> = others.iter().map(String::as_str).collect();
            remedy = format!("{remedy}; likewise for {ports} {}", listed(&others));
        }
        let servers = self.servers.iter().map(|server| server.name.to_owned()).collect();
        Problem { cause, servers, summary, evidence: self.evidence.into_iter().map(str::to_owned).collect(), remedy }
    }
}

fn label<'a>(servers: &BTreeSet<Server<'a>>, everyone: &BTreeSet<Server<'a>>) -> String {
    let zone = servers.first().map_or("", |server| server.zone);
    // A check within one zone may cover only some of its servers.
    let has_other_zones = everyone.iter().any(|server| server.zone != zone);
    let is_whole_zone =
        !zone.is_empty() && has_other_zones && everyone.iter().filter(|server| server.zone == zone).eq(servers);
    let names = listed(&servers.iter().map(|server| server.name).collect::<Vec<_>>());
    match servers.len() {
        0 | 1 => names,
        _ if is_whole_zone => format!("every server of zone {zone}"),
        _ => format!("each of {names}"),
    }
}

fn listed(items: &[&str]) -> String {
    match items {
        [] | [_] => items.concat(),
        [first @ .., last] if items.len() <= LISTED_MAX => format!("{} and {last}", first.join(", ")),
        _ => format!("{} and {} more", items[..LISTED_MAX].join(", "), items.len() - LISTED_MAX),
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let healthy = self.pairs.iter().filter(|pair| pair.verdict == Verdict::HEALTHY).count();
        match &self.pairs[..] {
            [] => write!(f, "{}: no peers to check", self.verdict)?,
            [only] => write!(f, "{only}")?,
            pairs => {
                let verb = if healthy == 1 { "is" } else { "are" };
                writeln!(f, "{}: {healthy} of {} checks {verb} healthy", self.verdict, pairs.len())?;
                pairs.iter().try_for_each(|pair| write!(f, "\n{pair}"))?;
            }
        }
        self.problems.iter().try_for_each(|problem| write!(f, "\n\n{problem}"))
    }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let arrow = if self.both_directions { "<->" } else { "->" };
        write!(f, "{:11}  {}", self.verdict, printable(&self.from))?;
        if self.from != self.to || self.both_directions {
            write!(f, " {arrow} {}", printable(&self.to))?;
        }
        let details = [
            self.path.map(|path| path.to_string()),
            self.round_trip_ms.map(|millis| format!("{millis:.1} ms")),
            self.loss(),
            self.bytes_per_s.map(|rate| format!("{} kB/s", rate.div_ceil(1_000))),
            self.findings.first().map(|finding| finding.cause.code().to_owned()),
        ];
        details.iter().flatten().try_for_each(|detail| write!(f, "  {detail}"))
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}: {}", self.cause.code(), printable(&self.summary))?;
        for evidence in self.evidence.iter().take(LISTED_MAX) {
            writeln!(f, "  seen: {}", printable(evidence))?;
        }
        if self.evidence.len() > LISTED_MAX {
            writeln!(f, "        and {} more", self.evidence.len() - LISTED_MAX)?;
        }
        write!(f, "  fix:  {}", printable(&self.remedy))
    }
}

fn printable(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}
