//! The exports in a reload. Each has a bundle of its own, since a bundle has a limited number of
//! descriptors. The rules of [`saved`] apply.

use super::image::{Image, Requests};
use super::{DiskExports, Spec};
use crate::sync::locked;
use crate::sys::bundle::{Bundle, Fd};
use crate::sys::{log, saved};
use outrider_core::client::op::Handle;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

/// An export at rest. The sender only borrows its [`Spec`].
#[derive(Serialize, Deserialize)]
struct SavedExport<S = Spec> {
    #[serde(flatten)]
    spec: S,
    /// The open file, unless it is lost.
    #[serde(deserialize_with = "Option::deserialize")]
    handle: Option<u64>,
    /// The size of that file.
    #[serde(deserialize_with = "Option::deserialize")]
    size: Option<u64>,
    /// The guest has not got the file's lock, and never will.
    refused: bool,
}

impl DiskExports {
    /// Saves the exports, which are at rest.
    pub fn save(&self) -> io::Result<saved::Disks> {
        let ((ours, theirs), table) = (UnixStream::pair()?, locked(&self.0));
        ours.set_nonblocking(true)?;
        for export in &table.all {
            let control = locked(&export.control);
            let (handle, size) = control.opened.map(|(handle, size)| (handle.0, size)).unzip();
            let saved =
                SavedExport { spec: &export.spec, handle, size, refused: control.is_refused };
            Bundle::of(&saved)?.send(&ours)?;
        }
        Ok(saved::Disks { disk_count: Some(table.all.len()), disks: Some(Fd(theirs.into())) })
    }

    /// Continues saved exports. One that cannot start is logged.
    pub fn restore(requests: &Arc<Requests>, saved: saved::Disks) {
        let Some((count, Fd(socket))) = saved.disk_count.zip(saved.disks) else { return };
        let start = || {
            let SavedExport { spec, handle, size, refused } = Bundle::receive(&socket)?.parse()?;
            let inherit = move |image: &mut Image| {
                image.inherit(handle.map(Handle).zip(size));
                locked(&image.export.control).is_refused = refused;
                true
            };
            DiskExports::start(requests, spec, inherit).map_err(io::Error::other)
        };
        for _ in 0..count {
            if let Err(error) = start() {
                log::error(&format!("an export has ended in the reload: {error}; add it again"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Bundle, SavedExport};
    use crate::mount::disks::Call;
    use crate::sys::bundle::tests::assert_compatible;

    /// The sample was captured from the program of 8372550c, with the bundle of its reload.
    #[test]
    fn released_export_is_read_and_written_again_and_needs_its_keys() {
        let text = include_str!("../../sys/saved/0.3-export.json");
        assert_compatible(text, Bundle::parse::<SavedExport>, &[]);
    }

    /// The samples follow the source of 8372550c.
    #[test]
    fn released_calls_are_read_and_written_again_and_need_their_keys() {
        for text in [
            r#"{"list": true, "files": []}"#,
            r#"{"remove": "/run/a", "force": false, "files": []}"#,
            r#"{"ino": 2, "socket": "/run/a", "read_only": true, "shared": false,
                "files": ["file", "listener"]}"#,
        ] {
            assert_compatible(text, Bundle::parse::<Call>, &[]);
        }
    }
}
