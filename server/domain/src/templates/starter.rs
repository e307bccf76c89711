//! The example template of a new installation.

use knot_spaces::templates::{TEMPLATES, Template};
use serde_json::json;

use super::index::template_index;
use crate::accounts::administration::starter::StarterRecord;

pub(crate) const EXAMPLE_TEMPLATE: StarterRecord = StarterRecord {
    collection: TEMPLATES,
    key: TEMPLATE_ID,
    patch: || template().patch(&json!({})),
    has_others: |directory| template_index(directory).templates().next().is_some(),
};

const TEMPLATE_ID: &str = "00000000000000000000000000000002";

const JOB: &str = "\
image: ${{ .server.base_image_registry }}/library/alpine:3
command: [sleep, infinity]
hostname: ${{ .space.name }}
working_dir: /root
volumes:
  - ${{ .space.id }}-home:/root
";
const VOLUMES: &str = "\
volumes:
  ${{ .space.id }}-home: {}
";

fn template() -> Template {
    Template {
        id: TEMPLATE_ID.to_owned(),
        name: "alpine-example".to_owned(),
        description: "A shell in Alpine Linux. Files in /root outlive a restart.".to_owned(),
        job: JOB.to_owned(),
        volumes: VOLUMES.to_owned(),
        compute_units: 1,
        storage_units: 1,
        ..Template::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_template_is_valid() {
        assert_eq!(knot_spaces::templates::check(&template(), Some(&[])), []);
    }
}
