//! The file that tells a starting node whether its journal may lack grants (Durability 9).
//!
//! | The file `running` | Grants may be missing |
//! |---|---|
//! | does not exist | no |
//! | has a boot ID | if that boot has ended |
//! | is empty | yes |
//!
//! Emptying a file needs no free space. A boot ID is never fsynced, because losing it is safe, but
//! the file's name is. After a failure of the journal, the empty file is fsynced too, because a
//! volume can lose its cached writes without a reboot.

use super::disk::if_exists;
use crate::sys;
use fairlock_engine::journal::Exposure;
use std::path::{Path, PathBuf};
use std::{fs, io};

pub(super) const FILE_NAME: &str = "running";
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";
/// Only Linux has a boot ID. Other systems compare the file's age with their uptime.
const NO_BOOT_ID: &str = "unknown\n";

pub(super) struct Marker {
    directory: PathBuf,
    boot_id: String,
    /// Whether the file exists, and this process has fsynced its name.
    is_durable: bool,
}

impl Marker {
    /// The caller must hold the lock on `data_dir`.
    pub(super) fn new(data_dir: &Path) -> Self {
        Self {
            directory: data_dir.to_owned(),
            boot_id: read_boot_id(Path::new(BOOT_ID_FILE)),
            is_durable: false,
        }
    }

    fn path(&self) -> PathBuf {
        self.directory.join(FILE_NAME)
    }

    /// Returns whether the previous process may have lost grants. That is assumed if the file
    /// cannot be read.
    pub(super) fn may_lack_grants(&self) -> bool {
        match if_exists(self.is_from_this_boot()) {
            Ok(None | Some(true)) => false,
            Ok(Some(false)) | Err(_) => true,
        }
    }

    fn is_from_this_boot(&self) -> io::Result<bool> {
        let recorded = fs::read_to_string(self.path())?;
        if recorded.is_empty() || recorded != self.boot_id {
            return Ok(false);
        }
        if self.boot_id != NO_BOOT_ID {
            return Ok(true);
        }

        let age = fs::metadata(self.path())?.modified()?.elapsed();
        Ok(age.is_ok_and(|age| age <= sys::server::uptime()))
    }

    /// Updates the file. A failure is only logged: if the journal fails too, the node rejects
    /// grants until [`empty_durably`] succeeds.
    pub(super) fn set(&mut self, exposure: Exposure) {
        if let Err(error) = self.write(exposure) {
            let path = self.path();
            tracing::warn!(%error, path = %path.display(), "cannot record the journal's state");
        }
    }

    fn write(&mut self, exposure: Exposure) -> io::Result<()> {
        let contents = match exposure {
            Exposure::None => {
                self.is_durable = false;
                return if_exists(fs::remove_file(self.path())).map(drop);
            }
            Exposure::PowerLoss => self.boot_id.as_str(),
            Exposure::Restart => "",
        };

        // On a full disk, the write fails but leaves an empty file, whose name must be durable too.
        let written = fs::write(self.path(), contents);
        if !self.is_durable {
            sys::server::sync_directory(&self.directory)?;
            self.is_durable = self.path().exists();
        }
        written
    }
}

/// Empties and fsyncs the file in `data_dir`. Blocks.
pub(super) fn empty_durably(data_dir: &Path) -> io::Result<()> {
    fs::File::create(data_dir.join(FILE_NAME))?.sync_all()?;
    sys::server::sync_directory(data_dir)
}

/// Returns an empty ID if a sandbox hides it, so that every kill counts as a reboot. The file's age
/// could not show that the disk has moved to another machine.
fn read_boot_id(path: &Path) -> String {
    if cfg!(target_os = "linux") {
        fs::read_to_string(path).unwrap_or_default()
    } else {
        NO_BOOT_ID.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlock_test_support::TempDir;
    use std::time::SystemTime;

    fn marker(directory: &TempDir, boot_id: &str) -> Marker {
        Marker {
            boot_id: boot_id.to_owned(),
            ..Marker::new(directory.path())
        }
    }

    #[test]
    fn exposure_decides_which_start_lacks_grants() {
        let directory = TempDir::new("marker");
        let mut running = marker(&directory, "first boot");
        assert!(!running.may_lack_grants());

        for (exposure, after_kill, after_reboot) in [
            (Exposure::PowerLoss, false, true),
            (Exposure::Restart, true, true),
            (Exposure::PowerLoss, false, true),
            (Exposure::None, false, false),
        ] {
            running.set(exposure);
            let lacks_grants = |boot_id| marker(&directory, boot_id).may_lack_grants();
            assert_eq!(lacks_grants("first boot"), after_kill, "{exposure:?}");
            assert_eq!(lacks_grants("second boot"), after_reboot, "{exposure:?}");
        }
    }

    #[test]
    fn age_decides_without_boot_id() {
        let directory = TempDir::new("marker-age");
        let mut running = marker(&directory, NO_BOOT_ID);
        running.set(Exposure::PowerLoss);
        assert!(!running.may_lack_grants());

        let file = fs::File::options().write(true).open(running.path());
        file.unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert!(running.may_lack_grants());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn hidden_boot_id_counts_as_reboot() {
        let directory = TempDir::new("marker-hidden");
        let boot_id = read_boot_id(&directory.path().join("missing"));
        let mut running = marker(&directory, &boot_id);

        running.set(Exposure::PowerLoss);
        assert!(running.may_lack_grants());

        // A graceful stop still causes no pause.
        running.set(Exposure::None);
        assert!(!running.may_lack_grants());
    }

    #[test]
    fn unreadable_file_counts_as_loss() {
        let directory = TempDir::new("marker-unreadable");
        let running = marker(&directory, "first boot");
        fs::create_dir(running.path()).unwrap();
        assert!(running.may_lack_grants());
    }
}
