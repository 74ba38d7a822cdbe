//! `outrider probe`: identifies the volume on a device, for operators and for udev.
//!
//! # Invariants
//!
//! * A label is untrusted input. It is escaped so that it cannot end a line or be expanded by udev.
//! * An unusable volume (with no valid super block or spare, with unknown features, or on a
//!   truncated device) is reported without its label and UUID. It must not be found by them, and
//!   must not pass for an empty device.
//! * A device that was reformatted, or whose start was wiped, is not reported as a volume.

use crate::failure::Failure;
use crate::volume::device::{DeviceReader, uuid};
use crate::{output, size};
use clap::Args;
use outrider_core::error::Corruption;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::super_block::{Super, SuperError};
use std::path::PathBuf;

/// The udev rule. `PROGRAM` is a placeholder for this program's path.
const RULE: &str = include_str!("probe/outrider.rules");

/// Identify the volume on a device.
///
/// Install the output of `outrider probe --rule` as /etc/udev/rules.d/61-outrider.rules so that
/// lsblk and installers recognize the volume, and /dev/disk has links for its label and UUID.
///
/// The udev properties are `ID_FS_TYPE`, `ID_FS_USAGE`, `ID_FS_UUID` and `ID_FS_LABEL`, the last
/// two also with `_ENC`. Only the first two are printed if both super blocks are corrupt or the
/// volume has unknown features, and none if its start was wiped.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Print udev properties; nothing if the device holds no volume.
    #[arg(long)]
    udev: bool,
    /// Print the udev rule that runs this command.
    #[arg(long, conflicts_with_all = ["udev", "device"])]
    rule: bool,
    /// A directory in a mount, or the block device (path, LABEL=... or UUID=...) or image file.
    #[arg(required_unless_present = "rule")]
    pub(super) device: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let Some(device) = &options.device else { return output::put(rule()?.as_bytes()) };
    let reader = DeviceReader::open(device)?;
    if options.udev {
        // A reformatted device belongs to its new contents.
        let found = match reader.find()? {
            Ok(found) if found.is_claimed() && found.foreign.is_none() => Ok(found.volume),
            Ok(_) => Err(SuperError::NoVolume),
            Err(_) if reader.foreign_format().is_some() => Err(SuperError::NoVolume),
            Err(SuperError::NoVolume) if reader.has_remains() => {
                Err(SuperError::Corrupt(Corruption::Kind))
            }
            Err(error) => Err(error),
        };
        return output::put_verbatim(properties(&found).as_bytes());
    }
    let volume = match reader.volume_to_repair()?.is_claimed() {
        true => reader.volume()?,
        // This fails, and explains what is left.
        false => reader.volume_to_use()?,
    };
    let label = match volume.label() {
        "" => String::new(),
        label => format!(" {label:?}"),
    };
    let bytes = size::show(volume.blocks().saturating_mul(BLOCK_BYTES as u64));
    let uuid = uuid(&volume);
    output::put(format!("{}: volume {uuid}{label} of {bytes}\n", reader.name()).as_bytes())
}

fn rule() -> Result<String, Failure> {
    let program = std::env::current_exe();
    let program = program.map_err(|error| {
        Failure::new(format!("cannot find this program's path: {error}; is /proc mounted?"))
    })?;
    // udev expands both characters.
    let program = program.display().to_string().replace('$', "$$").replace('%', "%%");
    Ok(RULE.replace("PROGRAM", &program))
}

/// The udev properties of a file system.
fn properties(found: &Result<Super, SuperError>) -> String {
    let kind = "ID_FS_TYPE=outrider\nID_FS_USAGE=filesystem\n";
    let volume = match found {
        Ok(volume) => volume,
        Err(SuperError::NoVolume) => return String::new(),
        Err(
            SuperError::Corrupt(_)
            | SuperError::UnknownFeatures(_)
            | SuperError::Truncated { .. }
            | SuperError::Times { .. },
        ) => return kind.to_owned(),
    };
    let uuid = uuid(volume);
    let mut text = format!("{kind}ID_FS_UUID={uuid}\nID_FS_UUID_ENC={uuid}\n");
    if !volume.label().is_empty() {
        let (plain, encoded) = (plain(volume.label()), encoded(volume.label()));
        text += &format!("ID_FS_LABEL={plain}\nID_FS_LABEL_ENC={encoded}\n");
    }
    text
}

/// Whether a character appears unescaped in a link name in /dev/disk. This must match libblkid's
/// `blkid_encode_string`, which other programs use to find the link.
fn is_plain(c: char) -> bool {
    match c.is_ascii() {
        true => c.is_ascii_alphanumeric() || "#+-.:=@_".contains(c),
        false => !c.is_control(),
    }
}

/// A readable label, with `_` for each special character.
fn plain(label: &str) -> String {
    label.chars().map(|c| if is_plain(c) { c } else { '_' }).collect()
}

/// A losslessly encoded label, with `\xNN` for each byte of a special character.
fn encoded(label: &str) -> String {
    let mut text = String::new();
    for c in label.chars() {
        match is_plain(c) {
            true => text.push(c),
            false => {
                let mut bytes = [0; 4];
                let bytes = c.encode_utf8(&mut bytes).bytes();
                text.extend(bytes.map(|byte| format!("\\x{byte:02x}")));
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::{encoded, plain};

    #[test]
    fn labels_are_escaped_for_udev() {
        for (label, readable, lossless) in [
            ("archive", "archive", "archive"),
            ("my data", "my_data", r"my\x20data"),
            ("a\nID_FS_TYPE=ext4", "a_ID_FS_TYPE=ext4", r"a\x0aID_FS_TYPE=ext4"),
            ("../$env{X}%k\"'", "..__env_X__k__", r"..\x2f\x24env\x7bX\x7d\x25k\x22\x27"),
            ("\u{fc}ber\u{85}\\x0a", "\u{fc}ber__x0a", "\u{fc}ber\\xc2\\x85\\x5cx0a"),
        ] {
            assert_eq!((plain(label).as_str(), encoded(label).as_str()), (readable, lossless));
        }
    }
}
