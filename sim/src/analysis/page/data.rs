//! The JSON for a page's script, which depends on the field names and the tuple order of these types.
//!
//! Times are microseconds. To keep the page small, long lists are stored as *columns*: one array for each field. A time
//! column holds the difference from the previous entry, and a repeated string is an index into a list of names.

use std::collections::BTreeMap;

use knot_engine::documents::Scope;
use knot_engine::{Instant, ScopeStatus};
use serde::Serialize;

use super::Page;
use super::thin::{self, SamplingRule, kept_at};
use crate::analysis::plan::{Plan, Row};
use crate::observation::state::{Disagreement, NodeState, disagreements, status_name};
use crate::observation::watch::{Answer, End, Kind};
use crate::results::recording::{Asked, Fate, Message};
use crate::results::report::Counts;
use crate::scenario::{Action, DocumentKind, Operation, Tuning, words};
use crate::search::campaign::planted_names;
use crate::search::level::Level;

/// A longer scenario is left out of the page.
const TOML_BYTES_MAX: usize = 220_000;
/// How many documents a page lists on which servers disagree.
const DIFFERENT_MAX: usize = 40;
const LINE_CHARACTERS_MAX: usize = 240;

/// How many items of each kind a page includes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Budget {
    messages: usize,
    operations: usize,
    roots: usize,
    beliefs: usize,
    faults: usize,
    lines: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self { messages: 20_000, operations: 6_000, roots: 16_000, beliefs: 6_000, faults: 4_000, lines: 300 }
    }
}

impl Budget {
    /// Halves all limits, unless too little would remain.
    pub(super) fn smaller(self) -> Option<Self> {
        let Self { messages, operations, roots, beliefs, faults, lines } = self;
        let halved = Self {
            messages: messages / 2,
            operations: operations / 2,
            roots: roots / 2,
            beliefs: beliefs / 2,
            faults: faults / 2,
            lines: lines / 2,
        };
        (halved.messages > 100).then_some(halved)
    }
}

/// Everything that a page shows about a run.
#[derive(Debug, Serialize)]
pub(super) struct Data<'a> {
    name: &'a str,
    level: u8,
    seed: u64,
    document: &'static str,
    planted: Vec<&'static str>,
    replay: &'a str,
    shrink: Option<&'a str>,
    /// The folder with server data and logs.
    left: Option<String>,
    plan: Option<PlanTables>,
    /// The scenario file, or `None` if it is too long.
    toml: Option<&'a str>,
    zones: Vec<&'a str>,
    /// The name and the zone of each server.
    nodes: Vec<(&'a str, &'a str)>,
    end: u64,
    quiet: u64,
    settled: Option<u64>,
    trace: &'a str,
    counts: &'a Counts,
    violations: Vec<Violation<'a>>,
    /// The id of the operation that the first violation is about. The page opens there.
    suspect: Option<u32>,
    /// The names of the message kinds.
    kinds: Vec<&'static str>,
    /// Kinds below this index are replication messages.
    replication: usize,
    /// For each server, its processes: when each started, when it ended, and how.
    lives: Vec<Vec<(u64, Option<u64>, &'static str)>>,
    /// For each server, the start and the end of each pause.
    pauses: Vec<Vec<(u64, Option<u64>)>>,
    faults: Vec<FaultOccurrence>,
    /// How many faults occurred in all; `faults` has only the latest.
    faults_seen: usize,
    rule: SamplingRule,
    messages: Messages,
    operations: Operations,
    scopes: Vec<String>,
    roots: Roots,
    /// The changes of membership views: the time, the observer, the member and its new status.
    beliefs: Vec<(u64, usize, usize, &'static str)>,
    /// The time, the server and the index into `scopes` of each repair.
    repairs: Vec<(u64, usize, usize)>,
    /// The state of each server at the end of the run.
    state: Vec<ServerState<'a>>,
    different: BTreeMap<String, Disagreement>,
    /// The end of the log.
    lines: Vec<String>,
}

/// The tables of `knot-sim plan`.
#[derive(Debug, Serialize)]
struct PlanTables {
    runs: u64,
    times: Vec<Row>,
    traffic: Vec<Row>,
    broken: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Violation<'a> {
    name: String,
    promise: &'static str,
    at: u64,
    node: Option<usize>,
    detail: &'a str,
}

/// One occurrence of a fault.
#[derive(Debug, Serialize)]
struct FaultOccurrence {
    from: u64,
    to: Option<u64>,
    kind: &'static str,
    text: String,
    nodes: Vec<usize>,
    /// The sides of a partition.
    sides: Option<[Vec<usize>; 2]>,
}

/// The messages that the page draws, as columns.
#[derive(Debug, Default, Serialize)]
struct Messages {
    sent: Vec<u64>,
    from: Vec<usize>,
    to: Vec<usize>,
    kind: Vec<usize>,
    /// The transit time. For a lost message, it is the negated time until the loss, or -1.
    took: Vec<i64>,
    bytes: Vec<usize>,
    /// The cause of each loss, by index.
    lost: BTreeMap<usize, &'static str>,
}

/// The latest client requests, as columns.
#[derive(Debug, Default, Serialize)]
struct Operations {
    /// How many requests the run had in all.
    asked: usize,
    at: Vec<u64>,
    id: Vec<u32>,
    node: Vec<usize>,
    action: Vec<usize>,
    target: Vec<usize>,
    /// The [`AnswerCode`] of each request.
    answer: Vec<u8>,
    /// The time until the answer, or -1.
    took: Vec<i64>,
    /// Time to reach all replicas, or -1.
    spread: Vec<i64>,
    /// The reason for each refusal, by the index of the request.
    refusals: BTreeMap<usize, String>,
    actions: Vec<String>,
    targets: Vec<String>,
}

/// How a request ended, as the script numbers it.
enum AnswerCode {
    /// The write was acknowledged, and created a change.
    Changed = 0,
    /// The write was acknowledged without a change.
    Unchanged = 1,
    Refused = 2,
    Unknown = 3,
    /// The request was a read, whatever its result.
    Read = 4,
}

/// How the root digests of the servers changed over time.
#[derive(Debug, Default, Serialize)]
struct Roots {
    /// How many points all series had before sampling.
    changes: usize,
    /// The sampled part of a series has at most one point in each interval of this length.
    step: u64,
    /// The abbreviated digests.
    names: Vec<String>,
    series: Vec<Series>,
}

/// The digests of one scope on one server: the server, the index of the scope, and then the columns of times, indices
/// into [`Roots::names`] and document counts.
type Series = (usize, usize, Vec<u64>, Vec<usize>, Vec<u64>);

/// A [`NodeState`] without its documents, and with tuples in place of objects.
#[derive(Debug, Serialize)]
struct ServerState<'a> {
    process: crate::observation::state::ProcessState,
    members: Vec<(&'a str, &'static str, &'a str)>,
    scopes: &'a [ScopeStatus],
    queues: Vec<(&'static str, usize, usize)>,
}

impl<'a> Data<'a> {
    pub(super) fn new(page: &Page<'a>, file: Option<&'a str>, tuning: &Tuning, budget: Budget) -> Self {
        let Page { scenario, report, .. } = *page;
        let recording = &report.recording;
        let end = Instant::from_micros(report.simulated_us);
        let zones = scenario.zones();
        // Whole servers always use Automerge.
        let document = if page.level == Level::Engines { scenario.document } else { DocumentKind::Automerge };

        let mut sent: Vec<Message> = recording.messages.iter().copied().collect();
        sent.sort_by_key(|message| message.sent);
        let suspect = recording.operations.iter().find(|asked| Some(asked.operation.id) == recording.suspect);
        let (drawn, mut rule) = thin::messages(&sent, budget.messages, suspect.map(|asked| asked.at), end);
        rule.sent = recording.messages.sent();

        let scopes = sorted_scopes(page);
        let roots = roots(page, &scopes, budget.roots, rule.all_from);

        Self {
            name: page.name,
            level: page.level.number(),
            seed: report.seed,
            document: document.name(),
            planted: planted_names(page.planted),
            replay: page.replay,
            shrink: page.shrink,
            left: report.left_behind.as_ref().map(|folder| folder.display().to_string()),
            plan: page.plan.map(plan_tables),
            toml: file.filter(|text| text.len() <= TOML_BYTES_MAX),
            zones,
            nodes: scenario.nodes.iter().map(|node| (node.name.as_str(), node.zone.as_str())).collect(),
            end: end.as_micros(),
            quiet: scenario.quiet_at_ms.saturating_mul(1_000),
            settled: report.settled_us,
            trace: &report.trace,
            counts: &report.counts,
            violations: violations(page),
            suspect: recording.suspect,
            kinds: Kind::ALL.iter().map(|kind| kind.name()).collect(),
            replication: Kind::ALL.iter().filter(|kind| kind.is_replication()).count(),
            lives: (0..scenario.nodes.len()).map(|node| lives(page, node)).collect(),
            pauses: (0..scenario.nodes.len()).map(|node| pauses(page, node)).collect(),
            faults: faults(page, tuning, budget.faults),
            faults_seen: recording.faults.len(),
            rule,
            messages: messages(&drawn),
            operations: operations(page, budget.operations),
            roots,
            beliefs: beliefs(page, budget.beliefs),
            repairs: last(&recording.repairs, budget.beliefs)
                .map(|(at, node, scope)| (at.as_micros(), *node, scope_index(&scopes, scope)))
                .collect(),
            scopes: scopes.iter().map(Scope::to_string).collect(),
            state: recording.state.iter().map(state).collect(),
            different: disagreements(&recording.state).into_iter().take(DIFFERENT_MAX).collect(),
            lines: last_lines(page, budget.lines),
        }
    }
}

fn plan_tables(plan: &Plan) -> PlanTables {
    let broken = plan.broken.iter().map(|(seed, violation)| format!("seed {seed}: {violation}"));
    PlanTables { runs: plan.runs, times: plan.times(), traffic: plan.traffic(), broken: broken.collect() }
}

fn violations<'a>(page: &Page<'a>) -> Vec<Violation<'a>> {
    let violation = |violation: &'a crate::checker::Violation| Violation {
        name: violation.invariant.to_string(),
        promise: violation.invariant.promise(),
        at: violation.at_us,
        node: violation.server(),
        detail: &violation.detail,
    };
    page.report.violations.iter().map(violation).collect()
}

fn lives(page: &Page<'_>, node: usize) -> Vec<(u64, Option<u64>, &'static str)> {
    let lives = page.report.recording.lives.get(&node).into_iter().flatten();
    lives
        .map(|life| match life.ends {
            Some((at, how)) => (life.starts.as_micros(), Some(at.as_micros()), ending(how)),
            None => (life.starts.as_micros(), None, ""),
        })
        .collect()
}

fn ending(how: End) -> &'static str {
    match how {
        End::Clean => "clean",
        End::Killed => "killed",
        End::Power => "power",
    }
}

fn pauses(page: &Page<'_>, node: usize) -> Vec<(u64, Option<u64>)> {
    let pauses = page.report.recording.pauses.get(&node).into_iter().flatten();
    pauses.map(|(from, to)| (from.as_micros(), to.map(Instant::as_micros))).collect()
}

fn faults(page: &Page<'_>, tuning: &Tuning, most: usize) -> Vec<FaultOccurrence> {
    let mut faults = Vec::new();
    for occurrence in last(&page.report.recording.faults, most) {
        let Some(fault) = page.scenario.faults.get(occurrence.fault) else { continue };
        faults.push(FaultOccurrence {
            from: occurrence.begins.as_micros(),
            to: occurrence.ends.map(Instant::as_micros),
            kind: fault.kind.name(),
            text: words::fault(fault, &page.scenario.nodes, tuning),
            nodes: fault.kind.nodes(),
            sides: fault.kind.sides(),
        });
    }
    faults
}

fn messages(drawn: &[Message]) -> Messages {
    let mut columns = Messages::default();
    let mut previous_us = 0;
    for (index, message) in drawn.iter().enumerate() {
        let sent = message.sent.as_micros();
        let took = |at: Instant| i64::try_from(at.as_micros().saturating_sub(sent)).unwrap_or(i64::MAX);
        let (took, lost) = match message.fate {
            Fate::Arrived(at) => (took(at), None),
            Fate::InFlight => (-1, Some("still in flight")),
            Fate::Lost => (-1, Some("lost")),
            Fate::Blocked => (-1, Some("link cut")),
            Fate::ReceiverDown(at) => (-took(at).max(1), Some("receiver down")),
            Fate::StreamEnded(at) => (-took(at).max(1), Some("stream ended")),
        };

        columns.sent.push(sent - previous_us);
        columns.from.push(message.from);
        columns.to.push(message.to);
        columns.kind.push(Kind::ALL.iter().position(|kind| *kind == message.kind).unwrap_or_default());
        columns.took.push(took);
        columns.bytes.push(message.bytes);
        if let Some(lost) = lost {
            columns.lost.insert(index, lost);
        }
        previous_us = sent;
    }
    columns
}

/// The last `most` items of `list`.
fn last<L: IntoIterator<IntoIter: ExactSizeIterator>>(list: L, most: usize) -> impl Iterator<Item = L::Item> {
    let list = list.into_iter();
    let surplus = list.len().saturating_sub(most);
    list.skip(surplus)
}

fn operations(page: &Page<'_>, most: usize) -> Operations {
    let recording = &page.report.recording;
    let mut columns = Operations { asked: recording.operations.len(), ..Operations::default() };
    let mut actions = Interner::default();
    let mut targets = Interner::default();
    let mut previous_us = 0;

    for (index, Asked { at, operation, answer }) in last(&recording.operations, most).enumerate() {
        let at_us = at.as_micros();
        let command = recording.commands.get(&operation.id).cloned();
        columns.action.push(actions.intern(command.unwrap_or_else(|| words::action(operation.action))));
        columns.target.push(targets.intern(operation.target.id().to_string()));
        columns.at.push(at_us - previous_us);
        columns.id.push(operation.id);
        columns.node.push(operation.node);
        previous_us = at_us;

        let code = match answer {
            _ if operation.action == Action::Read => AnswerCode::Read,
            Some((_, Answer::Acknowledged { changed: true })) => AnswerCode::Changed,
            Some((_, Answer::Acknowledged { changed: false })) => AnswerCode::Unchanged,
            Some((_, Answer::Refused(why))) => {
                columns.refusals.insert(index, why.clone());
                AnswerCode::Refused
            }
            Some((_, Answer::Unknown)) | None => AnswerCode::Unknown,
        };
        let took_us = answer.as_ref().map(|(answered, _)| answered.as_micros() - at_us);
        columns.answer.push(code as u8);
        columns.took.push(encode_duration(took_us));
        columns.spread.push(encode_duration(time_to_all_replicas_us(page, operation)));
    }

    columns.actions = actions.into_names();
    columns.targets = targets.into_names();
    columns
}

fn time_to_all_replicas_us(page: &Page<'_>, operation: &Operation) -> Option<u64> {
    let nodes = &page.scenario.nodes;
    let replicas: Vec<usize> =
        (0..nodes.len()).filter(|node| operation.target.is_held_in(&nodes[*node].zone)).collect();
    page.report.recording.spread.took_us(operation.id, &replicas, replicas.len())
}

/// Encodes a missing duration as -1.
fn encode_duration(micros: Option<u64>) -> i64 {
    micros.map_or(-1, |micros| i64::try_from(micros).unwrap_or(i64::MAX))
}

/// Numbers strings in the order of their first appearance.
#[derive(Default)]
struct Interner {
    indices: BTreeMap<String, usize>,
}

impl Interner {
    /// Returns the index that `name` will have in [`Self::into_names`].
    fn intern(&mut self, name: String) -> usize {
        let next = self.indices.len();
        *self.indices.entry(name).or_insert(next)
    }

    fn into_names(self) -> Vec<String> {
        let mut names: Vec<(usize, String)> = self.indices.into_iter().map(|(name, index)| (index, name)).collect();
        names.sort_unstable();
        names.into_iter().map(|(_, name)| name).collect()
    }
}

fn sorted_scopes(page: &Page<'_>) -> Vec<Scope> {
    let mut scopes: Vec<Scope> = page.report.recording.scopes.keys().map(|(_, scope)| scope.clone()).collect();
    scopes.sort_unstable();
    scopes.dedup();
    scopes
}

fn scope_index(scopes: &[Scope], scope: &Scope) -> usize {
    scopes.iter().position(|known| known == scope).unwrap_or_default()
}

fn roots(page: &Page<'_>, scopes: &[Scope], most: usize, all_from: u64) -> Roots {
    let all = &page.report.recording.scopes;
    let series: Vec<&[(Instant, ScopeStatus)]> = all.values().map(Vec::as_slice).collect();
    let step = thin::sampling_step_us(&series, most, all_from);

    let mut names = Interner::default();
    let mut kept = Vec::new();
    for ((node, scope), series) in all {
        let mut times = Vec::new();
        let mut roots = Vec::new();
        let mut documents = Vec::new();
        let mut previous_us = 0;
        for index in kept_at(series, step, all_from) {
            let (at, status) = &series[index];
            times.push(at.as_micros() - previous_us);
            previous_us = at.as_micros();
            roots.push(names.intern(format!("{:.8}", status.root)));
            documents.push(status.documents);
        }
        kept.push((*node, scope_index(scopes, scope), times, roots, documents));
    }

    let changes = all.values().map(Vec::len).sum();
    Roots { changes, step, names: names.into_names(), series: kept }
}

fn beliefs(page: &Page<'_>, most: usize) -> Vec<(u64, usize, usize, &'static str)> {
    last(&page.report.recording.member_changes, most)
        .map(|(at, observer, subject, status)| (at.as_micros(), *observer, *subject, status_name(*status)))
        .collect()
}

fn state(node: &NodeState) -> ServerState<'_> {
    let members = node.members.iter();
    ServerState {
        process: node.process,
        members: members.map(|member| (member.name.as_str(), member.status, member.incarnation.as_str())).collect(),
        scopes: &node.scopes,
        queues: node.queues.iter().map(|queue| (queue.name, queue.depth, queue.limit)).collect(),
    }
}

fn last_lines(page: &Page<'_>, most: usize) -> Vec<String> {
    last(&page.report.recording.lines, most).map(|line| line.chars().take(LINE_CHARACTERS_MAX).collect()).collect()
}
