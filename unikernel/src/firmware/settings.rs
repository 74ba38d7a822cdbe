//! The image's options and the machine's id, gathered from all sources.
//!
//! * A command line with options is the only source: the firmware is then not asked at all.
//! * Otherwise the words of all sources are joined. None overrides another, so the parser of the
//!   options rejects a conflict as a repetition.
//! * An SMBIOS string without the prefix counts only if there are no other options, and if it
//!   begins with `slot=` or `ip=`.

use super::smbios::Table;
use super::{Error, Handover, Memory, fw_cfg};
use core::fmt;

/// The longest options, with the device list that QEMU's microvm appends.
pub const OPTIONS_BYTES_MAX: usize = 2048;
/// The start of an SMBIOS string with options.
const PREFIX: &[u8] = b"outrider:";
/// The file of `fw_cfg` with options.
pub(super) const FILE: &[u8] = b"opt/outrider/options";

/// A place for options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The kernel command line.
    CommandLine,
    /// The file `opt/outrider/options` of `fw_cfg`.
    FwCfg,
    /// The SMBIOS system serial number, after `outrider:`.
    SerialNumber,
    /// An SMBIOS OEM string, after `outrider:`.
    OemString,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Source::CommandLine => "the command line",
            Source::FwCfg => "fw_cfg",
            Source::SerialNumber => "the SMBIOS serial number",
            Source::OemString => "an SMBIOS OEM string",
        })
    }
}

/// The machine's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings<'b> {
    /// The options, separated by blanks.
    pub options: &'b str,
    /// The SMBIOS system UUID, if that was read and is set.
    pub uuid: Option<[u8; 16]>,
}

impl<'b> Settings<'b> {
    /// Copies the options into `buffer`. Calls `found` with those of each source.
    pub fn gather(
        handover: &Handover<'_>,
        memory: &impl Memory,
        device: &mut impl fw_cfg::Device,
        buffer: &'b mut [u8; OPTIONS_BYTES_MAX],
        found: &mut dyn FnMut(Source, &str),
    ) -> Result<Settings<'b>, Error> {
        let mut words = Words { buffer, used: 0, found };
        let line = handover.command_line.trim_ascii();
        // QEMU's microvm may append its devices to the user's words.
        let is_option = |word: &[u8]| !word.is_empty() && !word.starts_with(b"virtio_mmio.");
        let (mut uuid, mut unmarked) = (None, None);
        if line.split(u8::is_ascii_whitespace).any(is_option) {
            words.push(Source::CommandLine, after_prefix(line).unwrap_or(line))?;
        } else {
            words.push_file(device)?;
            let mut table = Table::find(memory, handover.efi_table)?;
            while let Some(structure) = table.pop()? {
                uuid = uuid.or(structure.uuid());
                let serial = structure.serial_number().map(|text| (Source::SerialNumber, text));
                let oem = structure.oem_strings().map(|text| (Source::OemString, text));
                for (source, text) in oem.chain(serial) {
                    words.push(source, after_prefix(text).unwrap_or_default())?;
                    let starts = |name: &[u8]| text.trim_ascii_start().starts_with(name);
                    unmarked =
                        unmarked.or((starts(b"slot=") || starts(b"ip=")).then_some((source, text)));
                }
            }
        }
        if let Some((source, text)) = unmarked.filter(|_| words.used == 0) {
            words.push(source, text)?;
        }
        Ok(Settings { options: text(&words.buffer[..words.used]), uuid })
    }
}

/// The options so far. `buffer[..used]` is printable ASCII.
struct Words<'b, 'f> {
    buffer: &'b mut [u8],
    used: usize,
    found: &'f mut dyn FnMut(Source, &str),
}

impl Words<'_, '_> {
    fn push(&mut self, source: Source, words: &[u8]) -> Result<(), Error> {
        let words = words.trim_ascii();
        if words.is_empty() {
            return Ok(());
        }
        let start = self.used + usize::from(self.used > 0);
        let place = self.buffer.get_mut(start..start + words.len());
        let place = place.ok_or(Error::TooLong(source))?;
        for (to, &byte) in place.iter_mut().zip(words) {
            *to = match byte {
                _ if byte.is_ascii_graphic() => byte,
                _ if byte.is_ascii_whitespace() => b' ',
                _ => return Err(Error::NotText(source)),
            };
        }
        (self.found)(source, text(place));
        self.buffer[self.used..start].fill(b' ');
        self.used = start + words.len();
        Ok(())
    }

    fn push_file(&mut self, device: &mut impl fw_cfg::Device) -> Result<(), Error> {
        let Some(bytes) = fw_cfg::open(device, FILE)? else { return Ok(()) };
        let mut file = [0; OPTIONS_BYTES_MAX];
        let file = file.get_mut(..bytes).ok_or(Error::TooLong(Source::FwCfg))?;
        device.read(file);
        let file = file.trim_suffix(&[0]);
        self.push(Source::FwCfg, after_prefix(file).unwrap_or(file))
    }
}

/// The text after [`PREFIX`], in either case, and after any blanks.
fn after_prefix(text: &[u8]) -> Option<&[u8]> {
    let (start, rest) = text.trim_ascii_start().split_at_checked(PREFIX.len())?;
    start.eq_ignore_ascii_case(PREFIX).then_some(rest)
}

fn text(ascii: &[u8]) -> &str {
    core::str::from_utf8(ascii).expect("every byte was checked")
}
