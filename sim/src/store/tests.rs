use knot_engine::Recovered;

use super::StoreScenario;
use super::draw::single;
use super::rows::RowKind;
use crate::draw::Draw;

#[test]
fn drawn_runs_pass_and_repeat_from_their_files() {
    for seed in 0..12 {
        let scenario = StoreScenario::draw(seed);
        let outcome = scenario.run();
        assert_eq!(outcome.violations, [""; 0], "seed {seed}");

        let parsed = StoreScenario::from_toml(&scenario.to_toml().unwrap()).unwrap().unwrap();
        assert_eq!((parsed.run(), parsed), (outcome, scenario));
    }
}

/// The first lines of each file describe the bug that it has found.
#[test]
fn the_files_of_the_corpus_pass() {
    let folder = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/corpus-store")).unwrap();
    let mut files: Vec<_> = folder.map(|entry| entry.unwrap().path()).collect();
    files.sort_unstable();
    assert!(!files.is_empty());

    for file in files {
        let scenario = StoreScenario::from_toml(&std::fs::read_to_string(&file).unwrap());
        assert_eq!(scenario.unwrap().unwrap().run().violations, [""; 0], "{}", file.display());
    }
}

#[test]
fn the_engine_can_read_the_records() {
    let write = single(RowKind::Record, 0, Some(0)).writes(&mut 6, &mut Draw::new(0, "noise")).remove(0);
    assert_eq!(Recovered::document_state(&write.key, &write.value.unwrap()), Some((7, false, 0)));
}

#[test]
fn errors_name_the_invalid_entry() {
    const FILE: &str = "
        [store]
        seed = 1
        block_bytes = 512
        knobs = { store_step_bytes = 1 }
        steps = [{ do = 'erase' }, { do = 'fault', kind = 'crash', at_mark = 'store erased', hit = 2 }]";
    assert!(StoreScenario::from_toml(FILE).unwrap().is_some());
    assert!(StoreScenario::from_toml("seed = 1").unwrap().is_none());

    for (from, to, expected) in [
        ("512", "0", "block_bytes must be at least 1"),
        ("step_bytes", "step_bites", "there is no knob `store_step_bites`"),
        ("store erased", "erased", "step 1: there is no mark"),
        ("hit = 2", "hit = 0", "hit counts from 1"),
        ("'erase'", "'rub'", "unknown variant `rub`"),
    ] {
        let error = StoreScenario::from_toml(&FILE.replacen(from, to, 1)).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected:?} is not in {error}");
    }
}
