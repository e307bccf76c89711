//! Flash messages. A form that has succeeded redirects to a page with `?done=KEY`, and that page shows the message.

/// These notices hold only in some states, which the space's page checks.
pub(crate) const SPACE_STARTING: &str = "The space is starting.";
pub(crate) const SPACE_STOPPING: &str = "The space is stopping.";

/// Flash messages by `?done=` key.
const FLASH_MESSAGES: &[(&str, &str)] = &[
    ("welcome", "Welcome. Your admin account is ready."),
    ("signed-up", "Welcome. Your account is ready."),
    ("share-created", "Documents shared."),
    ("share-revoked", "Share revoked."),
    ("invitation-revoked", "Invitation revoked."),
    ("token-revoked", "Token revoked."),
    ("leaf-disconnected", "Leaf disconnected and its token revoked."),
    ("user-created", "User created."),
    ("user-changed", "User updated."),
    ("user-deleted", "User deleted. Their sessions and tokens have been revoked."),
    ("group-created", "Group created."),
    ("group-changed", "Group updated."),
    ("group-deleted", "Group deleted."),
    ("role-created", "Role created."),
    ("role-changed", "Role updated."),
    ("role-deleted", "Role deleted."),
    ("template-created", "Template created."),
    ("template-changed", "Template updated."),
    ("template-deleted", "Template deleted. Existing spaces are kept."),
    ("variable-created", "Variable created."),
    ("variable-changed", "Variable updated."),
    ("variable-deleted", "Variable deleted."),
    ("server-evicted", "Server evicted. Unreachable servers will apply the eviction when they reconnect."),
    ("server-readmitted", "Server readmitted."),
    ("profile-changed", "Profile updated."),
    ("password-changed", "Password changed. Your other sessions have been logged out."),
    ("factor-removed", "Second factor removed."),
    ("session-ended", "Session revoked."),
    ("sessions-ended", "Sessions revoked."),
    ("space-created", "Space created."),
    ("space-started", SPACE_STARTING),
    ("space-stopped", SPACE_STOPPING),
    ("space-changed", "Space updated."),
    ("space-deleted", "Space deleted. Its container and volumes go with it."),
    ("space-postponed", "Stop postponed."),
    ("space-port-opened", "Web port opened."),
    ("space-port-closed", "Web port closed."),
    ("space-given", "Space transferred."),
    ("space-shared", "Sharing updated."),
    ("unplaced-applied", "Edit applied."),
    ("unplaced-all-applied", "All edits applied."),
    ("unplaced-all-dismissed", "All entries dismissed."),
    ("unplaced-skipped", "Some edits were skipped and are still listed. Apply one to see why."),
    ("server-left", "Server removed from the cluster."),
    ("entry-dismissed", "Entry dismissed."),
    ("document-saved", "Document saved."),
    ("document-merged", "Document saved and merged with the changes since you opened it."),
    ("document-restored", "Version restored as a new change."),
    ("document-deleted", "Document deleted."),
    ("nothing-changed", "Their version was kept. Your changes were discarded."),
];

pub(super) fn message(key: &str) -> Option<&'static str> {
    FLASH_MESSAGES.iter().find(|(known, _)| *known == key).map(|(_, text)| *text)
}
