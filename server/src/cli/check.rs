//! `knot server --check`. It writes nothing, so it can run beside the server.

use std::path::Path;

use knot_node::net::OsNetwork;
use knot_node::quiet;
use knot_node::storage::{self, ACCEPT_LOSS_NAME, FolderState, NODE_KEY_FILE};
use knot_node::tls::{CERT_FILE, KEY_FILE, TlsConfig, WARNED_BEFORE, server_tls};
use serde_json::json;

use super::error::CliError;
use super::output::{print, print_table, table};
use super::server::ServerArgs;
use crate::backups::{check_writable, read_passphrase};
use crate::config::{Config, Loaded};
use crate::run::check_addresses;
use crate::start::{StartError, covers, dialer, refuse_retired, wall};

enum Outcome {
    Passed(String),
    Warning(String),
    Failed(String),
}

pub(super) async fn run(args: &ServerArgs) -> Result<(), CliError> {
    quiet::install();
    let Loaded { config, source, warnings, .. } = Config::load(args.config.as_deref())?;
    let source = source.map_or_else(|| "no knot.toml found".to_owned(), |path| path.display().to_string());
    let mut checks = vec![("configuration", Outcome::Passed(source))];
    checks.extend(warnings.into_iter().map(|warning| ("configuration", Outcome::Warning(warning))));
    let failed = |error: StartError| Outcome::Failed(error.to_string());
    checks.push(("certificates", certificates(&config).unwrap_or_else(failed)));
    let folder = folder(&config.data_dir);
    if !matches!(folder, Ok(FolderState::InUse)) {
        let bound = check_addresses(&OsNetwork, &config).await.map_err(StartError::from);
        checks.push(("ports", bound.map_or_else(failed, |()| Outcome::Passed("free".to_owned()))));
    }
    checks.push(("data", folder.map_or_else(failed, |state| describe(&config.data_dir, state))));
    if let Some(backup) = &config.backup {
        let passphrase = backup.passphrase_file.as_deref().map(read_passphrase).transpose();
        let outcome = match passphrase.and_then(|_| check_writable(&backup.dir)) {
            Ok(()) => Outcome::Passed(backup.dir.display().to_string()),
            Err(error) => Outcome::Failed(error.to_string()),
        };
        checks.push(("backups", outcome));
    }
    report(&checks, args.json)
}

fn certificates(config: &Config) -> Result<Outcome, StartError> {
    dialer(config)?;
    let Some(tls) = &config.tls else { return Ok(Outcome::Passed("TLS is off".to_owned())) };
    if *tls == TlsConfig::SelfSigned && ![CERT_FILE, KEY_FILE].iter().all(|name| config.data_dir.join(name).exists()) {
        return Ok(Outcome::Passed("the server will generate a self-signed certificate".to_owned()));
    }
    let certificate = server_tls(tls, &config.data_dir, &[])?.certificate;
    let file = certificate.file().display();
    let left = certificate.identity().left(u64::try_from(wall().0 / 1_000).unwrap_or_default());
    let uncovered = config.url.as_ref().filter(|url| covers(&certificate, url) == Some(false));
    Ok(match (left, uncovered) {
        (Some(left), _) if left.is_zero() && config.shared_certificate && *tls == TlsConfig::SelfSigned => {
            Outcome::Warning(format!("{file} has expired, and the cluster will replace it"))
        }
        (Some(left), _) if left.is_zero() => Outcome::Failed(format!("{file} has expired")),
        (Some(left), _) if left < WARNED_BEFORE => {
            Outcome::Warning(format!("{file} expires in {} hours", left.as_secs() / 3_600))
        }
        // A proxy may serve the URL with another certificate.
        (_, Some(url)) => Outcome::Warning(format!("{file} does not cover {url}")),
        (_, None) => Outcome::Passed(file.to_string()),
    })
}

fn folder(data_dir: &Path) -> Result<FolderState, StartError> {
    refuse_retired(data_dir)?;
    let state = storage::check_folder(data_dir)?;
    if data_dir.join(NODE_KEY_FILE).exists() {
        storage::node_key(data_dir)?;
    }
    storage::read_admin_token(data_dir)?;
    Ok(state)
}

fn describe(data_dir: &Path, state: FolderState) -> Outcome {
    let path = data_dir.display();
    match state {
        FolderState::Unused => Outcome::Passed(format!("{path} has no data yet")),
        FolderState::Verified => Outcome::Passed(format!("{path} is intact")),
        FolderState::InUse => Outcome::Warning(format!("{path} is in use, so checksums and ports were not checked")),
        FolderState::LossAccepted => Outcome::Warning(format!("{path} has lost data, which {ACCEPT_LOSS_NAME} allows")),
    }
}

fn report(checks: &[(&str, Outcome)], as_json: bool) -> Result<(), CliError> {
    let is_ok = !checks.iter().any(|(_, outcome)| matches!(outcome, Outcome::Failed(_)));
    let rows = checks.iter().map(|(check, outcome)| match outcome {
        Outcome::Passed(detail) => ["ok", *check, detail.as_str()],
        Outcome::Warning(detail) => ["warning", *check, detail.as_str()],
        Outcome::Failed(detail) => ["error", *check, detail.as_str()],
    });
    if as_json {
        let rows = rows.map(|[status, check, detail]| json!({"check": check, "status": status, "detail": detail}));
        print(json!({"ok": is_ok, "checks": rows.collect::<Vec<_>>()}))?;
    } else {
        let mut shown = table(&[]);
        shown.add_rows(rows);
        print_table(shown)?;
    }
    if is_ok { Ok(()) } else { Err(CliError::Unwell) }
}
