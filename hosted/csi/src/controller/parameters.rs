//! The size and the parameters of a new claim.

use crate::error::Result;
use crate::messages::CapacityRange;
use crate::volume::claims::{Record, Settings};
use outrider_api::BLOCK_BYTES;
use outrider_util::time_units;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;
use tonic::Status;

/// The parameters in which a provisioner names the objects.
pub(super) const CLAIM_NAMESPACE: &str = "csi.storage.k8s.io/pvc/namespace";
pub(super) const CLAIM_NAME: &str = "csi.storage.k8s.io/pvc/name";
const VOLUME_NAME: &str = "csi.storage.k8s.io/pv/name";
/// Classes that were written for other drivers have it. A directory has no type to choose.
const FS_TYPE: &str = "csi.storage.k8s.io/fstype";
pub(super) const OBJECT_NAME_BYTES_MAX: usize = 253;

/// The sizes in whole blocks that satisfy a request. There is at least one.
pub(super) fn sizes(range: &CapacityRange) -> Result<RangeInclusive<u64>> {
    let limit = if range.limit_bytes == 0 { i64::MAX } else { range.limit_bytes };
    if !(0..=limit).contains(&range.required_bytes) {
        return Err(Status::invalid_argument("the size is negative, or above its own limit"));
    }
    let least = range.required_bytes.cast_unsigned().max(1).next_multiple_of(BLOCK_BYTES);
    let most = limit.cast_unsigned() / BLOCK_BYTES * BLOCK_BYTES;
    if least > most {
        return Err(Status::out_of_range(format!("a size is a multiple of {BLOCK_BYTES} bytes")));
    }
    Ok(least..=most)
}

/// Parses the time for which a deleted claim can be restored.
pub(super) fn parse_trash_time(text: &str) -> std::result::Result<Duration, String> {
    time_units::check_clear(text)?;
    humantime::parse_duration(text).map_err(|_| "give a time, such as 2h".to_owned())
}

/// The record of a claim with these parameters, and no size yet.
pub(super) fn record(parameters: &BTreeMap<String, String>) -> Result<Record> {
    let mut settings = Settings {
        mode: 0o777,
        bytes_per_inode: 16 << 10,
        trash_time_s: None,
        enforces_read_write_once: true,
    };
    for (key, value) in parameters {
        let bad =
            |why: &str| Status::invalid_argument(format!("parameter {key:?} = {value:?}: {why}"));
        match key.as_str() {
            "mode" => {
                let mode = u32::from_str_radix(value, 8).ok().filter(|mode| *mode <= 0o7777);
                settings.mode = mode.ok_or_else(|| bad("give octal permissions, such as 0770"))?;
            }
            "bytesPerInode" => {
                let bytes = value.parse().ok().filter(|bytes| *bytes >= 512);
                settings.bytes_per_inode = bytes.ok_or_else(|| bad("give a number from 512"))?;
            }
            "trashTime" => {
                let time = parse_trash_time(value).map_err(|why| bad(&why))?;
                settings.trash_time_s = Some(time.as_secs());
            }
            "enforceReadWriteOnce" => {
                let enforces = value.parse().map_err(|_| bad("give true or false"))?;
                settings.enforces_read_write_once = enforces;
            }
            FS_TYPE => {}
            CLAIM_NAMESPACE | CLAIM_NAME | VOLUME_NAME => {
                if value.len() > OBJECT_NAME_BYTES_MAX {
                    return Err(bad("the name is too long"));
                }
            }
            _ => {
                return Err(bad("the known parameters are mode, bytesPerInode, trashTime and \
                                enforceReadWriteOnce"));
            }
        }
    }
    let [namespace, name] = [CLAIM_NAMESPACE, CLAIM_NAME].map(|key| parameters.get(key).cloned());
    Ok(Record { bytes: 0, settings, owner: namespace.zip(name) })
}

#[cfg(test)]
mod tests {
    use super::record;

    #[test]
    fn trash_time_that_may_mean_months_is_refused() {
        let with = |time: &str| record(&[("trashTime".to_owned(), time.to_owned())].into());
        assert!(with("6m").is_err_and(|error| error.message().contains("min or months")));
        assert_eq!(with("6min").unwrap().settings.trash_time_s, Some(360));
    }
}
