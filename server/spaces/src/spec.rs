//! Resolves a template into a container specification.
//!
//! The result has two parts: `ContainerSpec` is a released type that cannot gain fields, so later settings are in
//! `Options`. `Facts` holds the values of the template's references.

use crate::runtime::subnets::Addressing;
use crate::templates::{
    Bind, Complaint, Device, Facts, HIDDEN, Job, JobFile, NOMAD, PortMapping, PortRule, Template, VolumeNames, bind,
    cpus, device, memory, port_rules,
};

/// A validated container. Empty values select defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerSpec {
    /// If empty, the name is `knot-{space}-{generation}`.
    pub name: String,
    /// The space's id unless the job sets one; empty if it shares another container's network.
    pub hostname: String,
    /// Pulled only if the server lacks it.
    pub image: String,
    /// The login for the pull; `None` pulls anonymously.
    pub registry: Option<Credentials>,
    /// The program that the container runs, with its first arguments; empty for the image's `ENTRYPOINT`.
    pub entrypoint: Vec<String>,
    /// Arguments of the entry point, or the program itself where there is none; empty for the image's `CMD`.
    pub command: Vec<String>,
    /// `NAME=value`.
    pub environment: Vec<String>,
    /// Fixed ports to publish on all addresses of the server. [`Options::ports`] has the others.
    pub ports: Vec<PortMapping>,
    /// Volumes and host paths to mount.
    pub binds: Vec<Bind>,
    /// Persistent volumes.
    pub volumes: Vec<String>,
    /// Devices of the server to expose.
    pub devices: Vec<Device>,
    /// Lifts the container's isolation from the server.
    pub is_privileged: bool,
    /// Linux capabilities to add, such as `CAP_NET_ADMIN`.
    pub cap_add: Vec<String>,
    /// Linux capabilities to remove.
    pub cap_drop: Vec<String>,
    /// The runtime's network mode, such as a network's name or `container:NAME`.
    pub network: String,
    /// IP addresses of name servers.
    pub dns: Vec<String>,
    /// Search domains.
    pub dns_search: Vec<String>,
    /// `name:address`.
    pub extra_hosts: Vec<String>,
    /// `None` is unlimited.
    pub memory_bytes: Option<i64>,
    /// Billionths of a core; `None` is unlimited.
    pub nano_cpus: Option<i64>,
}

/// The settings of a container beyond its [`ContainerSpec`]. Empty values select the image's defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Options {
    /// Ports to publish on one address of the server, or on a port that is chosen at the start.
    pub ports: Vec<PortRule>,
    /// `user[:group]`, by name or id.
    pub user: String,
    /// The directory in which the command starts.
    pub working_dir: String,
    /// Gives the command a terminal and keeps its input open, so that a shell does not exit.
    pub has_tty: bool,
    /// Whether an init process runs the command, reaps orphans and passes on signals. `None` adds one if the runtime
    /// has one and the command is not an init system itself.
    pub has_init: Option<bool>,
    /// The signal that asks the command to end, such as `SIGHUP`.
    pub stop_signal: String,
    pub(crate) volume_names: VolumeNames,
    /// Selects the network of a job that names none.
    pub(crate) owner_id: String,
    /// The container's name in its owner's network.
    pub(crate) space_name: String,
    /// Where that network goes, if it has to be created.
    #[doc(hidden)]
    pub addressing: Addressing,
    /// A Nomad job file, which takes the place of all other settings.
    pub(crate) job_file: Option<JobFile>,
}

/// The login of an image registry.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The account at the registry.
    pub username: String,
    /// In clear text. `Debug` omits it.
    pub password: String,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("username", &self.username).finish_non_exhaustive()
    }
}

const PORT_VARIABLES: [(&str, &str); 3] =
    [("http", "KNOT_HTTP_PORT"), ("https", "KNOT_HTTPS_PORT"), ("tcp", "KNOT_TCP_PORT")];

/// Substitutes `facts` into the template's job and validates the result.
pub fn container(template: &Template, facts: &Facts) -> Result<ContainerSpec, Vec<Complaint>> {
    container_with_options(template, facts).map(|(spec, _)| spec)
}

/// As [`container`], with the rest of the job's settings.
pub fn container_with_options(template: &Template, facts: &Facts) -> Result<(ContainerSpec, Options), Vec<Complaint>> {
    let volume_names = VolumeNames::new(&template.volumes, facts);
    if template.platform == NOMAD {
        let job_file = Some(JobFile::new(template, facts)?);
        return Ok((ContainerSpec::default(), Options { volume_names, job_file, ..Options::default() }));
    }

    let job = Job::read(&template.job, &template.volumes, facts)?;
    Ok(from_job(job, template, facts, volume_names))
}

/// Converts a job that [`Job::read`] has validated.
fn from_job(job: Job, template: &Template, facts: &Facts, volume_names: VolumeNames) -> (ContainerSpec, Options) {
    const VALIDATED: &str = "the job was checked for this when it was read";

    let ports: Vec<PortRule> = job.ports.iter().flat_map(|text| port_rules(text).expect(VALIDATED)).collect();
    let options = Options {
        ports: ports.iter().filter(|rule| rule.as_mapping().is_none()).cloned().collect(),
        user: job.user,
        working_dir: job.working_dir,
        has_tty: job.tty,
        has_init: job.init,
        stop_signal: job.stop_signal,
        volume_names,
        owner_id: facts.user_id.clone(),
        space_name: facts.space_name.clone(),
        addressing: Addressing::default(),
        job_file: None,
    };

    // A template that was exported without its secrets has `HIDDEN` as its password, and pulls without a login.
    let auth = job.auth.filter(|auth| auth.password != HIDDEN);
    // Docker rejects a host name when the network belongs to another container.
    let shares_network = job.network.starts_with("container:");
    let hostname = if job.hostname.is_empty() && !shares_network { facts.space_id.clone() } else { job.hostname };

    let spec = ContainerSpec {
        name: job.container_name,
        hostname,
        image: job.image,
        registry: auth.map(|auth| Credentials { username: auth.username, password: auth.password }),
        entrypoint: job.entrypoint,
        command: job.command,
        environment: environment(template, job.environment),
        ports: ports.iter().filter_map(PortRule::as_mapping).collect(),
        binds: job.volumes.iter().map(|text| bind(text).expect(VALIDATED)).collect(),
        volumes: job.persistent_volumes,
        devices: job.devices.iter().map(|text| device(text).expect(VALIDATED)).collect(),
        is_privileged: job.privileged,
        cap_add: job.cap_add,
        cap_drop: job.cap_drop,
        network: job.network,
        dns: job.dns,
        dns_search: job.dns_search,
        extra_hosts: job.add_host,
        // An amount that the job omits is empty, and does not parse.
        memory_bytes: memory(&job.memory).ok(),
        nano_cpus: cpus(&job.cpus).ok(),
    };
    (spec, options)
}

/// Overrides the port variables with the template's ports, as in `80=Web,3000=App`.
fn environment(template: &Template, mut entries: Vec<String>) -> Vec<String> {
    for (protocol, variable) in PORT_VARIABLES {
        entries.retain(|entry| entry.split('=').next() != Some(variable));
        let ports: Vec<String> = template
            .ports
            .iter()
            .filter(|port| port.protocol == protocol)
            .map(|port| format!("{}={}", port.port, port.name))
            .collect();
        if !ports.is_empty() {
            entries.push(format!("{variable}={}", ports.join(",")));
        }
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::templates::{Port, Protocol};

    #[test]
    fn a_template_becomes_a_container() {
        let port =
            |name: &str, port, protocol: &str| Port { name: name.to_owned(), port, protocol: protocol.to_owned() };
        let template = Template {
            job: "\
image: r.example/${{ .var.image }}
auth: {username: ann, password: secret}
ports: [\"8080:80\", \"5353:53/udp\"]
volumes: [\"${{ .space.id }}-home:/home:rw\", \"/srv:/srv:ro\"]
environment: [\"A=b\", \"KNOT_HTTP_PORT=1=x\"]
devices: [\"/dev/fuse:/dev/fuse\"]
cap_add: [CAP_NET_ADMIN]
add_host: [\"db:10.0.0.5\"]
dns: [10.0.0.53]
memory: 2G
cpus: 1.5
privileged: true
"
            .to_owned(),
            volumes: "volumes:\n  ${{ .space.id }}-home:\n".to_owned(),
            ports: vec![port("Web", 80, "http"), port("App", 3000, "http"), port("DB", 5432, "tcp")],
            ..Template::default()
        };
        let facts = Facts {
            space_id: "s1".to_owned(),
            variables: [("image".to_owned(), "php:8".to_owned())].into(),
            ..Facts::default()
        };
        let spec = container(&template, &facts).unwrap();
        assert_eq!((spec.image.as_str(), spec.hostname.as_str(), spec.name.as_str()), ("r.example/php:8", "s1", ""));
        assert_eq!(spec.environment, ["A=b", "KNOT_HTTP_PORT=80=Web,3000=App", "KNOT_TCP_PORT=5432=DB"]);
        assert_eq!(spec.ports[1], PortMapping { host: 5353, container: 53, protocol: Protocol::Udp });
        assert_eq!((spec.binds[0].source.as_str(), spec.binds[1].options.as_deref()), ("s1-home", Some("ro")));
        assert_eq!((spec.memory_bytes, spec.nano_cpus, spec.is_privileged), (Some(2 << 30), Some(1_500_000_000), true));
        assert_eq!(spec.volumes, ["s1-home"]);
        assert!(!format!("{spec:?}").contains("secret"));
    }

    #[test]
    fn ports_have_a_long_form() {
        let job = "image: a\nports:\n  - 80\n  - {target: 81, published: 8081, mode: host}\n  - target: 53\n    \
                   host_ip: \"::1\"\n    protocol: udp\n    published: ${{ .var.ports }}\n";
        let template = Template { name: "a".to_owned(), job: job.to_owned(), ..Template::default() };
        assert_eq!(crate::templates::check(&template, None), []);
        let facts = Facts { variables: [("ports".to_owned(), "5300-5399".to_owned())].into(), ..Facts::default() };
        let (spec, options) = container_with_options(&template, &facts).unwrap();
        assert_eq!(spec.ports, [PortMapping { host: 8081, container: 81, protocol: Protocol::Tcp }]);
        assert_eq!(options.ports.iter().map(ToString::to_string).collect::<Vec<_>>(), ["80", "[::1]:5300-5399:53/udp"]);
    }

    #[test]
    fn invalid_jobs_are_rejected() {
        let template = Template { job: "image: ${{ .var.image }}\nmemory: a lot\n".to_owned(), ..Template::default() };
        let complaints = container(&template, &Facts::default()).unwrap_err();
        assert_eq!(complaints.len(), 1);
        assert!(complaints[0].to_string().starts_with("job line 1, image: there is no variable `.var.image`"));
    }
}
