//! Defines each history: the edits of its replicas, their exchanges of changes, and the expected result.

use std::fmt;
use std::time::Instant;

use serde_json::{Value, json};

use crate::Result;
use crate::replica::{COUNTER, LIST, Replica, Step};

const REPLICAS: u8 = 3;
/// Each replica has a field of its own.
const FIELDS: [&str; REPLICAS as usize] = ["f0", "f1", "f2"];
const CONFLICT_FIELD: &str = "owner";
const RECORD_BYTES: u32 = 74;

/// The edits of three replicas of one document.
#[derive(Clone, Copy, Debug)]
pub(crate) struct History {
    kilobytes: u32,
    schedule: Schedule,
    workload: Workload,
}

/// When the replicas exchange their changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Schedule {
    /// They do so after each writer has made one edit.
    Rounds,
    /// They do so once, after each has written a long branch.
    Offline,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Workload {
    /// One replica sets a field, so nothing is concurrent.
    OneWriter,
    /// Each replica sets its own field.
    Fields,
    /// A field that the writers leave alone has an unresolved conflict.
    Conflict,
    /// Two replicas have created the document with the same body.
    Twins,
    Append,
    Counter,
}

impl History {
    pub(crate) fn all() -> Vec<Self> {
        let merging = [Workload::Fields, Workload::Conflict, Workload::Twins, Workload::Append, Workload::Counter];
        let mut histories = Vec::new();
        for kilobytes in [10, 100] {
            histories.push(Self { kilobytes, schedule: Schedule::Rounds, workload: Workload::OneWriter });
            for schedule in [Schedule::Rounds, Schedule::Offline] {
                histories.extend(merging.map(|workload| Self { kilobytes, schedule, workload }));
            }
        }
        histories
    }

    /// Returns how many edits a second reach all replicas. Fails if a replica ends with a wrong result.
    pub(crate) fn measure<R: Replica>(self) -> Result<f64> {
        let mut replicas = self.prepare::<R>()?;
        let steps = self.steps();
        let steps_per_exchange = match self.schedule {
            Schedule::Rounds => self.writers(),
            Schedule::Offline => steps.len(),
        };

        let start = Instant::now();
        for batch in steps.chunks(steps_per_exchange) {
            for (writer, step) in batch {
                replicas[*writer].edit(*step)?;
            }
            replicas = exchange(replicas)?;
        }
        // The read is timed, so that a library gains nothing by deferring its merge.
        let values = replicas.iter_mut().map(R::read).collect::<Result<Vec<_>>>()?;
        let took = start.elapsed();

        self.check_values(&values.into_iter().map(R::to_json).collect::<Result<Vec<_>>>()?)?;
        for replica in &mut replicas {
            if replica.has_conflict(CONFLICT_FIELD)?.is_some_and(|has| has != (self.workload == Workload::Conflict)) {
                return Err("a replica has lost or invented a conflict".into());
            }
        }
        Ok(f64::from(self.edits()) / took.as_secs_f64())
    }

    /// Brings all replicas to the state in which the clock starts.
    fn prepare<R: Replica>(self) -> Result<Vec<R>> {
        let mut replicas = (0..REPLICAS).map(R::new).collect::<Result<Vec<_>>>()?;
        replicas[0].create(&self.body())?;
        if self.workload == Workload::Twins {
            replicas[1].create(&self.body())?;
        }
        if self.workload == Workload::Counter {
            replicas[0].create_counter()?;
        }
        replicas = exchange(replicas)?;

        if self.workload == Workload::Conflict {
            replicas[0].edit(Step::Set(CONFLICT_FIELD, 1))?;
            replicas[1].edit(Step::Set(CONFLICT_FIELD, 2))?;
            replicas = exchange(replicas)?;
        }

        for replica in &mut replicas {
            replica.read()?;
        }
        Ok(replicas)
    }

    fn body(self) -> Value {
        let record =
            |id| json!({"id": id, "name": format!("item {id:07}"), "ok": true, "price": 1234, "tags": ["a", "b"]});
        let items: Value = (0..self.kilobytes * 1_000 / RECORD_BYTES).map(record).collect();
        json!({"items": items, LIST: [], CONFLICT_FIELD: 0})
    }

    /// The timed edits, each with the index of its replica.
    fn steps(self) -> Vec<(usize, Step)> {
        let mut steps = Vec::new();
        for (number, writer) in (0..i64::from(self.edits())).zip((0..self.writers()).cycle()) {
            let step = match self.workload {
                Workload::Append => Step::Append(number),
                Workload::Counter => Step::Increment,
                Workload::OneWriter | Workload::Fields | Workload::Conflict | Workload::Twins => {
                    Step::Set(FIELDS[writer], number)
                }
            };
            steps.push((writer, step));
        }
        steps
    }

    /// The number of edits of all writers together.
    fn edits(self) -> u32 {
        match self.schedule {
            Schedule::Rounds => 600,
            Schedule::Offline => 3_000,
        }
    }

    /// Offline, all replicas write, because a single branch would need no merge.
    fn writers(self) -> usize {
        match (self.schedule, self.workload) {
            (Schedule::Rounds, Workload::OneWriter | Workload::Conflict | Workload::Twins) => 1,
            _ => REPLICAS.into(),
        }
    }

    fn check_values(self, values: &[Value]) -> Result<()> {
        if values.iter().any(|value| *value != values[0]) {
            return Err("the replicas differ".into());
        }

        let mut expected = self.body();
        for (_, step) in self.steps() {
            match step {
                Step::Set(field, number) => expected[field] = number.into(),
                Step::Append(number) => {
                    expected[LIST].as_array_mut().ok_or("the body has no list")?.push(number.into())
                }
                Step::Increment => expected[COUNTER] = (expected[COUNTER].as_f64().unwrap_or(1.0) + 1.0).into(),
            }
        }

        // A library may choose the order of concurrent appends, the winner of a conflict, and the type of a counter.
        let mut found = values[0].clone();
        found[LIST].as_array_mut().ok_or("the list is gone")?.sort_by_key(Value::as_i64);
        if self.workload == Workload::Conflict {
            expected[CONFLICT_FIELD] = if found[CONFLICT_FIELD] == 1 { 1.into() } else { 2.into() };
        }
        if let Some(count) = found.get_mut(COUNTER) {
            *count = count.as_f64().into();
        }

        if found != expected {
            return Err("the replicas agree on a wrong value".into());
        }
        Ok(())
    }
}

impl fmt::Display for History {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let schedule = match self.schedule {
            Schedule::Rounds => "rounds",
            Schedule::Offline => "offline",
        };
        let workload = match self.workload {
            Workload::OneWriter => "one-writer",
            Workload::Fields => "fields",
            Workload::Conflict => "conflict",
            Workload::Twins => "twins",
            Workload::Append => "append",
            Workload::Counter => "counter",
        };
        write!(out, "{}kB/{schedule}/{workload}", self.kilobytes)
    }
}

/// Gives each replica the new changes of the others, as one batch from each.
fn exchange<R: Replica>(mut replicas: Vec<R>) -> Result<Vec<R>> {
    let batches = replicas.iter_mut().map(R::take_changes).collect::<Result<Vec<_>>>()?;

    let mut merged = Vec::new();
    for (receiver, mut replica) in replicas.into_iter().enumerate() {
        for (sender, batch) in batches.iter().enumerate() {
            if sender != receiver && !batch.is_empty() {
                replica = replica.merge(batch)?;
            }
        }
        merged.push(replica);
    }
    Ok(merged)
}
