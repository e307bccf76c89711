//! The navigation menu. It only hides links: the guard of each page controls access.

use knot_domain::accounts::{Access, Permission};
use knot_routes::api::leaves::SEES_ALL;

#[derive(Clone, Debug)]
pub(crate) struct MenuEntry {
    /// The heading, which neighbouring entries share. Empty for none.
    pub(crate) group: &'static str,
    pub(crate) href: &'static str,
    pub(crate) title: &'static str,
    /// The number in the entry's badge. Zero shows no badge.
    pub(crate) count: usize,
    pub(crate) is_current: bool,
}

/// The entries that the caller sees on the page at `path`.
pub(super) fn menu(access: &Access, is_clustered: bool, is_leaf: bool, path: &str) -> Vec<MenuEntry> {
    const CLUSTER: &[Permission] = &[Permission::ClusterInfo, Permission::ManageCluster];
    const DOCUMENTS: &[Permission] = &[Permission::ReadDocuments];
    const TEMPLATES: &[Permission] = &[Permission::UseSpaces, Permission::ManageTemplates];

    // The heading, the path, the title, and the permissions of which the caller needs one.
    let entries: [(&str, &str, &str, &[Permission]); _] = [
        ("", "/", "Dashboard", &[]),
        ("Data", "/documents", "Documents", DOCUMENTS),
        ("Data", "/conflicts", "Conflicts", DOCUMENTS),
        ("Data", "/shares", "Shares", &[]),
        ("Data", "/api-docs", "API", &[]),
        ("Development", "/spaces", "Spaces", &[Permission::UseSpaces, Permission::ManageSpaces]),
        ("Development", "/templates", "Templates", TEMPLATES),
        ("Development", "/variables", "Variables", &[Permission::ManageVariables]),
        ("Servers", "/cluster-info", "Cluster Info", CLUSTER),
        if is_leaf { ("Servers", "/leaf", "This leaf", &[]) } else { ("Servers", "/leaves", "Leaves", SEES_ALL) },
        ("Access", "/users", "Users", &[Permission::ManageUsers]),
        ("Access", "/groups", "Groups", &[Permission::ManageGroups]),
        ("Access", "/roles", "Roles", &[Permission::ManageRoles]),
        ("Access", "/api-tokens", "API Tokens", &[Permission::UseTokens]),
        ("Access", "/audit", "Audit log", &[Permission::ViewAuditLogs]),
    ];

    let mut visible = Vec::new();
    for (group, href, title, permissions) in entries {
        let applies = match href {
            "/cluster-info" => is_clustered,
            "/shares" => access.may_receive_shares() && !is_leaf,
            _ => true,
        };
        if applies && may_open(access, permissions) {
            visible.push(MenuEntry { group, href, title, count: 0, is_current: is_within(path, href) });
        }
    }
    visible
}

fn may_open(access: &Access, permissions: &[Permission]) -> bool {
    if permissions.is_empty() || permissions.iter().any(|permission| access.caller().may(*permission)) {
        return true;
    }

    // Grants open the pages of documents too.
    permissions.contains(&Permission::ReadDocuments) && !access.readable().is_empty()
}

/// Whether `path` is the page `href` or one of its subpages. The dashboard has no subpages.
fn is_within(path: &str, href: &str) -> bool {
    let Some(rest) = path.strip_prefix(href) else { return false };
    rest.is_empty() || (href != "/" && rest.starts_with('/'))
}
