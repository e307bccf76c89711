//! What the swarm's operator does to a machine, with the commands of the real binary.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use knot_server::storage::ADMIN_TOKEN_FILE;
use tokio::process::Command;

use super::{CONFIG, LOG, Machine, data_folder, data_setting, remove};
use crate::blackbox::{HTTP_PORT, TOKEN};
use crate::processes::unready::{At, Unready};

/// The faults of the schedule wait meanwhile.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(3);
const LEAF_TABLE: &str = "[server.origin]";

impl Machine {
    /// `config` takes the line with the data folder. Returns whether the machine was no leaf before.
    pub(in crate::processes) fn configure_leaf(&self, config: impl FnOnce(&str) -> String) -> Result<bool, Unready> {
        let file = self.folder.join(CONFIG);
        let is_new = !fs::read_to_string(&file).at_path(&file)?.contains(LEAF_TABLE);
        fs::write(&file, config(&data_setting(&self.folder))).at_path(&file)?;
        Ok(is_new)
    }

    /// The file ends with the table of the cluster.
    pub(in crate::processes) fn rename_cluster(&self, name: &str) -> Result<(), Unready> {
        let file = self.folder.join(CONFIG);
        let config = fs::read_to_string(&file).at_path(&file)?;
        let end = config.rfind("\nname = ").filter(|at| config[..*at].contains("[server.cluster]"));
        fs::write(&file, format!("{}\nname = '{name}'\n", &config[..end.unwrap_or(config.len())])).at_path(&file)
    }

    /// Returns false if the server gives none. The previous file then stays.
    pub(in crate::processes) async fn write_backup(&self, address: Ipv4Addr) -> Result<bool, Unready> {
        let (new, server) = (self.folder.join("backup.new"), format!("http://{address}:{HTTP_PORT}"));
        let mut create = self.knot()?;
        create.args(["backup", "create"]).arg(&new).args(["--server", &server]).env("KNOT_TOKEN", TOKEN);
        let status = tokio::time::timeout(BACKUP_TIMEOUT, create.status()).await;
        let is_written = status.is_ok_and(|status| status.is_ok_and(|status| status.success()));
        if is_written {
            fs::rename(&new, self.backup_file()).at_path(&new)?;
        }
        Ok(is_written)
    }

    /// The process must be down.
    pub(in crate::processes) async fn restore_backup(&self, is_new_cluster: bool) -> Result<(), Unready> {
        let (data, mut restore) = (data_folder(&self.folder), self.knot()?);
        remove(&data)?;
        restore.args(["backup", "restore"]).arg(self.backup_file()).arg("--config").arg(self.folder.join(CONFIG));
        let status = restore.arg(if is_new_cluster { "--new-cluster" } else { "--same-cluster" }).status().await;
        let failed = |status| std::io::Error::other(format!("it ended with {status}"));
        status
            .and_then(|status| status.success().then_some(()).ok_or_else(|| failed(status)))
            .at("knot backup restore")?;
        let token = data.join(ADMIN_TOKEN_FILE);
        fs::write(&token, TOKEN).at_path(&token)
    }

    /// All machines of a run share it.
    fn backup_file(&self) -> PathBuf {
        self.folder.with_file_name("latest.knot-backup")
    }

    fn knot(&self) -> Result<Command, Unready> {
        let path = self.folder.join(LOG);
        let log = fs::OpenOptions::new().create(true).append(true).open(&path).at_path(&path)?;
        let mut command = Command::new(&self.binary);
        command.current_dir(&self.folder).env("HOME", &self.folder).kill_on_drop(true);
        command.stdout(log.try_clone().at_path(&path)?).stderr(log);
        Ok(command)
    }
}
