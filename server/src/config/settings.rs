//! The table of settings.

/// A configuration key, with its environment variable.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// Its dotted path in the file.
    pub path: &'static str,
    /// The variable that overrides it.
    pub variable: &'static str,
    /// A short description. A default is given in parentheses at the end.
    pub help: &'static str,
    pub(super) kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Text,
    Flag,
    List,
    /// A string or a list of strings.
    Texts,
    Number,
    /// Read as a list of `name=text`, like the variable.
    Table,
}

macro_rules! settings {
    ($($path:literal $variable:literal $kind:ident $help:literal),+ $(,)?) => {
        &[$(Setting { path: $path, variable: $variable, help: $help, kind: Kind::$kind }),+]
    };
}

/// The settings that can be given in the file or by an environment variable.
pub const SETTINGS: &[Setting] = settings![
    "server.listen" "KNOT_LISTEN" Text "where the HTTP API listens (127.0.0.1:3000)",
    "server.url" "KNOT_URL" Text "public URL",
    "server.zone" "KNOT_ZONE" Text "zone (host name)",
    "server.name" "KNOT_NAME" Text "server name (host name)",
    "server.data_dir" "KNOT_DATA_DIR" Text "data folder (./knot-data)",
    "server.log" "KNOT_LOG" Text "\"text\" or \"json\"",
    "server.history" "KNOT_HISTORY" Text "how long earlier versions and deleted documents are kept, or \"forever\" (30d)",
    "server.collection_history" "KNOT_COLLECTION_HISTORY" Table "the same by collection: a table, or jobs=1h,contracts=forever in the variable (none)",
    "server.trusted_proxies" "KNOT_TRUSTED_PROXIES" List "proxies trusted for X-Forwarded-For (none)",
    "server.accounts.argon2_memory_kib" "KNOT_ACCOUNTS_ARGON2_MEMORY_KIB" Number "Argon2 memory in KiB (47104)",
    "server.accounts.argon2_passes" "KNOT_ACCOUNTS_ARGON2_PASSES" Number "Argon2 passes (1)",
    "server.accounts.reveal_tokens" "KNOT_ACCOUNTS_REVEAL_TOKENS" Flag "let users reveal tokens with their password (false)",
    "server.accounts.login_history" "KNOT_ACCOUNTS_LOGIN_HISTORY" Text "how long the audit log keeps logins (as history)",
    "server.spaces.runtime" "KNOT_SPACES_RUNTIME" Text "container runtime: \"auto\", \"none\" or a socket's path (auto)",
    "server.timezone" "KNOT_TIMEZONE" Text "the time zone that templates see as .server.timezone (the machine's)",
    "server.wildcard_domain" "KNOT_WILDCARD_DOMAIN" Text "the domain that templates see as .server.wildcard_domain, as *.spaces.example.com (none)",
    "server.base_image.registry_url" "KNOT_BASE_IMAGE_REGISTRY" Text "the registry that templates see as .server.base_image_registry (docker.io)",
    "server.tls.cert_file" "KNOT_TLS_CERT_FILE" Text "certificate chain, PEM (self-signed)",
    "server.tls.key_file" "KNOT_TLS_KEY_FILE" Text "its private key, PEM",
    "server.tls.use_tls" "KNOT_TLS_USE_TLS" Flag "TLS on the HTTP API (true, false on loopback)",
    "server.cluster.name" "KNOT_CLUSTER_NAME" Text "the cluster's name (knot)",
    "server.cluster.advertise_addr" "KNOT_CLUSTER_ADVERTISE_ADDR" Texts "the address other servers use, or several",
    "server.cluster.bind_addr" "KNOT_CLUSTER_BIND_ADDR" Text "where TCP and UDP are bound (0.0.0.0:3100, or [::]:3100 with IPv6)",
    "server.cluster.key" "KNOT_CLUSTER_KEY" Text "the shared key, from `knot genkey`",
    "server.cluster.keys" "KNOT_CLUSTER_KEYS" List "replaces key during a rotation, primary first",
    "server.cluster.peers" "KNOT_CLUSTER_PEERS" List "seed servers, comma-separated",
    "server.cluster.compression" "KNOT_CLUSTER_COMPRESSION" Flag "compress between servers (true)",
    "server.cluster.failed_retention" "KNOT_CLUSTER_FAILED_RETENTION" Text "how long failed servers are kept (72h)",
    "server.cluster.allow_leaf_nodes" "KNOT_CLUSTER_ALLOW_LEAF_NODES" Flag "accept leaves (true)",
    "server.cluster.tls.ca_file" "KNOT_CLUSTER_TLS_CA_FILE" Text "authorities to trust at wss:// addresses, PEM",
    "server.cluster.tls.pins" "KNOT_CLUSTER_TLS_PINS" List "SHA-256 of the only certificates to trust there",
    "server.cluster.tls.skip_verify" "KNOT_CLUSTER_TLS_SKIP_VERIFY" Flag "trust any certificate there (false)",
    "server.shutdown_delay" "KNOT_SHUTDOWN_DELAY" Text "how long /readyz fails before the server stops (0s)",
    "server.origin.server" "KNOT_ORIGIN_SERVER" Text "a cluster server's URL; makes this server a leaf",
    "server.origin.token" "KNOT_ORIGIN_TOKEN" Text "your API token there",
    "server.origin.collections" "KNOT_ORIGIN_COLLECTIONS" List "collections to sync, such as settings,inventory.* (none)",
    "server.origin.offline_login" "KNOT_ORIGIN_OFFLINE_LOGIN" Text "how long logins work after the last contact (14d)",
    "server.origin.tls.ca_file" "KNOT_ORIGIN_TLS_CA_FILE" Text "extra authorities to trust, PEM",
    "server.origin.tls.pins" "KNOT_ORIGIN_TLS_PINS" List "SHA-256 of the only certificates to trust",
    "server.coordinator" "KNOT_COORDINATOR" Flag "may run tasks for the cluster, such as backups (true)",
    "server.backup.dir" "KNOT_BACKUP_DIR" Text "folder of scheduled backups (none)",
    "server.backup.interval" "KNOT_BACKUP_INTERVAL" Text "time between backups (24h)",
    "server.backup.keep" "KNOT_BACKUP_KEEP" Number "backups to keep (7)",
    "server.backup.passphrase_file" "KNOT_BACKUP_PASSPHRASE_FILE" Text "encrypts backups (none)",
    "server.tls.shared" "KNOT_TLS_SHARED" Flag "use one certificate for the cluster (false)",
    "server.cors_origins" "KNOT_CORS_ORIGINS" List "origins whose scripts may call the API with a bearer token (none)",
    "server.expire_by_clock" "KNOT_EXPIRE_BY_CLOCK" Flag "let a time to live also run while servers are down, by their wall clocks (false)",
    "server.backup.command" "KNOT_BACKUP_COMMAND" Text "shell command that receives each scheduled backup on its standard input (none)",
];
