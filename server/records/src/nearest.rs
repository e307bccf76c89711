//! Spelling suggestions.

/// The closest candidate within typo distance.
pub fn nearest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let word = word.to_ascii_lowercase().replace('-', "_");
    let edits_max = 1 + word.len() / 4;

    let distance = |candidate: &str| strsim::osa_distance(&word, &candidate.to_ascii_lowercase());
    let (edits, closest) = candidates.into_iter().map(|candidate| (distance(candidate), candidate)).min()?;
    (edits <= edits_max).then_some(closest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_typos_get_a_suggestion() {
        let keys = ["advertise_addr", "bind_addr", "key", "peers", "compression"];
        assert_eq!(nearest("adverise_addr", keys), Some("advertise_addr"));
        assert_eq!(nearest("peres", keys), Some("peers"));
        assert_eq!(nearest("bind-addr", keys), Some("bind_addr"));
        assert_eq!(nearest("colour", keys), None);
    }
}
