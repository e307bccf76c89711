//! What the swarm's operator does to a machine, with the commands of the real binary.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use knot_server::storage::ADMIN_TOKEN_FILE;
use tokio::process::Command;

use super::unready::{IoContext, Unready};
use super::{CONFIG, Machine, data_folder, data_setting, remove};
use crate::harness::HTTP_PORT;

/// The timeout is short, because the faults of the schedule wait for a backup.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(3);
const LEAF_TABLE: &str = "[server.origin]";

impl Machine {
    /// Writes a leaf's `knot.toml`, which `config` builds from the line with the data folder. Returns whether this is
    /// the machine's first configuration as a leaf.
    pub(crate) fn configure_leaf(&self, config: impl FnOnce(&str) -> String) -> Result<bool, Unready> {
        let file = self.folder.join(CONFIG);
        let is_new = !fs::read_to_string(&file).at_path(&file)?.contains(LEAF_TABLE);
        fs::write(&file, config(&data_setting(&self.folder))).at_path(&file)?;
        Ok(is_new)
    }

    /// Sets the name of the cluster in `knot.toml`.
    pub(crate) fn rename_cluster(&self, name: &str) -> Result<(), Unready> {
        let file = self.folder.join(CONFIG);
        let config = fs::read_to_string(&file).at_path(&file)?;

        // The file ends with the table of the cluster, and an earlier name is that table's last line.
        let earlier_name = config.rfind("\nname = ").filter(|at| config[..*at].contains("[server.cluster]"));
        let kept = &config[..earlier_name.unwrap_or(config.len())];
        fs::write(&file, format!("{kept}\nname = '{name}'\n")).at_path(&file)
    }

    /// Runs `knot backup create`, and returns whether it has succeeded. Otherwise the previous backup file stays.
    pub(crate) async fn write_backup(&self, address: Ipv4Addr) -> Result<bool, Unready> {
        let new = self.folder.join("backup.new");
        let server = format!("http://{address}:{HTTP_PORT}");
        let mut create = self.knot()?;
        create.args(["backup", "create"]).arg(&new).args(["--server", &server]).env("KNOT_TOKEN", &self.launch.token);

        let status = tokio::time::timeout(BACKUP_TIMEOUT, create.status()).await;
        let is_written = status.is_ok_and(|status| status.is_ok_and(|status| status.success()));
        if is_written {
            fs::rename(&new, self.backup_file()).at_path(&new)?;
        }
        Ok(is_written)
    }

    /// Replaces the data with the backup file, by `knot backup restore`. The process must be down.
    pub(crate) async fn restore_backup(&self, is_new_cluster: bool) -> Result<(), Unready> {
        let data = data_folder(&self.folder);
        let mut restore = self.knot()?;
        remove(&data)?;

        restore.args(["backup", "restore"]).arg(self.backup_file()).arg("--config").arg(self.folder.join(CONFIG));
        restore.arg(if is_new_cluster { "--new-cluster" } else { "--same-cluster" });
        let status = restore.status().await.at("knot backup restore")?;
        if !status.success() {
            return Err(std::io::Error::other(format!("it ended with {status}"))).at("knot backup restore");
        }

        let token = data.join(ADMIN_TOKEN_FILE);
        fs::write(&token, &self.launch.token).at_path(&token)
    }

    /// The latest backup file, which all machines of a run share.
    fn backup_file(&self) -> PathBuf {
        self.folder.with_file_name("latest.knot-backup")
    }

    /// A command for the machine's binary, whose output goes to the machine's log.
    fn knot(&self) -> Result<Command, Unready> {
        let path = self.log_file();
        let log = fs::OpenOptions::new().create(true).append(true).open(&path).at_path(&path)?;
        let mut command = Command::new(&self.launch.binary);
        command.current_dir(&self.folder).env("HOME", &self.folder).kill_on_drop(true);
        command.stdout(log.try_clone().at_path(&path)?).stderr(log);
        Ok(command)
    }
}
