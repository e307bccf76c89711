//! Runs deterministic mutations of the corpora. If an input aborts the process, it is left in the temp directory.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use knot_fuzz::alter::Alterer;
use knot_fuzz::{TARGETS, target};
use knot_measure::sampled;

/// Per input, allowing for a busy machine.
const LONGEST: Duration = Duration::from_secs(10);

fn corpus(name: &str) -> Vec<Vec<u8>> {
    let folder = super::folder(name);
    let mut files: Vec<PathBuf> = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    // Skip uncommitted fuzzer output, which is named by SHA-1.
    files.retain(|file| file.file_name().is_some_and(|name| name.len() != 40));
    files.iter().map(|file| fs::read(file).unwrap()).collect()
}

fn try_altered(name: &str, count: usize) {
    let (target, corpus, mut alterer) = (target(name), corpus(name), Alterer::new(name));
    assert!(corpus.len() > 2, "{name} has hardly a corpus");
    let file = std::env::temp_dir().join(format!("knot-fuzz-{name}-{}", std::process::id()));
    let kept = File::create(&file).unwrap();
    let mut reached = 0;
    for _ in 0..count {
        let input = alterer.alter(&corpus);
        kept.set_len(input.len() as u64).and_then(|()| kept.write_all_at(&input, 0)).unwrap();
        let began = Instant::now();
        let progress = std::panic::catch_unwind(|| target.run_bounded(&input));
        assert!(progress.is_ok(), "{name} fails; `cargo fuzz run --sanitizer none {name} {}` again", file.display());
        assert!(began.elapsed() < LONGEST, "{name} takes too long over {}", file.display());
        reached += usize::from(progress.unwrap_or_default() > 0);
    }
    fs::remove_file(&file).unwrap();
    assert!(reached > 0, "{name}: no progress in {count} inputs");
}

#[test]
fn altered_inputs_stay_within_their_targets_bounds() {
    let _serial = super::serial();
    let counts = [
        ("wire", 200_000),
        ("session", 3_000),
        ("gate", 1_000),
        ("repair", 1_500),
        ("disk", 3_000),
        ("config", 10_000),
        ("body", 2_500),
        ("scenario", 30_000),
    ];
    assert_eq!(counts.map(|(name, _)| name), TARGETS.map(|target| target.name));
    for (name, count) in counts {
        let count = sampled(count);
        let began = Instant::now();
        try_altered(name, count);
        println!("{name}: {count} inputs in {:.1?}", began.elapsed());
    }
}
