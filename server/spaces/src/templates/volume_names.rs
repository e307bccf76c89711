//! Volume names that change when a space, its owner or its template is renamed, or when the space is transferred.
//!
//! The volume `${{ .space.name }}-home` of the space `web` is created as `web-home`. After the space is renamed to
//! `site`, no volume is called `site-home`. But one of the space's own volumes matches `*-home`, so the space keeps it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::tree::{self, Value};
use super::variables::{self, Facts};

/// No valid volume name contains it.
const WILDCARD: char = '*';

/// The name of one persistent volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VolumeName {
    /// With today's values.
    name: String,
    /// With a wildcard for each value that may have been different.
    pattern: String,
}

/// The names in a valid `volumes` text.
pub(crate) fn volume_names(volumes: &str, facts: &Facts) -> Vec<VolumeName> {
    let Ok(root) = tree::yaml(volumes) else { return Vec::new() };
    let Some(Value::Map(entries)) = tree::value(&root, "volumes").map(|node| &node.value) else { return Vec::new() };
    let [space_name, user_id, username, email, template_name] = [WILDCARD; 5].map(String::from);
    let masked = Facts { space_name, user_id, username, email, template_name, ..facts.clone() };
    let resolve = |text: &str, facts| variables::resolve(text, &(0..0), facts, false).ok();
    let name = |text: &str| Some(VolumeName { name: resolve(text, facts)?, pattern: resolve(text, &masked)? });
    entries.iter().filter_map(|(key, _)| name(&key.text)).collect()
}

/// Maps each name that has changed to the volume that the space had under it. `existing` lists the space's volumes,
/// newest first.
pub(crate) fn former_names<'a>(names: &'a [VolumeName], existing: &[&'a str]) -> BTreeMap<&'a str, &'a str> {
    let mut taken: BTreeSet<&str> = names.iter().map(|volume| volume.name.as_str()).collect();
    let mut missing: Vec<&VolumeName> =
        names.iter().filter(|volume| !existing.contains(&volume.name.as_str())).collect();
    // `*-cache` chooses before `*`.
    missing.sort_by_key(|volume| Reverse(volume.pattern.replace(WILDCARD, "").len()));
    let mut former = BTreeMap::new();
    for volume in missing {
        if let Some(found) = existing.iter().find(|name| !taken.contains(**name) && is_match(&volume.pattern, name)) {
            taken.insert(*found);
            former.insert(volume.name.as_str(), *found);
        }
    }
    former
}

fn is_match(pattern: &str, name: &str) -> bool {
    let mut literals = pattern.split(WILDCARD);
    let (Some(first), Some(last)) = (literals.next(), literals.next_back()) else { return false };
    let middle = name.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
    middle.is_some_and(|middle| literals.try_fold(middle, |rest, literal| Some(rest.split_once(literal)?.1)).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_stays_with_its_space_whatever_was_renamed() {
        let facts = Facts {
            space_id: "s1".to_owned(),
            space_name: "site".to_owned(),
            username: "bob".to_owned(),
            custom: [("branch".to_owned(), "next".to_owned())].into(),
            ..Facts::default()
        };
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
        ] {
            let entries: String = declared.iter().map(|name| format!("  {name}: {{}}\n")).collect();
            let names = volume_names(&format!("volumes:\n{entries}"), &facts);
            let former: Vec<String> =
                former_names(&names, existing).iter().map(|(name, former)| format!("{name}={former}")).collect();
            assert_eq!((names.len(), former.join(" ").as_str()), (declared.len(), expected), "{declared:?}");
        }
    }
}
