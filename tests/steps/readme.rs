//! What the tests in `readme` share across tiers.

use std::time::Duration;

pub const TOUR_TIMEOUT: Duration = Duration::from_secs(120);
pub const DOCUMENTED_URLS: [&str; 3] = ["http://127.0.0.1:3000", "http://127.0.0.1:3001", "http://127.0.0.1:3002"];

pub fn sh_blocks(text: &'static str) -> String {
    let mut script = String::new();
    let mut label = None;
    for line in text.lines() {
        match (line.strip_prefix("```"), label) {
            (Some(opening), None) => label = Some(opening),
            (Some(_), Some(_)) => label = None,
            (None, Some("sh")) => {
                script.push_str(line);
                script.push('\n');
            }
            (None, _) => {}
        }
    }
    script
}
