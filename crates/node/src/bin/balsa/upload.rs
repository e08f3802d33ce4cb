//! Refuses the uploads for `--wait-for-backup` that this member would not restore.

use std::path::PathBuf;
use std::sync::mpsc;
use std::thread;

use balsa_backup::Upload;

use crate::flags::Settings;

/// Tells [`refuse_unused`] that the member has data.
pub(crate) struct UploadGuard(mpsc::Sender<()>);

impl UploadGuard {
    pub(crate) fn has_data(self) {
        // The thread has ended if there is nothing to refuse.
        let _ = self.0.send(());
    }
}

/// Refuses uploads at once if another member bootstraps the cluster, and otherwise as soon as this
/// member has data.
///
/// This runs on a dedicated thread, because the file may be on a network volume that hangs.
pub(crate) fn refuse_unused(config: &Settings) -> UploadGuard {
    let (sender, has_data) = mpsc::channel();
    if let Some(path) = config.restore_from.clone().filter(|_| config.waits_for_backup) {
        let other = config.cluster.bootstrap_member.clone().filter(|name| *name != config.name);
        thread::spawn(move || watch(path, other, &has_data));
    }
    UploadGuard(sender)
}

fn watch(path: PathBuf, bootstrap_member: Option<String>, has_data: &mpsc::Receiver<()>) {
    let upload = Upload::to(&path);
    // A file that was there before is no upload, and a scheduled backup may want to replace it.
    if path.exists() && upload.refusal().is_none() {
        if let Some(name) = bootstrap_member {
            tracing::warn!(
                "this member ignores {}: only {name} restores a snapshot",
                path.display()
            );
        }
        return;
    }

    // Where this member cannot write the marker, nobody uploads.
    if let Some(name) = bootstrap_member {
        let _ = upload.refuse(&format!("only {name} restores a snapshot, so upload it there"));
    }
    if has_data.recv().is_ok() {
        let _ = upload.refuse("the cluster has data already");
    }
}
