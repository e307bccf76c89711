//! Builds one binary with as many mutants as possible.
//!
//! One mutant that does not compile breaks the whole build. Each compile error is therefore traced to its mutant, and
//! the build is repeated without the culprits.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::Failed;
use crate::build::{self, Build, CompileError};
use crate::mutant::Mutant;
use crate::switch::{self, Arm};
use crate::tree::Tree;

/// The campaign's binary, and what became of each mutant.
pub(crate) struct SwitchedBuild<'a> {
    pub(crate) binary: PathBuf,
    /// The mutants that the binary contains.
    pub(crate) switched: Vec<&'a Mutant>,
    /// The mutants that do not compile.
    pub(crate) invalid: Vec<&'a Mutant>,
    /// The mutants in functions that a constant calls. A constant cannot read the switch.
    pub(crate) unswitchable: Vec<&'a Mutant>,
}

/// Builds the campaign, and drops mutants until that succeeds.
pub(crate) fn build_switched<'a>(tree: &Tree, mutants: Vec<&'a Mutant>) -> Result<SwitchedBuild<'a>, Failed> {
    let mut cache = InvalidCache::read(tree)?;
    let mut switched = Vec::new();
    let mut invalid = Vec::new();
    let mut unswitchable = Vec::new();
    for mutant in mutants {
        if cache.contains(tree, mutant)? {
            invalid.push(mutant);
        } else {
            switched.push(mutant);
        }
    }

    loop {
        let arms = switch::write(tree, &switched)?;
        let errors = match build::campaign(tree)? {
            Build::Done(binary) => return Ok(SwitchedBuild { binary, switched, invalid, unswitchable }),
            Build::Failed(errors) => errors,
        };

        let Culprits { broken, constant } = Culprits::find(&errors, &switched, &arms);
        if broken.is_empty() && constant.is_empty() {
            return Err(format!("the switched engine does not compile:\n{}", errors[0].rendered).into());
        }
        println!("{} do not compile, {} are used by constants; rebuilding", broken.len(), constant.len());

        invalid.extend(switched.iter().copied().filter(|mutant| broken.contains(&mutant.number)));
        unswitchable.extend(switched.iter().copied().filter(|mutant| constant.contains(&mutant.number)));
        switched.retain(|mutant| !broken.contains(&mutant.number) && !constant.contains(&mutant.number));
        cache.add_and_save(tree, &invalid)?;
    }
}

/// The numbers of the mutants that made a build fail.
#[derive(Default)]
struct Culprits {
    /// The mutants whose own arm has an error.
    broken: BTreeSet<usize>,
    /// The mutants whose function a constant calls.
    constant: BTreeSet<usize>,
}

impl Culprits {
    fn find(errors: &[CompileError], switched: &[&Mutant], arms: &[Arm]) -> Self {
        let mut culprits = Self::default();
        for error in errors {
            let called = switched.iter().filter(|mutant| error.is_const_call_of(mutant.function_name()));
            let called: Vec<usize> = called.map(|mutant| mutant.number).collect();
            if !called.is_empty() {
                culprits.constant.extend(called);
            } else if let Some(arm) = arms.iter().find(|arm| error.is_in(&arm.file, &arm.lines)) {
                culprits.broken.insert(arm.mutant);
            }
        }
        culprits
    }
}

/// The mutants that are known not to compile. Saving them spares later runs the failed builds.
struct InvalidCache {
    file: PathBuf,
    keys: BTreeSet<String>,
}

impl InvalidCache {
    fn read(tree: &Tree) -> Result<Self, Failed> {
        let file = tree.notes()?.join("invalid.txt");
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let keys = text.lines().map(str::to_owned).collect();
        Ok(Self { file, keys })
    }

    fn contains(&self, tree: &Tree, mutant: &Mutant) -> Result<bool, Failed> {
        Ok(self.keys.contains(&Self::key(tree, mutant)?))
    }

    fn add_and_save(&mut self, tree: &Tree, mutants: &[&Mutant]) -> Result<(), Failed> {
        for mutant in mutants {
            self.keys.insert(Self::key(tree, mutant)?);
        }
        std::fs::write(&self.file, self.keys.iter().map(|key| format!("{key}\n")).collect::<String>())?;
        Ok(())
    }

    /// The key includes the digest of the source file, because the mutant may compile once that file changes.
    fn key(tree: &Tree, mutant: &Mutant) -> Result<String, Failed> {
        Ok(format!("{} {mutant}", tree.digest(&mutant.file)?))
    }
}
