//! An SVG map of round-trip times to other zones.
//!
//! This server's zone is in the centre. The others lie around it at equal angles, within an ellipse. A longer round
//! trip puts a zone farther out.

use std::f64::consts::TAU;
use std::time::Duration;

use super::moment::milliseconds;

const WIDTH: f64 = 520.0;
const HEIGHT: f64 = 260.0;
/// The radii of the ellipse.
const RADIUS_X: f64 = WIDTH / 2.0 - 70.0;
const RADIUS_Y: f64 = HEIGHT / 2.0 - 45.0;

/// Margins for a zone's circle and label.
const MARGIN_ABOVE: f64 = 28.0;
const MARGIN_BELOW: f64 = 46.0;
/// Minimum distance, as a fraction of the radius.
const NEAREST: f64 = 0.45;
/// Ends of the distance scale.
const SHORT_MS: f64 = 0.2;
const LONG_MS: f64 = 300.0;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Zone {
    pub(crate) name: String,
    pub(crate) servers: usize,
    pub(crate) alive: usize,
    /// The shortest round trip to a live server of the zone.
    pub(crate) rtt: Option<Duration>,
}

impl Zone {
    /// A zone whose servers are yet to be counted.
    pub(crate) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), servers: 0, alive: 0, rtt: None }
    }
}

/// Another zone, with its coordinates as the SVG writes them.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ZoneMarker {
    pub(crate) zone: Zone,
    pub(crate) x: String,
    pub(crate) y: String,
    pub(crate) label_x: String,
    pub(crate) label_y: String,
    pub(crate) rtt: Option<String>,
    pub(crate) is_down: bool,
}

impl ZoneMarker {
    fn new(zone: Zone, angle: f64) -> Self {
        // A zone without a measured round trip lies on the edge.
        let fraction = zone.rtt.map_or(1.0, distance);
        let offset_x = angle.cos() * fraction * RADIUS_X;
        let offset_y = angle.sin() * fraction * RADIUS_Y;

        Self {
            x: coordinate(WIDTH / 2.0 + offset_x),
            y: coordinate(HEIGHT / 2.0 + offset_y),
            // The round-trip time is written halfway between the centre and the zone.
            label_x: coordinate(WIDTH / 2.0 + offset_x / 2.0),
            label_y: coordinate(HEIGHT / 2.0 + offset_y / 2.0),
            rtt: zone.rtt.map(milliseconds),
            is_down: zone.alive == 0,
            zone,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ZoneMap {
    pub(crate) centre: Zone,
    pub(crate) x: String,
    pub(crate) y: String,
    pub(crate) spots: Vec<ZoneMarker>,
    /// The SVG's `viewBox`.
    pub(crate) view: String,
}

impl ZoneMap {
    /// Arranges zones around `centre`, starting on the right.
    pub(crate) fn draw(centre: Zone, others: Vec<Zone>) -> Self {
        let count = u32::try_from(others.len().max(1)).unwrap_or(u32::MAX);
        let mut spots = Vec::new();
        for (index, zone) in (0..count).zip(others) {
            let angle = TAU * f64::from(index) / f64::from(count);
            spots.push(ZoneMarker::new(zone, angle));
        }

        // Crop unused height.
        let heights = || spots.iter().filter_map(|spot| spot.y.parse::<f64>().ok());
        let top = heights().fold(HEIGHT / 2.0, f64::min) - MARGIN_ABOVE;
        let bottom = heights().fold(HEIGHT / 2.0, f64::max) + MARGIN_BELOW;
        let view = format!("0 {top:.0} {WIDTH} {:.0}", bottom - top);

        Self { centre, x: coordinate(WIDTH / 2.0), y: coordinate(HEIGHT / 2.0), view, spots }
    }
}

fn coordinate(value: f64) -> String {
    format!("{value:.1}")
}

/// Maps logarithmically to a fraction of the radius.
fn distance(rtt: Duration) -> f64 {
    let ms = (rtt.as_secs_f64() * 1_000.0).clamp(SHORT_MS, LONG_MS);
    NEAREST + (1.0 - NEAREST) * (ms / SHORT_MS).ln() / (LONG_MS / SHORT_MS).ln()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zone(name: &str, rtt_ms: Option<u64>) -> Zone {
        Zone { name: name.to_owned(), servers: 1, alive: 1, rtt: rtt_ms.map(Duration::from_millis) }
    }

    #[test]
    fn a_longer_round_trip_is_drawn_farther_and_none_beyond_the_edge() {
        let far = |ms| distance(Duration::from_millis(ms));
        assert!(far(0) < far(1) && far(1) < far(20) && far(20) < far(200));
        assert!(far(0) >= NEAREST && far(60_000) <= 1.0);
    }

    #[test]
    fn zones_have_distinct_positions_within_bounds() {
        let others: Vec<Zone> = (0..9).map(|at| zone(&format!("z{at}"), (at > 0).then_some(at * 40))).collect();
        let map = ZoneMap::draw(zone("here", None), others);
        let mut places: Vec<(String, String)> = map.spots.iter().map(|spot| (spot.x.clone(), spot.y.clone())).collect();
        for (x, y) in &places {
            let (x, y): (f64, f64) = (x.parse().unwrap(), y.parse().unwrap());
            assert!((0.0..=WIDTH).contains(&x) && (0.0..=HEIGHT).contains(&y), "{x} {y}");
        }
        places.dedup();
        assert_eq!(places.len(), 9);
        assert_eq!(map.spots[0].rtt, None);
        assert!(ZoneMap::draw(zone("here", None), Vec::new()).spots.is_empty());
    }
}
