//! `outrider probe`: what a device is, for udev, which tells everybody else.
//!
//! # Invariants
//!
//! * A label is text from a device that anybody may have written to: nothing in it ends a line, or
//!   means anything to udev.
//! * A volume that can't be used (damaged, of a newer program, on a device that is too small) is
//!   told of without its label and UUID: it must not be found by them, or be taken for free space.
//!
//! What this module deliberately doesn't know: what udev does with it, which the rule says.

use super::output;
use crate::failure::Failure;
use crate::size;
use crate::volume::device::{Image, uuid};
use clap::Args;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::super_block::{Super, SuperError};
use std::path::PathBuf;

/// The rule for udev, with `PROGRAM` for this program.
const RULE: &str = include_str!("probe/outrider.rules");

/// Show which volume a device holds.
///
/// With the rule for udev that `outrider probe --rule` prints, in /etc/udev/rules.d/
/// 61-outrider.rules, lsblk and installers see the volume, and /dev/disk has its label and UUID.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Show it as properties of udev; nothing, if it holds no volume.
    #[arg(long)]
    udev: bool,
    /// Print the rule that has udev ask this program.
    #[arg(long, conflicts_with_all = ["udev", "device"])]
    rule: bool,
    /// The block device, by its path, LABEL=... or UUID=..., or a file.
    #[arg(required_unless_present = "rule")]
    pub(super) device: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let Some(device) = &options.device else { return output::put(rule()?.as_bytes()) };
    let image = Image::open(device)?;
    if options.udev {
        // Whoever has the device now is to be found by it.
        let found =
            if image.given_to().is_some() { Err(SuperError::NoVolume) } else { image.verify()? };
        return output::put_verbatim(properties(&found).as_bytes());
    }
    let volume = image.volume()?;
    let label = match volume.label() {
        "" => String::new(),
        label => format!(" {label:?}"),
    };
    let bytes = size::show(volume.blocks().saturating_mul(BLOCK_BYTES as u64));
    let uuid = uuid(&volume);
    output::put(format!("{}: volume {uuid}{label} of {bytes}\n", image.name()).as_bytes())
}

fn rule() -> Result<String, Failure> {
    let program = std::env::current_exe();
    let program = program.map_err(|error| {
        Failure::new(format!("cannot tell where this program is: {error}; is /proc mounted?"))
    })?;
    // Both begin something else there.
    let program = program.display().to_string().replace('$', "$$").replace('%', "%%");
    Ok(RULE.replace("PROGRAM", &program))
}

/// The properties that udev knows a file system by.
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

/// Whether it stands for itself in the name of a link in /dev/disk: see libblkid's
/// `blkid_encode_string`, by which others look for it.
fn is_plain(c: char) -> bool {
    match c.is_ascii() {
        true => c.is_ascii_alphanumeric() || "#+-.:=@_".contains(c),
        false => !c.is_control(),
    }
}

/// A label for people, with `_` for what could mean something.
fn plain(label: &str) -> String {
    label.chars().map(|c| if is_plain(c) { c } else { '_' }).collect()
}

/// A label that nothing is lost of: other bytes stand as `\x` and two hexadecimal digits.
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
    fn a_label_ends_no_line_and_means_nothing_to_udev() {
        for (label, people, whole) in [
            ("archive", "archive", "archive"),
            ("my data", "my_data", r"my\x20data"),
            ("a\nID_FS_TYPE=ext4", "a_ID_FS_TYPE=ext4", r"a\x0aID_FS_TYPE=ext4"),
            ("../$env{X}%k\"'", "..__env_X__k__", r"..\x2f\x24env\x7bX\x7d\x25k\x22\x27"),
            ("\u{fc}ber\u{85}\\x0a", "\u{fc}ber__x0a", "\u{fc}ber\\xc2\\x85\\x5cx0a"),
        ] {
            assert_eq!((plain(label).as_str(), encoded(label).as_str()), (people, whole));
        }
    }
}
