use std::collections::BTreeMap;

use super::*;

fn parse(text: &str) -> Result<Settings, ConfigError> {
    parse_with(text, &[])
}

fn parse_with(text: &str, variables: &[(&str, &str)]) -> Result<Settings, ConfigError> {
    let variables = variables.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
    Settings::parse(Some((Path::new("knot.toml"), text)), &variables, "box")
}

fn refusal(text: &str) -> String {
    parse(text).expect_err("it should be refused").to_string()
}

fn direct(host: &str, port: u16) -> Endpoint {
    Endpoint::Direct(HostPort::new(host, port))
}

/// Verbatim from the cluster page.
const SEED: &str = "[server]
zone = 'au'

[server.cluster]
advertise_addr = 'knot1.internal:3100'
bind_addr = '0.0.0.0:3100'
key = 'NDJuIFxrRbWLp6tKhVzyqNs5H5fCK1Cl'
peers = ['knot1.internal:3100', 'knot2.internal:3100', 'knot3.internal:3100']
compression = true
";

#[test]
fn the_cluster_page_example_parses_as_it_stands() {
    let config = parse(SEED).expect("it is the documented example").config;
    let cluster = config.cluster.expect("it has a key");
    assert_eq!(config.zone, "au");
    assert_eq!(config.name, "box");
    assert_eq!(cluster.name, "knot");
    assert!(*cluster.keys.first() == ClusterKey::new("NDJuIFxrRbWLp6tKhVzyqNs5H5fCK1Cl").expect("32 characters"));
    assert_eq!(cluster.advertise_addr, [direct("knot1.internal", 3100)]);
    assert_eq!(cluster.bind_addr, Some(HostPort::new("0.0.0.0", 3100)));
    assert_eq!(cluster.peers.len(), 3);
    assert!(cluster.compression && cluster.allow_leaf_nodes);
    assert_eq!(cluster.failed_retention, Duration::from_secs(72 * 3600));
}

#[test]
fn default_is_standalone_on_loopback() {
    let loaded = Settings::parse(None, &BTreeMap::new(), "box").expect("nothing can be wrong");
    assert_eq!(loaded.config.listen.to_string(), "127.0.0.1:3000");
    assert_eq!(loaded.config.data_dir, Path::new("knot-data"));
    assert_eq!(loaded.config.tls, None);
    assert_eq!(loaded.config.cluster, None);
    assert_eq!(loaded.config.url_at("box"), "http://127.0.0.1:3000");
    assert_eq!(loaded.source, None);
}

#[test]
fn every_setting_is_taken() {
    let text = "[server]\nlisten = '[::]:4000'\nurl = 'https://knot.internal/'\nzone = 'gb'\nname = 'one'
data_dir = '~/data'\nlog = 'json'\n[server.tls]\ncert_file = 'c.pem'\nkey_file = 'k.pem'\nuse_tls = true
[server.cluster]\nname = 'prod'\nkey = 'NDJuIFxrRbWLp6tKhVzyqNs5H5fCK1Cl'\nbind_addr = '[::1]:3101'
peers = ['[::1]']\ncompression = false\nfailed_retention = '1h'\nallow_leaf_nodes = false\n";
    let config = parse_with(text, &[("HOME", "/home/u")]).expect("all of it exists").config;
    assert_eq!(config.listen, HostPort::new("::", 4000));
    assert_eq!(config.url_at("x"), "https://knot.internal");
    assert_eq!(config.data_dir, Path::new("/home/u/data"));
    assert_eq!(config.log, LogFormat::Json);
    assert_eq!(config.tls, Some(TlsConfig::Files { cert: "c.pem".into(), key: "k.pem".into() }));
    let cluster = config.cluster.expect("it has a key");
    assert_eq!(cluster.peers, [direct("::1", 3100)]);
    assert_eq!(cluster.failed_retention, Duration::from_secs(3600));
    assert!(!cluster.compression && !cluster.allow_leaf_nodes);
    assert!(cluster.advertise_addr.is_empty());
}

#[test]
fn the_document_cache_is_configurable() {
    let sizes = |limits: knot_engine::Limits| (limits.document_cache_bytes, limits.log_cache_bytes);
    assert_eq!(sizes(parse("").unwrap().engine_limits()), sizes(knot_engine::Limits::default()));

    let text = "[server]\ndocument_cache_mib = 96";
    assert_eq!(sizes(parse(text).unwrap().engine_limits()), (96 << 20, 8 << 20));
    let overridden = parse_with(text, &[("KNOT_DOCUMENT_CACHE_MIB", "3")]).unwrap();
    assert_eq!(sizes(overridden.engine_limits()), (3 << 20, 4 << 20));

    for size in [-1, 2, 65_537] {
        assert!(refusal(&format!("[server]\ndocument_cache_mib = {size}")).contains("must be 3 to 65536"));
    }
}

#[test]
fn template_variables_are_configurable() {
    let text = "[server]\ntimezone = 'europe/berlin'\nwildcard_domain = '*.spaces.example.com'
[server.base_image]\nregistry_url = 'registry.example:5000/base'";
    let told = parse(text).expect("valid").config.server_variables;
    assert_eq!(told.timezone, "Europe/Berlin");
    assert_eq!(told.wildcard_domain, ".spaces.example.com");
    assert_eq!(told.base_image_registry, "registry.example:5000/base");
    assert!(refusal("[server]\ntimezone = 'Europe/Berln'").contains("such as Europe/Berlin"));
}

#[test]
fn tls_is_on_unless_only_this_machine_can_listen() {
    let tls = |text| parse(text).expect("valid").config.tls;
    assert_eq!(tls("[server]\nlisten = '0.0.0.0:3000'"), Some(TlsConfig::SelfSigned));
    assert_eq!(tls("[server]\nlisten = 'localhost:3000'"), None);
    assert_eq!(tls("[server]\nlisten = '0.0.0.0:3000'\n[server.tls]\nuse_tls = false"), None);
    assert_eq!(tls("[server.tls]\nuse_tls = true"), Some(TlsConfig::SelfSigned));
    let loaded = parse("[server.tls]\ncert_file = 'c'\nkey_file = 'k'").expect("valid");
    assert!(loaded.config.tls.is_none() && loaded.warnings.len() == 1);
}

#[test]
fn all_unknown_keys_are_named_at_once_without_their_values() {
    let message =
        refusal("[server]\nzoen = 'au'\nlisten = 1\n[server.mysql]\nuser = 'a'\n[agent]\n[server.tls]\npassword = 'x'");
    assert_eq!(
        message,
        "knot.toml has 4 unknown keys:\n  \
         line 2: `zoen`: unknown key in [server]; did you mean `zone`?\n  \
         line 4: `mysql`: unknown key in [server]; see `knot server --help` for the valid keys in [server]\n  \
         line 6: `agent`: unknown key at the top; see `knot server --help` for the valid keys at the top\n  \
         line 8: `password`: unknown key in [server.tls]; see `knot server --help` for the valid keys in [server.tls]"
    );
}

#[test]
fn a_misspelt_key_is_shown_with_its_line_and_the_nearest_one() {
    let message = refusal("[server]\nzone = 'au'\n\n[server.cluster]\nadverise_addr = 'knot1:3100'\n");
    assert_eq!(
        message,
        "knot.toml:5:1: `adverise_addr`: unknown key in [server.cluster]\n  \
           |\n\
         5 | adverise_addr = 'knot1:3100'\n  \
           | ^^^^^^^^^^^^^\n  \
           = did you mean `advertise_addr`?"
    );
    assert!(refusal("[server.clutser]\nkey = 'x'").contains("did you mean `cluster`?"));
    assert!(refusal("[sever]\nzone = 'x'").contains("did you mean `server`?"));
    assert!(refusal("[server]\npeers = []").contains("did you mean `server.cluster.peers`?"));
    assert!(refusal("[server]\ncolour = 1").contains("knot server --help"));
}

#[test]
fn wrong_values_and_types_are_shown_with_their_line() {
    let key = "key = 'NDJuIFxrRbWLp6tKhVzyqNs5H5fCK1Cl'";
    for (text, place, expected) in [
        ("[server]\nzone = 5".to_owned(), "knot.toml:2:8: `zone`", "must be a string, found an integer"),
        ("[server]\nzone = 'a b'".to_owned(), "knot.toml:2:8: `zone`", "letters"),
        ("[server]\nlog = 'xml'".to_owned(), "knot.toml:2:7: `log`", "\"text\" or \"json\""),
        ("[server]\nurl = 'knot'".to_owned(), "knot.toml:2:7: `url`", "has no scheme"),
        ("[server]\nlisten = 'x:99999'".to_owned(), "knot.toml:2:10: `listen`", "not a port"),
        ("[server.tls]\nuse_tls = 'yes'".to_owned(), "knot.toml:2:11: `use_tls`", "true or false, found a string"),
        ("[server.tls]\ncert_file = 'c'".to_owned(), "knot.toml:2:13: `cert_file`", "key_file"),
        ("[server.cluster]\nkey = 'short'".to_owned(), "knot.toml:2:7: `key`", "has 5 bytes"),
        (format!("[server.cluster]\n{key}\nfailed_retention = '72'"), "knot.toml:3:20:", "not a duration"),
        (format!("[server.cluster]\n{key}\npeers = ['a', 'b c']"), "knot.toml:3:15: `peers`", "not an address"),
        (format!("[server.cluster]\n{key}\npeers = 'a'"), "knot.toml:3:9: `peers`", "list of strings, found a string"),
        ("server = 1".to_owned(), "knot.toml:1:1: `server`", "must be a table"),
        ("[server\n".to_owned(), "knot.toml:1:8: ", "table"),
        ("[server]\nzone = 'a'\nzone = 'b'".to_owned(), "knot.toml:3:1: ", "duplicate key"),
    ] {
        let message = refusal(&text);
        assert!(message.starts_with(place) && message.contains(expected), "{text:?} gave\n{message}");
    }
}

#[test]
fn missing_key_suggests_genkey() {
    let message = refusal("[server.cluster]\npeers = ['knot1:3100']");
    assert!(message.starts_with("knot.toml:2:9: `peers`") && message.contains("knot genkey"), "{message}");
    assert!(refusal("[server.cluster]\nbind_addr = '0.0.0.0'").contains("knot genkey"));
    assert_eq!(parse("[server.cluster]\npeers = []").expect("nothing is asked for").config.cluster, None);
}

/// Verbatim from the cluster page.
const SEED_HTTPS: &str = "[server]
zone = 'au'

[server.cluster]
advertise_addr = 'wss://knot1.internal/'
key = 'NDJuIFxrRbWLp6tKhVzyqNs5H5fCK1Cl'
peers = ['wss://knot1.internal', 'wss://knot2.internal', 'wss://knot3.internal']
";

const KEY: &str = "[server.cluster]\nkey = 'NDJuIFxrRbWLp6tKhVzyqNs5H5fCK1Cl'\n";

fn cluster_of(lines: &str) -> ClusterConfig {
    parse(&format!("{KEY}{lines}")).expect("valid").config.cluster.expect("it has a key")
}

#[test]
fn the_https_example_of_the_cluster_page_is_understood() {
    let loaded = parse(SEED_HTTPS).expect("it is as the page shows it");
    let cluster = loaded.config.cluster.expect("it has a key");
    let [Endpoint::WebSocket(url)] = &cluster.advertise_addr[..] else { panic!("{:?}", cluster.advertise_addr) };
    assert_eq!((url.host.host(), url.host.port(), url.prefix.as_str()), ("knot1.internal", 443, ""));
    assert_eq!(cluster.bind_addr, None, "others come by WebSocket alone");
    assert_eq!(cluster.peers.len(), 3);
    assert_eq!(cluster.trust, Trust::default());
    let [warning] = &loaded.warnings[..] else { panic!("{:?}", loaded.warnings) };
    assert!(warning.contains("127.0.0.1:3000 only") && warning.contains("`listen`"), "{warning}");
}

#[test]
fn a_server_may_be_reached_both_ways() {
    let both = cluster_of("advertise_addr = ['knot1.internal', 'https://knot1.internal/gate/']");
    assert_eq!(both.advertise_addr[0], direct("knot1.internal", 3100));
    assert_eq!(both.advertise_addr[1].to_string(), "wss://knot1.internal/gate");
    assert_eq!(both.bind_addr, Some(HostPort::new("0.0.0.0", CLUSTER_PORT)));
    let bound = cluster_of("advertise_addr = 'wss://a'\nbind_addr = '10.0.0.1'");
    assert_eq!(bound.bind_addr, Some(HostPort::new("10.0.0.1", CLUSTER_PORT)), "as it was asked for");
    let five = refusal(&format!("{KEY}advertise_addr = ['a', 'b', 'c', 'd', 'e']"));
    assert!(five.contains("more than 4 addresses"), "{five}");
}

#[test]
fn absences_and_catch_up_have_no_limit_unless_one_is_set() {
    let limits = |lines: &str| {
        let loaded = parse(&format!("{KEY}{lines}")).expect("valid");
        (loaded.config.retention.retire_after.map(|after| after.as_secs()), loaded.catch_up_kbps)
    };
    assert_eq!(["", "retire_after = 'never'"].map(limits), [(None, None); 2]);
    assert_eq!(limits("retire_after = '2h'\ncatch_up_kbps = 800"), (Some(7_200), Some(800)));
    assert!(refusal(&format!("{KEY}retire_after = '0s'")).contains("never"));
    assert!(refusal(&format!("{KEY}catch_up_kbps = 0")).contains("64"));
}

#[test]
fn trust_settings_are_validated() {
    let pins = format!("[server.cluster.tls]\npins = ['{}', '{}']", "ab:".repeat(31) + "AB", "0".repeat(64));
    let trust = cluster_of(&pins).trust;
    assert_eq!(trust.pins, ["AB:".repeat(31) + "AB", "00:".repeat(31) + "00"]);
    assert!(refusal(&format!("{KEY}[server.cluster.tls]\npins = ['AB:CD']")).contains("64 hexadecimal digits"));
    let trust = cluster_of("[server.cluster.tls]\nca_file = '/etc/knot/ca.pem'").trust;
    assert_eq!((trust.ca_file, trust.skip_verify), (Some("/etc/knot/ca.pem".into()), false));
    let void = refusal(&format!("{KEY}[server.cluster.tls]\nca_file = 'ca.pem'\nskip_verify = true"));
    assert!(void.contains("`skip_verify`") && void.contains("remove one or the other"), "{void}");
}

#[test]
fn variables_win_over_the_file_and_are_named_when_wrong() {
    let loaded = parse_with(
        SEED,
        &[
            ("KNOT_ZONE", "gb"),
            ("KNOT_CLUSTER_PEERS", "a:1, b:2,"),
            ("KNOT_CLUSTER_COMPRESSION", "false"),
            ("KNOT_TOKEN", "secret"),
        ],
    )
    .expect("valid");
    let cluster = loaded.config.cluster.expect("it has a key");
    assert_eq!(loaded.config.zone, "gb");
    assert_eq!(cluster.peers, [direct("a", 1), direct("b", 2)]);
    assert!(!cluster.compression);
    assert!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);

    let error = parse_with("", &[("KNOT_CLUSTER_KEY", "short")]).expect_err("too short").to_string();
    assert!(error.starts_with("variable KNOT_CLUSTER_KEY: "), "{error}");
    let error = parse_with("", &[("KNOT_CLUSTER_COMPRESSION", "maybe")]).expect_err("no flag").to_string();
    assert!(error.contains("KNOT_CLUSTER_COMPRESSION"), "{error}");
}

#[test]
fn a_variable_that_knot_does_not_read_is_a_warning() {
    let loaded = parse_with("", &[("KNOT_CLUSTER_KEE", "x"), ("KNOT_BUILD_FARM_RUNNER_ID", "y")]).expect("valid");
    let [stranger, misspelt] = loaded.warnings.as_slice() else { panic!("{:?}", loaded.warnings) };
    assert_eq!(misspelt, "unknown variable KNOT_CLUSTER_KEE: did you mean KNOT_CLUSTER_KEY?");
    assert!(stranger.starts_with("unknown variable KNOT_BUILD_FARM_RUNNER_ID: "), "{stranger}");
    // Kubernetes service links.
    let links = [
        ("KNOT_SERVICE_HOST", "10.0.0.1"),
        ("KNOT_SERVICE_PORT_HTTP", "3000"),
        ("KNOT_PORT", "tcp://10.0.0.1:3000"),
        ("KNOT_PORT_3000_TCP_ADDR", "10.0.0.1"),
    ];
    assert!(parse_with("", &links).expect("valid").warnings.is_empty());
}

#[test]
fn a_variable_may_have_quotes_and_white_space_around_its_value() {
    let key = "NDJuIFxrRbWLp6tKhVzyqNs5H5fCK1Cl";
    let variables = [
        ("KNOT_ZONE", "\"gb\""),
        ("KNOT_LISTEN", " '127.0.0.1:4000' "),
        ("KNOT_CLUSTER_KEY", &format!("{key}\n")),
        ("KNOT_CLUSTER_COMPRESSION", "False\r\n"),
        ("KNOT_CLUSTER_PEERS", "['a:1', \"b:2\"]"),
        ("KNOT_CLUSTER_ADVERTISE_ADDR", "[fd00::2]"),
        ("KNOT_ACCOUNTS_ARGON2_PASSES", "\"2\""),
    ];
    let config = parse_with("", &variables).expect("valid").config;
    assert_eq!((config.zone.as_str(), config.listen.port(), config.password_cost.passes), ("gb", 4000, 2));
    let cluster = config.cluster.expect("it has a key");
    assert!(*cluster.keys.first() == ClusterKey::new(key).expect("32 characters") && !cluster.compression);
    assert_eq!(cluster.peers, [direct("a", 1), direct("b", 2)]);
    assert_eq!(cluster.advertise_addr, [direct("fd00::2", 3100)]);
}

#[test]
fn a_file_is_read_however_an_editor_saved_it() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("knot.toml");
    let read = |bytes: &[u8]| {
        std::fs::write(&path, bytes).expect("written");
        Settings::load(Some(&path)).map(|loaded| loaded.config.zone).map_err(|error| error.to_string())
    };
    let text = "# Zoë\n[server]\nzone = \"au\"\n";
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let saved = [
        text.as_bytes().to_vec(),
        text.replace('\n', "\r\n").into_bytes(),
        text.replace('\n', "\r").into_bytes(),
        [b"\xEF\xBB\xBF", text.as_bytes()].concat(),
        [b"\xFF\xFE", utf16.as_slice()].concat(),
        text.replace("\nzone = ", "\n\tzone\t=\t").into_bytes(),
    ];
    for bytes in saved {
        assert_eq!(read(&bytes), Ok("au".to_owned()), "{bytes:?}");
    }
    let error = read(b"# Zo\xEB\n[server]\n").expect_err("a code page cannot be told");
    assert!(error.contains("knot.toml: line 1") && error.contains("save it as UTF-8"), "{error}");
}

#[test]
fn a_typographic_character_is_named_as_the_cause() {
    for (text, expected) in [
        ("[server]\nzone = \u{201C}au\u{201D}\n", "(U+201C) is a typographic character"),
        ("[server]\nzone = 'au\u{2019}\nname = 'x'\n", "(U+2019) is a typographic character"),
        ("[server]\n\u{A0}zone = 'au'\n", "invisible character, U+00A0"),
        ("```toml\n[server]\nzone = 'au'\n```\n", "marks code in Markdown"),
    ] {
        let message = refusal(text);
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn a_file_is_looked_for_in_the_documented_order() {
    let found = candidates(Some(Path::new("/home/u")));
    let expected = ["./knot.toml", "/home/u/knot.toml", "/home/u/.config/knot/knot.toml", "/etc/knot/knot.toml"];
    assert_eq!(found, expected.map(PathBuf::from));
}

#[test]
fn a_file_that_was_named_must_be_there() {
    let error = Settings::load(Some(Path::new("/nowhere/knot.toml"))).expect_err("it is not there").to_string();
    assert!(error.starts_with("cannot read /nowhere/knot.toml: "), "{error}");
}

#[test]
fn every_setting_has_a_variable_of_its_own() {
    let variables: std::collections::BTreeSet<_> = SETTINGS.iter().map(|setting| setting.variable).collect();
    assert_eq!(variables.len(), SETTINGS.len());
}

#[test]
fn the_host_name_can_name_a_zone() {
    assert!(is_label(&host_name(), ZONE_BYTES_MAX));
}

#[test]
fn keys_replaces_key_during_rotation() {
    let (new, old) = ("0123456789abcdefghijklmnopqrstuv", "NDJuIFxrRbWLp6tKhVzyqNs5H5fCK1Cl");
    let keys = |text: &str| parse(text).map(|loaded| loaded.config.cluster.expect("it has keys").keys);
    let both = keys(&format!("[server.cluster]\nkeys = ['{new}', '{old}']\n")).expect("both are keys");
    let ids: Vec<_> = both.iter().map(ClusterKey::id).collect();
    assert_eq!(ids, [new, old].map(|text| ClusterKey::new(text).expect("a key").id()));
    let variables = [("KNOT_CLUSTER_KEYS", "0123456789abcdefghijklmnopqrstuv, NDJuIFxrRbWLp6tKhVzyqNs5H5fCK1Cl")];
    assert!(parse_with("", &variables).expect("the same").config.cluster.is_some_and(|cluster| cluster.keys == both));

    let file = tempfile::NamedTempFile::new().expect("a file");
    let from_file = format!("[server.cluster]\nkey_file = {:?}\n", file.path());
    assert!(refusal(&from_file).contains("must hold 1 to 8 keys"));
    std::fs::write(&file, format!("\u{feff}################################\r\n{new} \r\n\r\n{old}")).expect("written");
    assert!(keys(&from_file).expect("the same") == both);
    let leaf = format!("{from_file}[server.origin]\nserver = 'https://knot.example'\ntoken = 'secret'");
    assert!(refusal(&leaf).contains("a leaf cannot be a cluster member"));
    assert!(refusal(&format!("{from_file}key = '{old}'")).contains("conflicts with"));
    std::fs::write(&file, format!("{new}\nsecret")).expect("written");
    assert!(refusal(&from_file).contains(":2: ") && !refusal(&from_file).contains("secret"));

    let beside = refusal(&format!("[server.cluster]\nkey = '{old}'\nkeys = ['{new}']\n"));
    assert!(beside.contains("conflicts with `key`"), "{beside}");
    assert!(refusal("[server.cluster]\nkeys = []\n").contains("is empty"));
    let short = refusal(&format!("[server.cluster]\nkeys = ['{new}',\n 'short']\n"));
    assert!(short.contains("has 5 bytes") && short.contains(":3:"), "{short}");
    let many: Vec<String> = (0..9).map(|n| format!("'{n}123456789abcdefghijklmnopqrstuv'")).collect();
    assert!(refusal(&format!("[server.cluster]\nkeys = [{}]\n", many.join(", "))).contains("more than 8"));
}

#[test]
fn history_has_a_default_and_collections_may_have_their_own() {
    assert_eq!(parse("").unwrap().config.retention, Retention::new(HISTORY));
    let text = "[server]\nhistory = 'forever'\n[server.collection_history]\njobs = '1s'\n'app.logs' = '1h'\n";
    let retention = parse(text).unwrap().config.retention;
    let expected = [Duration::MAX, Duration::from_secs(1), Duration::from_secs(3_600)];
    assert_eq!(["users", "jobs", "app.logs"].map(|name| retention.of(name)), expected);
    let variables = [("KNOT_COLLECTION_HISTORY", "jobs=1s, app.logs = 1h"), ("KNOT_HISTORY", "forever")];
    assert_eq!(parse_with("", &variables).unwrap().config.retention, retention);
    assert!(parse_with("", &[("KNOT_COLLECTION_HISTORY", "jobs=1s,jobs=2s")]).is_err());
}

#[test]
fn documents_expire_by_the_clock_only_on_request() {
    let by_clock = |text: &str| parse(text).unwrap().config.retention.expire_by_clock;
    assert_eq!(["", "[server]\nexpire_by_clock = true"].map(by_clock), [false, true]);
}

#[test]
fn a_wrong_retention_is_refused_with_its_line() {
    for (text, words) in [
        ("[server]\nhistory = '0s'", "out of range"),
        ("[server]\nhistory = '30 days'", "as in \"30d\""),
        ("[server]\ncollection_history = '1h'", "must be a table"),
        ("[server.collection_history]\n'jobs/*' = '1h'", "not a collection name"),
        ("[server.collection_history]\napp.jobs = '1h'", "\"app.jobs\" = "),
        ("[server.accounts]\nlogin_history = '1y'", "not a retention"),
    ] {
        let refusal = refusal(text);
        assert!(refusal.contains(words) && refusal.starts_with("knot.toml:2:"), "{refusal}");
    }
}

#[test]
fn a_reload_compares_the_values_of_all_keys_but_not_their_sources() {
    let defaults = Settings::parse(None, &BTreeMap::new(), "box").unwrap();
    assert!(defaults.has_same_values(&parse_with("[server]\nzone = 'box'", &[("KNOT_UNKNOWN", "x")]).unwrap()));
    for changed in ["[server]\nzone = 'au'", "[server]\ncors_origins = ['*']"] {
        assert!(!defaults.has_same_values(&parse(changed).unwrap()), "{changed}");
    }
}

#[test]
fn a_config_alone_has_the_defaults_of_the_other_keys() {
    let defaults = parse("").unwrap();
    assert!(defaults.has_same_values(&defaults.config.clone().into()));
}
