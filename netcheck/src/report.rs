//! The output: verdict, evidence, remedy.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::cause::{Cause, Finding};
use crate::diagnosis::{Diagnosis, Verdict};

const FORMAT: u32 = 1;
const LISTED_MAX: usize = 4;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "NetcheckReport")]
pub struct Report {
    pub format: u32,
    pub verdict: Verdict,
    pub pairs: Vec<Diagnosis>,
    pub problems: Vec<Problem>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "NetcheckProblem")]
pub struct Problem {
    pub cause: Cause,
    pub servers: Vec<String>,
    pub summary: String,
    pub evidence: Vec<String>,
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
    evidence: BTreeSet<&'a str>,
}

impl Report {
    #[must_use]
    pub fn new(pairs: Vec<Diagnosis>) -> Self {
        let verdict = pairs.iter().map(|pair| pair.verdict).max().unwrap_or(Verdict::Well);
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
        for Finding { cause, at, summary, evidence, remedy } in &pair.findings {
            let (near, peer) = if at.as_ref() == Some(&pair.to) { (to, from) } else { (from, to) };
            let server = at.as_deref().map(|name| Server { name, ..near });
            let text = [summary.clone(), remedy.clone()];
            let own_text = (text != cause.describe(at.as_deref(), peer.name)).then_some(text);
            let group = groups.entry((*cause, server.map(|server| server.zone), own_text)).or_default();
            group.servers.extend(server);
            group.peers.insert(peer);
            group.evidence.insert(evidence);
        }
    }
    groups.into_iter().map(|((cause, _, text), group)| group.problem(cause, text, &everyone)).collect()
}

impl<'a> Group<'a> {
    fn problem(self, cause: Cause, own_text: Option<[String; 2]>, everyone: &BTreeSet<Server<'a>>) -> Problem {
        let [summary, remedy] = own_text.unwrap_or_else(|| {
            let zone = self.servers.first().map(|server| server.zone);
            let outside = everyone.iter().filter(|server| Some(server.zone) != zone);
            let is_outside = self.peers.len() > 1 && outside.eq(&self.peers);
            let peers = if is_outside { "other zones".to_owned() } else { label(&self.peers, everyone) };
            cause.describe(zone.map(|_| label(&self.servers, everyone)).as_deref(), &peers)
        });
        let servers = self.servers.iter().map(|server| server.name.to_owned()).collect();
        Problem { cause, servers, summary, evidence: self.evidence.into_iter().map(str::to_owned).collect(), remedy }
    }
}

fn label<'a>(servers: &BTreeSet<Server<'a>>, everyone: &BTreeSet<Server<'a>>) -> String {
    let zone = servers.first().map_or("", |server| server.zone);
    let is_whole_zone = !zone.is_empty() && everyone.iter().filter(|server| server.zone == zone).eq(servers);
    let names = servers.iter().take(LISTED_MAX).map(|server| server.name).collect::<Vec<_>>().join(", ");
    match servers.len() {
        0 | 1 => names,
        _ if is_whole_zone => format!("every server of zone {zone}"),
        2..=LISTED_MAX => format!("each of {names}"),
        count => format!("each of {names} and {} more", count - LISTED_MAX),
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let well = self.pairs.iter().filter(|pair| pair.verdict == Verdict::Well).count();
        match &self.pairs[..] {
            [] => write!(f, "{}: no peers to check", self.verdict)?,
            [only] => write!(f, "{only}")?,
            pairs => {
                writeln!(f, "{}: {well} of {} checks are well", self.verdict, pairs.len())?;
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
