//! `knot backup restore`: values into a running server, or everything into a new data folder.

use clap::{ArgGroup, Args};
use knot_domain::accounts::{is_portable, portable_value};
use knot_domain::backup::{BackupError, Manifest, is_global, is_operational};
use knot_domain::collections::is_settings;
use knot_engine::archive::{ArchiveEntry, ClusterIdentity};
use knot_engine::documents::{DocumentId, Scope};
use knot_engine::{ClusterId, Wall};
use knot_formats::timestamp::rfc3339;
use knot_node::storage;
use serde_json::json;

use super::access::{Access, Consent};
use super::files::{Source, ensure_complete, failure, next_document, value_of, warn_of_other_zones};
use super::preview::Preview;
use super::remote::Remote;
use crate::cli::client::ClientArgs;
use crate::cli::error::CliError;
use crate::cli::output::{print, printable};
use crate::config::{ClusterConfig, Settings};

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("what").required(true)))]
pub(in crate::cli) struct RestoreArgs {
    #[command(flatten)]
    source: Source,
    /// Write one document to a running server
    #[arg(long, group = "what", value_name = "COLLECTION/KEY")]
    document: Option<String>,
    /// Write one collection
    #[arg(long, group = "what", value_name = "NAME")]
    collection: Option<String>,
    /// Write all documents, settings, accounts and templates
    #[arg(long, group = "what")]
    all: bool,
    /// Fill an unused data folder for a cluster with a new name or key
    #[arg(long, group = "what")]
    new_cluster: bool,
    /// Fill an unused data folder for a replacement server
    #[arg(long, group = "what")]
    same_cluster: bool,
    /// With --new-cluster: leave out the global documents, which another zone's backup provides
    #[arg(long, conflicts_with_all = ["document", "collection", "all", "same_cluster"])]
    zone_only: bool,
    /// Use this zone's documents
    #[arg(long, conflicts_with_all = ["all", "new_cluster", "same_cluster"])]
    zone: Option<String>,
    /// List the writes only
    #[arg(long, conflicts_with_all = ["new_cluster", "same_cluster"])]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) fn run(args: RestoreArgs) -> Result<(), CliError> {
    if args.new_cluster || args.same_cluster { fill_folder(args) } else { write_values(args) }
}

fn write_values(args: RestoreArgs) -> Result<(), CliError> {
    let RestoreArgs { mut source, document, collection, zone, .. } = args;
    let scope = zone.map_or(Scope::Global, |zone| Scope::Zone(zone.into()));
    let (collection, key) = match document.as_deref().map(|name| name.split_once('/')) {
        Some(Some((collection, key))) => (Some(collection), Some(key)),
        Some(None) => return Err(usage("name the document as COLLECTION/KEY")),
        None => (collection.as_deref(), None),
    };
    let is_selected = |id: &DocumentId| match collection {
        Some(name) => *id.scope() == scope && id.collection() == name && key.is_none_or(|key| id.key() == key),
        None => is_portable(id) || is_settings(id),
    };
    if source.can_reopen() {
        source.open()?.copy(&mut std::io::sink(), None).map_err(failure)?;
    }
    let (mut backup, remote) = (source.open()?, Remote::new(&args.client)?);
    let preview = args.dry_run.then(|| Preview::fetch(&remote, is_selected)).transpose()?;
    let mut upload = remote.upload(args.dry_run);
    let (mut is_found, mut elsewhere) = (args.all, None);
    let mut saved_access: Option<Access> = None;
    let partial = |error| failure(format!("{error}; earlier documents may have been written"));
    while let Some(document) = next_document(&mut backup).map_err(partial)? {
        let id = document.id();
        if !is_selected(id) {
            continue;
        }
        let Some(value) = portable_value(id, value_of(&document)?) else { continue };
        is_found = true;
        if Access::depends_on(id) {
            saved_access.get_or_insert_default().insert(id, &value);
        }
        match &preview {
            _ if !id.scope().is_held_in(&remote.zone) => elsewhere = Some(id.scope().clone()),
            Some(preview) => preview.report(&mut upload, id, &value, document.ttl())?,
            None => upload.push_expiring(id, Some(&value), document.ttl())?,
        }
    }
    ensure_complete(&backup).unwrap_or_else(|error| eprintln!("warning: {error}"));
    if args.all {
        let remedy = "restore their own backups on a server in each; the last restore decides the global documents";
        warn_of_other_zones("the backup", backup.manifest(), remedy);
    }
    if !is_found {
        let (name, zone) = (document.as_deref().or(collection).unwrap_or_default(), &backup.manifest().zone);
        let text = format!("the backup has no {scope}/{name}; it holds global documents and those of --zone {zone}");
        return Err(CliError::Absent(printable(&text)));
    }
    if let Some(saved) = saved_access {
        // The upload holds back accounts and templates until it finishes.
        upload.flush()?;
        let before = remote.access()?;
        let unchanged = "accounts and templates were not restored";
        before.lockout(&before.overlaid(saved)).confirm(args.consent, args.dry_run, unchanged)?;
    }
    upload.finish()?;
    let Some(scope) = elsewhere else { return Ok(()) };
    Err(failure(format!("skipped the documents of {scope}; repeat the command with a --server in that zone")))
}

fn fill_folder(mut args: RestoreArgs) -> Result<(), CliError> {
    let Settings { config, host_defaults, .. } = Settings::load(args.client.config.as_deref())?;
    if config.origin.is_some() {
        return Err(usage("this is the configuration of a leaf; restore on a cluster server"));
    }
    if args.client.server.as_ref().is_some_and(|url| !url.is_empty())
        && args.client.config.is_none()
        && args.client.data_dir.is_none()
    {
        return Err(usage("this restore fills a local folder, not a --server: pass --config or --data-dir"));
    }
    let data_dir = args.client.data_dir.unwrap_or(config.data_dir);
    let mut backup = args.source.open()?;
    let manifest = backup.manifest().clone();
    let mut first = backup.next_entry().map_err(failure)?;
    let Some(ArchiveEntry::Cluster(old)) = first else { return Err(failure("the backup names no cluster")) };
    let cluster = match (&config.cluster, args.same_cluster) {
        (Some(cluster), true) if cluster.name != manifest.cluster_name && !manifest.cluster_name.is_empty() => {
            return Err(usage(&format!(
                "the backup belongs to cluster `{}`, not `{}`",
                manifest.cluster_name, cluster.name
            )));
        }
        (_, true) => old,
        (Some(cluster), false) => configured_identity(cluster, &manifest)?,
        (None, false) => random_identity()?,
    };
    // Without a configured zone, the server takes the zone of its data.
    let foreign =
        (!host_defaults.zone && config.zone != manifest.zone).then(|| Scope::Zone(manifest.zone.as_str().into()));
    let mut mark = (args.same_cluster && config.cluster.is_some()).then(ArchiveEntry::replacement);
    let mut documents = 0_u64;
    let next = || {
        let entry = match first.take().or_else(|| mark.take()) {
            Some(entry) => Some(entry),
            None => backup.next_entry()?,
        };
        if let Some(ArchiveEntry::Document(document)) = &entry
            && Some(document.id().scope()) == foreign.as_ref()
        {
            return Err(BackupError::OtherZone(manifest.zone.clone()));
        }
        if entry
            .as_ref()
            .is_some_and(|entry| args.new_cluster && is_operational(entry) || args.zone_only && is_global(entry))
        {
            return Ok(Some(Vec::new()));
        }
        documents += u64::from(matches!(&entry, Some(ArchiveEntry::Document(document)) if !document.is_deleted()));
        Ok(entry.map(|entry| entry.into_writes(&cluster)))
    };
    storage::restore(&data_dir, next).map_err(failure)?;
    ensure_complete(&backup).unwrap_or_else(|error| eprintln!("warning: {error}"));
    if args.same_cluster {
        warn_of_other_zones("the backup", &manifest, "their documents stay on their own servers");
    } else if args.zone_only {
        eprintln!("warning: left out the global documents; restore another zone's backup without --zone-only");
    } else {
        let remedy = format!(
            "restore their own backups with --zone-only, or any global change in them after {} returns too",
            rfc3339(Wall(manifest.created_ms))
        );
        warn_of_other_zones("the backup", &manifest, &remedy);
    }
    let (data_dir, id) = (data_dir.display().to_string(), cluster.id.to_string());
    if args.client.json {
        return print(json!({
            "documents": documents, "data_dir": data_dir, "cluster": id, "zone": manifest.zone,
            "other_zones": manifest.other_zones,
        }));
    }
    print(format_args!("restored {documents} documents to {data_dir} for cluster {id}; start the server now"))
}

/// Empty servers derive the same identity, so the new cluster can start in any order.
fn configured_identity(config: &ClusterConfig, old: &Manifest) -> Result<ClusterIdentity, CliError> {
    let key = config.keys.first();
    let new = ClusterIdentity { id: key.cluster_id(&config.name), secret: key.replication_secret(&config.name) };
    let shares_key = config.keys.iter().any(|key| old.key_ids.contains(&key.id().to_string()));
    if new.id.to_string() == old.cluster || shares_key && config.name == old.cluster_name {
        return Err(usage(
            "this configuration would merge with the old cluster: set another `name` in [server.cluster] on all new servers, or pass --same-cluster to replace one server",
        ));
    }
    if !shares_key && !old.key_ids.is_empty() {
        eprintln!("warning: records sealed with the old cluster key stay unreadable unless `keys` includes it");
    }
    Ok(new)
}

fn random_identity() -> Result<ClusterIdentity, CliError> {
    let mut identity = ClusterIdentity { id: ClusterId([0; 16]), secret: [0; 32] };
    getrandom::fill(&mut identity.id.0)?;
    getrandom::fill(&mut identity.secret)?;
    Ok(identity)
}

fn usage(text: &str) -> CliError {
    CliError::Usage(printable(text))
}
