//! Keeps the text of a user from widening what a template's author has allowed.
//!
//! With `/srv/homes/${{ .user.email }}`, the author means one folder below `/srv/homes`. An empty value, `.` or a value
//! with a slash would select another. Each [`Position`] in a job has such a rule. The environment and the command
//! have none: they affect only the container, in which the user can run anything.

use crate::runtime::NETWORK_PREFIX;

/// The networks that containers of several users share, or that belong to the server.
const SHARED_NETWORKS: [&str; 6] = ["host", "bridge", "podman", "default", "slirp4netns", "pasta"];

/// The part of a job in which a reference stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Position {
    /// A part in which any value is allowed.
    Text,
    /// A port or a host: parts that are separated by colons.
    Address,
    /// A volume or a device.
    Mount,
    Network,
    /// An image for which the job has a registry login.
    PrivateImage,
    /// A volume's declaration with settings, which a storage plugin may use as paths or as lists of options.
    Storage,
}

/// A value, and the text around it with all references resolved.
#[derive(Clone, Copy, Debug)]
pub(super) struct Placed<'a> {
    pub(super) before: &'a str,
    pub(super) value: &'a str,
    pub(super) after: &'a str,
}

/// Why a user's value is not allowed where it stands.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rejection {
    /// The words that follow "the value of .name".
    pub(super) why: &'static str,
    pub(super) hint: &'static str,
}

/// Whether the owner of a space can choose the value of this reference freely.
pub(super) fn is_chosen_by_user(name: &str) -> bool {
    name.starts_with("custom.") || matches!(name, "space.name" | "user.username" | "user.email")
}

/// Whether the value names exactly one entry of a folder.
pub(super) fn is_one_name(value: &str) -> bool {
    !matches!(value.trim(), "" | "." | "..") && value.trim() == value && !value.contains(['/', '\0', '\n'])
}

impl Position {
    /// Checks a user's value that stands in this position.
    pub(super) fn check(self, placed: Placed<'_>) -> Result<(), Rejection> {
        match self {
            Self::Address | Self::Mount | Self::Network if placed.value.contains(':') => Err(Rejection {
                why: "contains a `:`, which would change what is mounted or opened",
                hint: "choose a value without `:`",
            }),
            Self::Mount if placed.is_in_host_path() && !is_one_name(placed.value) => Err(Rejection {
                why: "would select another path of the server",
                hint: "set it to one name, without `/`",
            }),
            Self::Mount if placed.is_in_mount_options() && !matches!(placed.value, "ro" | "rw") => {
                Err(Rejection { why: "would change how a path is mounted", hint: "write ro or rw" })
            }
            Self::Network if placed.may_select_foreign_network() => Err(Rejection {
                why: "may select the network of the server or of other users",
                hint: "choose another name",
            }),
            Self::PrivateImage if placed.is_in_registry() => Err(Rejection {
                why: "would send the template's login to another registry",
                hint: "name the registry in the template",
            }),
            Self::Storage if !is_one_name(placed.value) || placed.value.contains([':', ',', '=', ' ']) => {
                Err(Rejection { why: "would select other storage", hint: "use letters, digits, '.', '_' and '-'" })
            }
            Self::Text | Self::Address | Self::Mount | Self::Network | Self::PrivateImage | Self::Storage => Ok(()),
        }
    }
}

impl Placed<'_> {
    fn whole(self) -> String {
        [self.before, self.value, self.after].concat()
    }

    /// Whether the value is in the source of `source:target:options`, and that source is a path of the server.
    fn is_in_host_path(self) -> bool {
        !self.before.contains(':') && self.whole().starts_with('/')
    }

    fn is_in_mount_options(self) -> bool {
        self.before.matches(':').count() > 1
    }

    fn may_select_foreign_network(self) -> bool {
        let network = self.whole();
        let may_be_network_id = !network.is_empty() && network.bytes().all(|byte| byte.is_ascii_hexdigit());
        self.value.contains([',', '/'])
            || SHARED_NETWORKS.contains(&network.as_str())
            || network.starts_with(NETWORK_PREFIX)
            || may_be_network_id
    }

    /// Whether the value begins before the first slash of an image, where the registry is named.
    fn is_in_registry(self) -> bool {
        !self.before.contains('/') && (self.value.contains('/') || self.after.contains('/'))
    }
}

#[cfg(test)]
mod tests {
    use crate::templates::{Facts, Job};

    #[test]
    fn a_value_selects_only_what_the_author_has_meant() {
        const LOGIN: &str = "auth: {username: a, password: b}\nimage:";
        for (job, good, bad) in [
            ("image: a\nvolumes: ['/srv/X:/work']", &["red", "a@b.c", "ü"][..], &["", ".", "..", "a/", "a/b", " "][..]),
            ("image: a\nvolumes: ['/srv/.X/cache:/work']", &["red"], &["", "."]),
            ("image: a\nvolumes: ['/srv/${{ toUpper .custom.x }}:/work']", &["tim"], &["tım"]),
            ("image: a\nvolumes: ['/srv:/work/X']", &["", "a/b"], &["a:ro"]),
            ("image: a\nvolumes: ['/srv:/work:X']", &["ro"], &["U", "ro,rshared"]),
            ("image: a\ndevices: ['/dev/dri/X:/dev/card']", &["card0"], &["", "../sda"]),
            ("image: a\nnetwork: X", &["", "team"], &["host", "bridge", "container:b", "knot-owner-1", "a,b", "3f"]),
            (&format!("{LOGIN} php:X"), &["8.3"], &["5000/php"]),
            (&format!("{LOGIN} r.example/X"), &["team/php:8"], &[]),
            (&format!("{LOGIN} X/php"), &[], &["evil.example"]),
            ("image: X\nenvironment: ['A=X']", &["r.example:5000/php"], &[]),
        ] {
            for value in good.iter().chain(bad) {
                let facts = Facts { custom: [("x".to_owned(), (*value).to_owned())].into(), ..Facts::default() };
                let read = Job::read(&job.replace('X', "${{ .custom.x }}"), "", &facts);
                assert_eq!(read.is_ok(), good.contains(value), "{job} with {value:?}: {read:?}");
            }
        }
    }
}
