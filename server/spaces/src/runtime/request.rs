//! The body of `POST /containers/create`.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::NETWORK_PREFIX;
use super::images::unambiguous;
use crate::spec::{ContainerSpec, Options};
use crate::templates::{Bind, Device, PortRule, Protocol, range_text};

/// Builds the body. It disables automatic restarts: after a crash the space may be running elsewhere.
///
/// `ports` and `has_init` are the final choices, and override those in `spec` and `options`.
pub(super) fn body(
    spec: &ContainerSpec,
    options: &Options,
    ports: &[PortRule],
    has_init: bool,
    labels: Value,
) -> Value {
    let mut bindings: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for port in ports {
        bindings.entry(container_port(port)).or_default().push(host_binding(port));
    }
    let exposed: Map<String, Value> = bindings.keys().map(|port| (port.clone(), json!({}))).collect();

    let host = object([
        ("RestartPolicy", json!({"Name": "no"})),
        ("Binds", spec.binds.iter().map(Bind::to_text).collect()),
        ("PortBindings", json!(bindings)),
        ("Privileged", json!(spec.is_privileged)),
        ("Init", json!(has_init)),
        ("NetworkMode", json!(spec.network)),
        ("CapAdd", json!(spec.cap_add)),
        ("CapDrop", json!(spec.cap_drop)),
        ("Devices", spec.devices.iter().map(device).collect()),
        ("Dns", json!(spec.dns)),
        ("DnsSearch", json!(spec.dns_search)),
        ("ExtraHosts", json!(spec.extra_hosts)),
        ("Memory", json!(spec.memory_bytes)),
        ("NanoCpus", json!(spec.nano_cpus)),
    ]);

    object([
        ("Image", json!(unambiguous(&spec.image))),
        ("Hostname", json!(spec.hostname)),
        ("Entrypoint", json!(spec.entrypoint)),
        ("Cmd", json!(spec.command)),
        ("Env", json!(spec.environment)),
        ("User", json!(options.user)),
        ("WorkingDir", json!(options.working_dir)),
        ("Tty", json!(options.has_tty)),
        ("OpenStdin", json!(options.has_tty)),
        ("StopSignal", json!(options.stop_signal)),
        ("ExposedPorts", exposed.into()),
        ("Labels", labels),
        ("HostConfig", host),
        ("NetworkingConfig", networking(spec, options)),
    ])
}

/// Lets the owner's other spaces find this one by its name. In a shared network, the names of two owners could clash.
fn networking(spec: &ContainerSpec, options: &Options) -> Value {
    if !spec.network.starts_with(NETWORK_PREFIX) || options.space_name.is_empty() {
        return Value::Null;
    }
    json!({"EndpointsConfig": {&spec.network: {"Aliases": [options.space_name]}}})
}

/// Builds an object without the empty values, which would override the image's defaults. For example, `Entrypoint: []`
/// disables the entry point.
pub(crate) fn object<const COUNT: usize>(fields: [(&str, Value); COUNT]) -> Value {
    let is_set = |value: &Value| match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(_) => true,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    };

    let set = fields.into_iter().filter(|(_, value)| is_set(value));
    set.map(|(name, value)| (name.to_owned(), value)).collect::<Map<_, _>>().into()
}

/// The server's side of a published port. An empty port lets the runtime choose.
fn host_binding(port: &PortRule) -> Value {
    let mut binding = json!({"HostPort": port.host.as_ref().map(range_text).unwrap_or_default()});
    if let Some(ip) = port.ip {
        binding["HostIp"] = json!(ip.to_string());
    }
    binding
}

fn container_port(port: &PortRule) -> String {
    match port.protocol {
        Protocol::Tcp => format!("{}/tcp", port.container),
        Protocol::Udp => format!("{}/udp", port.container),
    }
}

fn device(device: &Device) -> Value {
    json!({"PathOnHost": device.host, "PathInContainer": device.container, "CgroupPermissions": "rwm"})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::templates::port_rules;

    #[test]
    fn only_the_restart_policy_is_forced() {
        let spec = ContainerSpec { image: "php".to_owned(), ..ContainerSpec::default() };
        let expected = json!({"Image": "php", "HostConfig": {"RestartPolicy": {"Name": "no"}}});
        assert_eq!(body(&spec, &Options::default(), &[], false, json!({})), expected);
    }

    #[test]
    fn several_ports_may_lead_to_one() {
        let ports =
            ["53:53/udp", "5353:53/udp", "53:53", "127.0.0.1::53"].map(|text| port_rules(text).unwrap()).concat();
        let body = body(&ContainerSpec::default(), &Options::default(), &ports, false, json!({}));
        let bindings = &body["HostConfig"]["PortBindings"];
        assert_eq!(bindings["53/udp"], json!([{"HostPort": "53"}, {"HostPort": "5353"}]));
        assert_eq!(bindings["53/tcp"], json!([{"HostPort": "53"}, {"HostPort": "", "HostIp": "127.0.0.1"}]));
        assert_eq!(body["ExposedPorts"], json!({"53/udp": {}, "53/tcp": {}}));
    }

    #[test]
    fn entrypoint_and_command_are_separate() {
        let words = |words: &[&str]| words.iter().map(|&word| word.to_owned()).collect::<Vec<_>>();
        let spec =
            ContainerSpec { entrypoint: words(&["/bin/sh"]), command: words(&["-c", "a"]), ..Default::default() };
        let body = body(&spec, &Options::default(), &[], false, json!({}));
        assert_eq!((&body["Entrypoint"], &body["Cmd"]), (&json!(["/bin/sh"]), &json!(["-c", "a"])));
    }
}
