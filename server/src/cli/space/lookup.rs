//! Finds the space that an argument names: an id, `OWNER/NAME` or a bare name.

use std::collections::BTreeSet;

use knot_api::spaces::{SpaceInfo, SpaceList, SpaceState};
use knot_api::users::WhoAmI;

use crate::cli::client::Client;
use crate::cli::error::CliError;
use crate::cli::output::printable;
use crate::cli::typed::{Received, get};

/// What a command does, and so which spaces a bare name can mean. The caller's own space always comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The name can mean any space that the caller sees.
    Read,
    /// The name can also mean a space that is shared with the caller. With the admin token it can mean any, because
    /// that token has no space to confuse another with.
    Enter,
    /// The name means only the caller's own space.
    Change,
}

impl Purpose {
    /// Whether a bare name can mean this space. `caller` is a user's id, or `None` for the admin token.
    fn can_mean(self, space: &SpaceInfo, caller: Option<&String>) -> bool {
        let is_own = caller == Some(&space.user_id);
        match self {
            Self::Read => true,
            Self::Enter => {
                is_own || caller.is_none_or(|caller| space.shares.iter().any(|with| with.user_id == *caller))
            }
            Self::Change => is_own,
        }
    }
}

pub(super) async fn find(client: &Client, wanted: &str, purpose: Purpose) -> Result<Received<SpaceInfo>, CliError> {
    let known = get::<SpaceList<Received<SpaceInfo>>>(client, "/api/spaces").await?;
    if let Some(space) = known.spaces.iter().find(|space| space.space_id == wanted) {
        return Ok(space.clone());
    }

    let (owner, name) = match wanted.rsplit_once('/') {
        Some((owner, name)) => (Some(owner), name),
        None => (None, wanted),
    };
    let mut named: Vec<_> = known.spaces.iter().filter(|space| is_named(space, owner, name)).collect();

    // The purpose only guards against a mix-up, which naming the owner rules out. The server checks the rights.
    let purpose = if owner.is_some() { Purpose::Read } else { purpose };
    let depends_on_caller = named.len() > 1 || (purpose != Purpose::Read && !named.is_empty());
    if depends_on_caller {
        let me = get::<WhoAmI>(client, "/api/users/whoami").await?;
        narrow(&mut named, wanted, purpose, me.user.as_ref().map(|me| &me.user_id))?;
    }

    match named[..] {
        [space] => Ok(space.clone()),
        // The server refuses this request, and its error names the servers of the space's zone.
        [] if known.elsewhere.iter().any(|space| space.space_id == wanted) => {
            Ok(get(client, &format!("/api/spaces/{wanted}")).await?)
        }
        [] if known.elsewhere.is_empty() => {
            Err(CliError::Absent(format!("no space is named {wanted}; see `knot space list`")))
        }
        [] => Err(CliError::Absent(format!(
            "no space is named {wanted} here; only its own zone knows the name of a resident space; see `knot space list`"
        ))),
        [..] => {
            let ids: Vec<String> =
                named.iter().map(|space| format!("{} of {}", space.space_id, space.username)).collect();
            let ids = printable(&ids.join(", "));
            Err(CliError::Usage(format!("several spaces are named {wanted}; name one by its id: {ids}")))
        }
    }
}

fn is_named(space: &SpaceInfo, owner: Option<&str>, name: &str) -> bool {
    space.name.eq_ignore_ascii_case(name)
        && owner.is_none_or(|owner| space.username.to_lowercase() == owner.to_lowercase())
}

/// Of the spaces with the name `wanted`, keeps those that the caller can mean. Fails if there are none.
fn narrow(
    named: &mut Vec<&Received<SpaceInfo>>,
    wanted: &str,
    purpose: Purpose,
    caller: Option<&String>,
) -> Result<(), CliError> {
    prefer(named, |space| caller == Some(&space.user_id));
    if !named.iter().any(|space| purpose.can_mean(space, caller)) {
        let names: Vec<String> = named.iter().map(|space| full_name(space)).collect();
        let how = format!("for that of another user, write {}", names.join(" or "));
        return Err(CliError::Absent(format!("you have no space named {wanted}; {how}")));
    }
    named.retain(|space| purpose.can_mean(space, caller));

    // A deleted space frees its name before its server has removed it.
    let has_one_owner = named.iter().map(|space| &space.user_id).collect::<BTreeSet<_>>().len() == 1;
    if has_one_owner {
        prefer(named, |space| space.state != SpaceState::Deleting);
    }
    Ok(())
}

/// `OWNER/NAME`, or the id if the owner was deleted.
pub(super) fn full_name(space: &SpaceInfo) -> String {
    printable(&if space.username.is_empty() {
        space.space_id.clone()
    } else {
        format!("{}/{}", space.username, space.name)
    })
}

/// Keeps only the preferred spaces, if there are any.
fn prefer(spaces: &mut Vec<&Received<SpaceInfo>>, is_preferred: impl Fn(&SpaceInfo) -> bool) {
    if spaces.iter().any(|space| is_preferred(space)) {
        spaces.retain(|space| is_preferred(space));
    }
}
