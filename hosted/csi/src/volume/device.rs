//! The checks before a server or a mount uses the device.

use crate::error::Result;
use crate::process::{outrider, report};
use crate::reports::Printed;
use outrider_core::format::features::{INCOMPAT_QUOTAS, INCOMPAT_SETTINGS};
use std::path::Path;
use tonic::Status;
use uuid::Uuid;

/// Checks that the device holds this volume, with the features that the driver needs.
pub(crate) fn verify(device: &Path, uuid: Uuid) -> Result<()> {
    const NEEDED: u64 = INCOMPAT_QUOTAS | INCOMPAT_SETTINGS;
    let wrong = |why: &str| {
        Status::failed_precondition(format!("{device:?} does not hold volume {uuid}: {why}"))
    };
    let printed = report::<Printed>(outrider(&["print"])?.arg(device).arg("super"));
    let found = printed.map_err(|error| wrong(error.message()))?.super_block;
    if found.uuid != uuid.to_string() {
        return Err(wrong(&format!("it holds {:?}; attach the right disk", found.uuid)));
    }
    if found.features.incompat & NEEDED != NEEDED {
        let why = format!("volume {uuid} needs the features 0.2 and quotas; see outrider enable");
        return Err(Status::failed_precondition(why));
    }
    Ok(())
}

/// Checks that the node has a machine id. Without one, its reboot would not count as fencing.
pub(crate) fn verify_machine_id() -> Result<()> {
    let text = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    if Uuid::parse_str(text.trim()).is_ok_and(|id| !id.is_nil()) {
        return Ok(());
    }
    let why = "/etc/machine-id holds no id; run systemd-machine-id-setup on this node";
    Err(Status::failed_precondition(why))
}
