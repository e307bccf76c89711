use super::super::{CustomField, Port, ScheduleDay};
use super::*;

fn template() -> Template {
    Template {
        name: "php".to_owned(),
        description: "PHP, \"8\": with # and\ttabs".to_owned(),
        platform: "podman".to_owned(),
        zones: vec!["!gb".to_owned()],
        groups: vec!["web & more".to_owned()],
        compute_units: 4,
        with_ssh: true,
        job: "image: php:8\n# a comment\nenvironment:\n  - A=b\n".to_owned(),
        volumes: "volumes: {}".to_owned(),
        custom_fields: vec![CustomField { name: "branch".to_owned(), description: "what\nto run".to_owned() }],
        ports: vec![
            Port { name: "Web".to_owned(), port: 80, protocol: "http".to_owned() },
            Port { name: "db".to_owned(), port: 5432, protocol: "tcp".to_owned() },
        ],
        schedule_enabled: true,
        schedule: vec![ScheduleDay { enabled: true, from: "9:00am".to_owned(), to: "5:30pm".to_owned() }],
        ..Template::default()
    }
}

fn read(name: &str, text: &str) -> Result<Template, Vec<Mistake>> {
    TemplateFile::new(text).parse(if name.ends_with(".toml") { FileFormat::Toml } else { FileFormat::Yaml }, None)
}

#[test]
fn round_trips() {
    let template = template();
    for (name, text) in [("t.yaml", to_yaml(&template)), ("t.toml", to_toml(&template))] {
        let again = read(name, &text).unwrap_or_else(|error| panic!("{error:?}\n{text}"));
        assert_eq!(again, template, "{text}");
    }
    let yaml = to_yaml(&template);
    assert!(yaml.starts_with("name: \"php\"\ndescription: "), "{yaml}");
    assert!(yaml.contains("job: |2\n  image: php:8\n  # a comment\n"), "{yaml}");
    assert!(to_toml(&template).contains("image: php:8\n# a comment\n"), "{}", to_toml(&template));
    assert_eq!(to_yaml(&Template::default()), "name: \"\"\nplatform: \"container\"\nactive: true\n");
}

#[test]
fn any_text_survives_both_formats() {
    fn property(description: String, job: Vec<String>, ending: bool) -> bool {
        let clean = |text: &str| unix_lines(text).replace('\0', "");
        let job = clean(&job.join("\n")) + if ending { "\n" } else { "" };
        let template = Template {
            name: "a".to_owned(),
            platform: "manual".to_owned(),
            description: clean(&description),
            job,
            ..Template::default()
        };
        let fits = template.description.len() <= DESCRIPTION_BYTES_MAX;
        let reads = |name, text: String| read(name, &text).is_ok_and(|read| read == template);
        !fits || (reads("t.yaml", to_yaml(&template)) && reads("t.toml", to_toml(&template)))
    }
    quickcheck::quickcheck(property as fn(String, Vec<String>, bool) -> bool);
}

#[test]
fn exports_of_other_versions_are_read() {
    let text = "\
name: ubuntu
description: An editor in the browser
platform: docker
active: true
compute_units: 2
features:
  with_terminal: true
  with_code_server: true
groups: []
custom_fields:
  - name: branch
job: |
  image: paularlott/knot-ubuntu:24.04
  environment:
    - KNOT_SERVER=${{ .server.url }}
volumes: |
  volumes: {}
";
    let template = read("t.yml", text).unwrap();
    assert!(template.with_terminal && template.with_code_server && !template.with_ssh);
    assert!(template.job.starts_with("image: paularlott"));
}

#[test]
fn a_file_is_read_however_it_was_saved() {
    let yaml = "name: php\ndescription: |\n  two\n  lines\njob: |\n  image: php\n  ports:\n    - 80:80\n";
    let toml =
        "name = 'php'\ndescription = \"\"\"\ntwo\nlines\n\"\"\"\njob = '''\nimage: php\nports:\n  - 80:80\n'''\n";
    for (name, text) in [("t.yaml", yaml), ("t.toml", toml)] {
        let expected = read(name, text).unwrap();
        assert_eq!((expected.description.as_str(), expected.job.lines().count()), ("two\nlines\n", 3));
        for saved in [
            text.replace('\n', "\r\n"),
            text.replace('\n', "\r"),
            text.replacen('\n', "\r\n", 3),
            format!("\u{feff}{text}"),
            format!("{text}\n\n"),
        ] {
            assert_eq!(read(name, &saved).unwrap(), expected, "{saved:?}");
        }
    }
}

#[test]
fn yaml_1_1_scalars_follow_the_schema() {
    let text = "name: no\nactive: No\nschedule_enabled: on\nplatform: manual\nzones: [no, on]\ngroups: [007]\n";
    let template = read("t.yaml", text).unwrap();
    assert_eq!((template.name.as_str(), template.active, template.schedule_enabled), ("no", false, true));
    assert_eq!((template.zones, template.groups), (vec!["no".to_owned(), "on".to_owned()], vec!["007".to_owned()]));
}
