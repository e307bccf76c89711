//! Volume names that change when a space, its owner or its template is renamed, or when the space is transferred.
//!
//! The volume `${{ .space.name }}-home` of the space `web` is created as `web-home`, with its *origin* in a label: the
//! names of the space, its owner and its template at that time. After the space is renamed to `site`, the declaration
//! still gives `web-home` with those names, so the space keeps that volume.
//!
//! The volumes of earlier releases have no origin. The space keeps such a volume if it matches `*-home`, unless that
//! leaves a doubt.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use super::user_values::Position;
use super::variables::{self, Facts};
use super::{tree, volumes};

/// Stands for any name in a pattern. No valid volume name contains it.
const WILDCARD: char = '*';

/// The persistent volumes that a template declares, and today's values of their references.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct VolumeNames {
    declared: Vec<String>,
    facts: Facts,
}

/// A volume that the space has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExistingVolume<'a> {
    pub(crate) name: &'a str,
    /// Empty if an earlier release has created it.
    pub(crate) origin: &'a str,
}

/// A declaration for which neither an origin nor today's name finds a volume.
struct Unmatched<'a> {
    declaration: &'a str,
    /// Today's name.
    name: String,
    /// The name with a [`WILDCARD`] for each part of the origin.
    pattern: String,
}

impl Unmatched<'_> {
    /// The length of the pattern's literal text.
    fn precision(&self) -> usize {
        self.pattern.replace(WILDCARD, "").len()
    }

    /// Whether the declaration has a value that may have changed without a rename. `a-fix-main` may be the branch
    /// `main` of the space `a-fix`, or the branch `fix-main` of the space `a`.
    fn has_free_value(&self) -> bool {
        self.declaration.contains(".custom.") || self.declaration.contains(".var.")
    }
}

impl VolumeNames {
    /// Reads the declarations in a template's `volumes`. An invalid text has none.
    pub(crate) fn new(text: &str, facts: &Facts) -> Self {
        let Ok(root) = tree::yaml(text) else { return Self::default() };
        let declared = volumes::written_names(&root);
        if declared.is_empty() { Self::default() } else { Self { declared, facts: facts.clone() } }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.declared.is_empty()
    }

    /// The label of a volume that is created now.
    pub(crate) fn origin(&self) -> String {
        let Facts { space_name, user_id, username, email, template_name, .. } = &self.facts;
        serde_json::json!([space_name, user_id, username, email, template_name]).to_string()
    }

    /// Maps today's names to names that no rename changes, for a runtime whose volumes have no labels.
    pub(crate) fn lasting(&self) -> BTreeMap<String, String> {
        let placeholders = || ["_space", "_owner-id", "_owner", "_email", "_template"].map(String::from);
        self.declared
            .iter()
            .filter_map(|text| resolve(text, &self.facts).zip(self.resolve_with(text, placeholders())))
            .collect()
    }

    /// Maps today's names to the volumes that the space has for them. `existing` lists the newest first. The error is
    /// a volume whose declaration is in doubt.
    pub(crate) fn assign<'a>(&self, existing: &[ExistingVolume<'a>]) -> Result<BTreeMap<String, &'a str>, &'a str> {
        let mut assigned: BTreeMap<String, &'a str> = BTreeMap::new();
        let mut unmatched = Vec::new();
        for declaration in &self.declared {
            let Some(name) = resolve(declaration, &self.facts) else { continue };
            let by_origin = existing.iter().find(|volume| self.was_created_for(volume, declaration));
            let found = by_origin.or_else(|| existing.iter().find(|volume| volume.name == name));

            if let Some(volume) = found {
                let is_contested = assigned.iter().any(|(other, taken)| *taken == volume.name && *other != name);
                if is_contested {
                    return Err(volume.name);
                }
                assigned.insert(name, volume.name);
            } else if let Some(pattern) = self.resolve_with(declaration, [WILDCARD; 5].map(String::from)) {
                unmatched.push(Unmatched { declaration, name, pattern });
            }
        }

        assign_by_pattern(unmatched, existing, &mut assigned)?;
        Ok(assigned)
    }

    /// Whether the declaration gives the volume's name with the names in the volume's origin.
    fn was_created_for(&self, volume: &ExistingVolume<'_>, declaration: &str) -> bool {
        let Ok(origin) = serde_json::from_str(volume.origin) else { return false };
        self.resolve_with(declaration, origin).is_some_and(|name| name == volume.name)
    }

    /// Resolves a declaration with the names of `origin` in place of today's.
    fn resolve_with(&self, text: &str, origin: [String; 5]) -> Option<String> {
        let [space_name, user_id, username, email, template_name] = origin;
        resolve(text, &Facts { space_name, user_id, username, email, template_name, ..self.facts.clone() })
    }
}

impl fmt::Debug for VolumeNames {
    /// Omits the facts, which hold the values of protected variables.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.declared).finish()
    }
}

/// Gives the volumes without an origin to the declarations whose patterns they match. The error is a volume in doubt.
fn assign_by_pattern<'a>(
    mut unmatched: Vec<Unmatched<'_>>,
    existing: &[ExistingVolume<'a>],
    assigned: &mut BTreeMap<String, &'a str>,
) -> Result<(), &'a str> {
    // `*-cache` chooses before `*`.
    unmatched.sort_by_key(|wanted| Reverse(wanted.precision()));

    for wanted in &unmatched {
        let without_origin = existing.iter().filter(|volume| volume.origin.is_empty()).map(|volume| volume.name);
        let mut free = without_origin.filter(|volume| !assigned.values().any(|taken| taken == volume));
        let Some(found) = free.find(|volume| is_match(&wanted.pattern, volume)) else { continue };

        let equally_precise = unmatched.iter().filter(|other| other.precision() == wanted.precision());
        let contenders = equally_precise.filter(|other| is_match(&other.pattern, found)).count();
        if contenders > 1 || wanted.has_free_value() {
            return Err(found);
        }
        assigned.insert(wanted.name.clone(), found);
    }
    Ok(())
}

fn resolve(text: &str, facts: &Facts) -> Option<String> {
    variables::resolve(text, &(0..0), facts, Position::Text).ok()
}

/// Whether `name` matches a pattern. A pattern without a [`WILDCARD`] matches nothing.
fn is_match(pattern: &str, name: &str) -> bool {
    let mut literals = pattern.split(WILDCARD);
    let prefix = literals.next().unwrap_or_default();
    let Some(suffix) = literals.next_back() else { return false };
    let Some(mut middle) = name.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix)) else { return false };

    for literal in literals {
        let Some((_, rest)) = middle.split_once(literal) else { return false };
        middle = rest;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    const TWO_OF_A_FORM: [&str; 2] =
        ["${{ .user.username }}-${{ .space.name }}", "${{ .space.name }}-${{ .user.username }}"];
    const WITH_FIELD: [&str; 1] = ["${{ .space.name }}-${{ .custom.branch }}"];

    fn names(declared: &[&str], space: &str, user: &str) -> VolumeNames {
        let facts = Facts {
            space_id: "s1".to_owned(),
            space_name: space.to_owned(),
            username: user.to_owned(),
            custom: [("branch".to_owned(), "next".to_owned())].into(),
            ..Facts::default()
        };
        let entries: String = declared.iter().map(|name| format!("  {name}: {{}}\n")).collect();
        VolumeNames::new(&format!("volumes:\n{entries}"), &facts)
    }

    /// The volumes that bob's space `site` uses under another name.
    fn renamed(declared: &[&str], existing: &[&str], origin: &str) -> String {
        let existing: Vec<_> = existing.iter().map(|name| ExistingVolume { name, origin }).collect();
        let Ok(assigned) = names(declared, "site", "bob").assign(&existing) else { return "in doubt".to_owned() };
        let changed = assigned.into_iter().filter(|(name, volume)| name != volume);
        changed.map(|(name, volume)| format!("{name}={volume}")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_volume_stays_with_its_declaration_whatever_was_renamed() {
        let origin = names(&WITH_FIELD, "web", "ann").origin();
        for (declared, existing, expected) in [
            (&TWO_OF_A_FORM[..], &["web-ann", "ann-web"][..], "bob-site=ann-web site-bob=web-ann"),
            (&["${{ .user.username }}.${{ toUpper .space.name }}"], &["other", "ann.WEB"], "bob.SITE=ann.WEB"),
            (&WITH_FIELD, &["web-fix-next", "web-next"], "site-next=web-next"),
            (&WITH_FIELD, &["web-fix-next"], ""),
            (&["${{ .space.name }}", "web"], &["web"], "in doubt"),
        ] {
            assert_eq!(renamed(declared, existing, &origin), expected, "{declared:?}");
        }
    }

    #[test]
    fn a_volume_of_an_earlier_release_is_found_by_its_form() {
        for (declared, existing, expected) in [
            (&["${{ .space.name }}-home"][..], &["web-home"][..], "site-home=web-home"),
            (&["${{ .space.name }}-home"], &["web-home", "site-home"], ""),
            (&["${{ .space.name }}-home"], &["new-home", "old-home"], "site-home=new-home"),
            (&["${{ .user.username }}.${{ toUpper .space.name }}"], &["other", "ann.WEB"], "bob.SITE=ann.WEB"),
            (&["${{ .space.name }}", "${{ .space.name }}-tmp"], &["web-tmp", "web"], "site=web site-tmp=web-tmp"),
            (&["${{ .space.name }}-home", "${{ .space.id }}-home"], &["s1-home"], ""),
            // The template or the user has asked for another volume.
            (&["${{ .space.name }}-v2"], &["site-home"], ""),
            (&["${{ .space.id }}-${{ .custom.branch }}"], &["s1-main"], ""),
            (&TWO_OF_A_FORM, &["web-ann", "ann-web"], "in doubt"),
            (&WITH_FIELD, &["site-fix-next"], "in doubt"),
        ] {
            assert_eq!(renamed(declared, existing, ""), expected, "{declared:?}");
        }
    }
}
