//! Stops spaces after their template's maximum uptime, outside its schedule, and when they are idle.
//!
//! The server that runs a space decides alone, so the limits also hold in a partition and on an offline leaf. It keeps
//! a [`Countdown`] for each running space, and passes two times to it, both in milliseconds:
//!
//! - The *steady* time is monotonic. It measures uptime, so setting the clock neither shortens nor extends a run.
//! - The *wall* time finds the place in the schedule, and carries the uptime across a restart of the server.
//!
//! A stop never comes as a surprise. If a new limit or a step of the clock makes it due earlier than announced, the
//! space still gets [`NOTICE`]. For example, a space has run for three hours when its template gets a maximum of one
//! hour: it stops five minutes later.

mod schedule;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::schedule::Schedule;
pub(crate) use self::schedule::minute_of_day;
use crate::choices::{POSTPONEMENT_MS_MAX, Postponement};
use crate::notes::PlannedStop;
use crate::templates::{Rules, Template};

/// The least time between the announcement of an earlier stop and that stop.
pub const NOTICE: Duration = Duration::from_secs(NOTICE_MS.unsigned_abs() / 1_000);
const NOTICE_MS: i64 = 5 * MINUTE_MS;
const MINUTE_MS: i64 = 60_000;

/// The limit that stops a space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StopCause {
    /// The template's `max_uptime`.
    #[default]
    MaxUptime,
    /// The end of a period in the template's `schedule`.
    Schedule,
    /// The template's `idle_timeout`.
    Idle,
}

impl StopCause {
    /// The cause as the API spells it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::MaxUptime => "max_uptime",
            Self::Schedule => "schedule",
            Self::Idle => "idle",
        }
    }

    /// Follows "because of" in a sentence about a space.
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            Self::MaxUptime => "its template's maximum uptime",
            Self::Schedule => "its template's schedule",
            Self::Idle => "its template's idle timeout",
        }
    }
}

/// When the spaces of a template may run.
#[derive(Clone, Debug, Default)]
pub struct RunLimits {
    uptime_ms_max: Option<i64>,
    schedule: Option<Schedule>,
    idleness: Option<Idleness>,
    postponement: Option<Postponement>,
}

/// How long a space may be without traffic, and how long it has been.
#[derive(Clone, Copy, Debug)]
struct Idleness {
    timeout_ms: i64,
    idle_ms: i64,
}

impl RunLimits {
    /// Reads the schedule in the time zone with this IANA name or POSIX rule, or in UTC if that is unknown.
    #[must_use]
    pub fn of(template: &Template, timezone: &str) -> Self {
        let schedule = if template.schedule_enabled { Schedule::new(&template.schedule, timezone) } else { None };
        Self { uptime_ms_max: limit_ms(template.max_uptime, &template.max_uptime_unit), schedule, ..Self::default() }
    }

    /// The limits of one run, whose last traffic was `idle_ms` ago.
    #[doc(hidden)]
    #[must_use]
    pub fn for_run(self, rules: &Rules, idle_ms: i64, postponement: Option<Postponement>) -> Self {
        let timeout_ms = limit_ms(rules.idle_timeout, &rules.idle_timeout_unit);
        let idleness = timeout_ms.map(|timeout_ms| Idleness { timeout_ms, idle_ms });
        Self { idleness, postponement, ..self }
    }

    /// Why a space cannot start at this wall time; `None` if it can.
    #[must_use]
    pub fn refusal(&self, wall_ms: i64) -> Option<String> {
        let schedule = self.schedule.as_ref()?;
        let is_outside_periods = schedule.remaining_ms(wall_ms) == Some(0);
        if !is_outside_periods {
            return None;
        }

        let next = schedule.next_start(wall_ms).unwrap_or_else(|| "the next period".to_owned());
        Some(format!("its template's schedule does not allow it to run until {next}: start it then"))
    }

    /// The time until the first limit is reached, and that limit. `None` if no limit ends the run.
    fn remaining_ms(&self, uptime_ms: i64, wall_ms: i64) -> Option<(i64, StopCause)> {
        let postponed_ms = match self.postponement {
            Some(postponement) => postponement.until.saturating_sub(wall_ms).clamp(0, POSTPONEMENT_MS_MAX),
            None => 0,
        };

        let by_uptime = self.uptime_ms_max.map(|max| max.saturating_sub(uptime_ms).max(postponed_ms));
        let by_idleness = self.idleness.map(|Idleness { timeout_ms, idle_ms }| {
            // The time before this run does not count as idle.
            timeout_ms.saturating_sub(idle_ms.min(uptime_ms)).max(postponed_ms)
        });
        let by_schedule = self.scheduled_ms(wall_ms, postponed_ms);

        let limits =
            [(by_uptime, StopCause::MaxUptime), (by_schedule, StopCause::Schedule), (by_idleness, StopCause::Idle)];
        limits.into_iter().filter_map(|(ms, cause)| Some((ms?, cause))).min_by_key(|(ms, _)| *ms)
    }

    /// The time until the schedule ends the run. A postponement that ends inside a later period runs on to the end of
    /// that period.
    fn scheduled_ms(&self, wall_ms: i64, postponed_ms: i64) -> Option<i64> {
        let schedule = self.schedule.as_ref()?;
        let covers_schedule = self.postponement.is_some_and(|postponement| postponement.covers_schedule);
        let skipped_ms = if covers_schedule { postponed_ms } else { 0 };
        Some(schedule.remaining_ms(wall_ms.saturating_add(skipped_ms))? + skipped_ms)
    }
}

/// A template's limit in milliseconds. `None` if it is 0, or if its unit is `disabled` or unknown.
pub(crate) fn limit_ms(count: u32, unit: &str) -> Option<i64> {
    let unit_ms = match unit {
        "minute" => MINUTE_MS,
        "hour" => 60 * MINUTE_MS,
        "day" => 24 * 60 * MINUTE_MS,
        _ => 0,
    };
    let ms = i64::from(count) * unit_ms;
    (ms > 0).then_some(ms)
}

/// The time that one run of a space has left.
#[derive(Clone, Copy, Debug)]
pub struct Countdown {
    generation: u64,
    /// The steady time at which the run began.
    began_ms: i64,
    /// The steady time until which users expect the space to run.
    promised_ms: i64,
}

impl Countdown {
    /// Starts the countdown of a run that begins now.
    #[must_use]
    pub fn begin(generation: u64, steady_ms: i64) -> Self {
        Self { generation, began_ms: steady_ms, promised_ms: steady_ms }
    }

    /// Continues the countdown of a run that began before the server restarted. `remaining_ms` is what the server last
    /// announced.
    #[must_use]
    pub fn resume(generation: u64, steady_ms: i64, uptime_ms: i64, remaining_ms: Option<i64>) -> Self {
        let promised_ms = remaining_ms.map_or(i64::MAX, |ms| steady_ms.saturating_add(ms));
        Self { generation, began_ms: steady_ms.saturating_sub(uptime_ms.max(0)), promised_ms }
    }

    /// The stop to announce, or `None` if the space may run for ever.
    pub fn advance(&mut self, limits: &RunLimits, steady_ms: i64, wall_ms: i64) -> Option<PlannedStop> {
        let uptime_ms = steady_ms.saturating_sub(self.began_ms);
        let Some((remaining_ms, cause)) = limits.remaining_ms(uptime_ms, wall_ms) else {
            self.promised_ms = i64::MAX;
            return None;
        };

        // A stop may come earlier than announced, but only with the full notice.
        let notice_ms = self.promised_ms.saturating_sub(steady_ms).min(NOTICE_MS);
        let remaining_ms = remaining_ms.max(notice_ms).max(0);
        self.promised_ms = steady_ms.saturating_add(remaining_ms);

        Some(PlannedStop {
            generation: self.generation,
            since: wall_ms.saturating_sub(uptime_ms),
            at: wall_ms.saturating_add(remaining_ms),
            cause,
            is_due: remaining_ms == 0,
        })
    }
}

#[cfg(test)]
mod tests;
