//! The weekly periods in which spaces may run.

use std::ops::Range;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;

use crate::templates::ScheduleDay;

const DAY_MINUTES: i16 = 24 * 60;
/// A period that began yesterday may still last, and a week of adjacent periods must be seen to its end.
const DAYS_SEARCHED: usize = 11;
/// Adjacent periods that last longer than this cover the whole week.
const ENDLESS_MS: i64 = 8 * 24 * 3_600_000;

/// At most one period for each day of the week, in local time.
#[derive(Clone, Debug)]
pub(super) struct Schedule {
    /// The first entry is Sunday's.
    days: Vec<Option<DailyPeriod>>,
    zone: TimeZone,
}

/// A period in minutes after midnight. The end may lie in the next day.
#[derive(Clone, Copy, Debug)]
struct DailyPeriod {
    from: i16,
    to: i16,
}

impl Schedule {
    /// `None` if no day has a period.
    pub(super) fn new(days: &[ScheduleDay], timezone: &str) -> Option<Self> {
        let days: Vec<_> = days.iter().take(7).map(period_of).collect();
        if days.iter().all(Option::is_none) {
            return None;
        }
        Some(Self { days, zone: crate::time_zone::parse(timezone).unwrap_or(TimeZone::UTC) })
    }

    /// The time until the schedule ends a run: 0 outside a period, and `None` if it never does.
    pub(super) fn remaining_ms(&self, now_ms: i64) -> Option<i64> {
        // Periods that touch or overlap count as one.
        let mut end_ms = now_ms;
        for period in self.periods(now_ms)? {
            if period.start <= end_ms {
                end_ms = end_ms.max(period.end);
            }
        }

        let remaining_ms = end_ms - now_ms;
        (remaining_ms <= ENDLESS_MS).then_some(remaining_ms)
    }

    /// The start of the next period, such as `Monday 9:00am (Europe/Berlin)`.
    pub(super) fn next_start(&self, now_ms: i64) -> Option<String> {
        let next = self.periods(now_ms)?.into_iter().find(|period| period.start > now_ms)?;
        let from = self.zone.to_datetime(Timestamp::from_millisecond(next.start).ok()?);
        let zone = self.zone.iana_name().unwrap_or("server time");
        Some(format!("{} ({zone})", from.strftime("%A %-I:%M%P")))
    }

    /// The periods from yesterday on, in Unix milliseconds. `None` if the time is outside the calendar.
    fn periods(&self, now_ms: i64) -> Option<Vec<Range<i64>>> {
        let mut date = self.zone.to_datetime(Timestamp::from_millisecond(now_ms).ok()?).date().yesterday().ok()?;
        let mut periods = Vec::new();
        for _ in 0..DAYS_SEARCHED {
            let weekday = usize::try_from(date.weekday().to_sunday_zero_offset()).ok()?;
            if let Some(DailyPeriod { from, to }) = self.days.get(weekday).copied().flatten() {
                periods.push(self.instant(date, from)?..self.instant(date, to)?);
            }
            date = date.tomorrow().ok()?;
        }

        // Daylight saving can move the start of a period past its end.
        periods.retain(|period| !period.is_empty());
        Some(periods)
    }

    /// Converts a local time to Unix milliseconds. A time that daylight saving skips moves forward by the gap. A time
    /// that it repeats means the first one.
    fn instant(&self, date: Date, minutes: i16) -> Option<i64> {
        let date = if minutes < DAY_MINUTES { date } else { date.tomorrow().ok()? };
        let hour = i8::try_from(minutes / 60 % 24).ok()?;
        let minute = i8::try_from(minutes % 60).ok()?;
        Some(self.zone.to_timestamp(date.at(hour, minute, 0, 0)).ok()?.as_millisecond())
    }
}

/// The period of a day. `None` if the day is disabled or has an invalid time.
fn period_of(day: &ScheduleDay) -> Option<DailyPeriod> {
    if !day.enabled {
        return None;
    }

    let minute = |text: &str| if text.is_empty() { Some(0) } else { minute_of_day(text) };
    let from = minute(&day.from)?;
    let mut to = minute(&day.to)?;

    // `11:59pm` is the usual way to write the end of the day, and must not leave a gap before the next one.
    if to == DAY_MINUTES - 1 {
        to = 0;
    }
    if to <= from {
        to += DAY_MINUTES;
    }
    Some(DailyPeriod { from, to })
}

/// Reads `9:00am` or `5:30pm` as minutes after midnight.
pub(crate) fn minute_of_day(text: &str) -> Option<i16> {
    let (clock, offset_hours) = match text.strip_suffix("am") {
        Some(clock) => (clock, 0),
        None => (text.strip_suffix("pm")?, 12),
    };

    let (hour_digits, minute_digits) = clock.split_once(':')?;
    let hour: u8 = hour_digits.parse().ok()?;
    let minute: u8 = minute_digits.parse().ok()?;
    if !(1..=12).contains(&hour) || minute >= 60 || minute_digits.len() != 2 {
        return None;
    }
    Some(i16::from(hour % 12 + offset_hours) * 60 + i16::from(minute))
}
