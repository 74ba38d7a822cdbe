//! Splitting of a console log or a stream into `defmt` frames.
//!
//! A crash dump on the console is the line `trace: image ID`, lines `trace: HEX`, and
//! `trace: end`. A log collector may have put a prefix before each. A stream is raw frames, each
//! ending with a zero; after each boot the first one is the text `trace: image ID`.

use std::io::{self, BufRead, Read};

const MARKER: &str = "trace: ";
/// No frame or line is longer. Input that has no separators is cut into pieces of this size.
const PIECE_BYTES_MAX: u64 = 64 << 10;

/// The kind of input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Console,
    Stream,
}

/// A piece of the input.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Item {
    /// A console line outside a dump.
    Text(String),
    /// The build id of the image that wrote the frames that follow.
    Image(String),
    /// An encoded frame with its terminator.
    Frame(Vec<u8>),
    /// The end of a dump.
    End,
}

/// Reads to the end of the input, and passes each item on as soon as it is complete.
pub(crate) fn read(
    mut input: impl BufRead,
    source: Source,
    mut emit: impl FnMut(Item) -> io::Result<()>,
) -> io::Result<()> {
    let separator = if source == Source::Console { b'\n' } else { 0 };
    let mut frame = Vec::new();
    loop {
        let mut piece = Vec::new();
        if input.by_ref().take(PIECE_BYTES_MAX).read_until(separator, &mut piece)? == 0 {
            return Ok(());
        }
        let text = String::from_utf8_lossy(&piece).trim_end_matches(['\r', '\n', '\0']).to_owned();
        let payload = text.rsplit_once(MARKER).map(|(_, payload)| payload);
        if let Some(id) = payload.and_then(|payload| payload.strip_prefix("image ")) {
            frame.clear();
            emit(Item::Image(id.to_owned()))?;
        } else if source == Source::Stream {
            // A guest that was killed leaves its last frame without a terminator.
            if piece.len() > 1 && piece.ends_with(&[0]) {
                emit(Item::Frame(piece))?;
            }
        } else if payload == Some("end") {
            emit(Item::End)?;
        } else if let Some(bytes) = payload.and_then(parse_hex) {
            for byte in bytes {
                frame.push(byte);
                if byte == 0 {
                    emit(Item::Frame(std::mem::take(&mut frame)))?;
                }
            }
        } else {
            emit(Item::Text(text))?;
        }
    }
}

fn parse_hex(text: &str) -> Option<Vec<u8>> {
    let byte = |at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok();
    (0..text.len()).step_by(2).map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::{Item, Source, read};

    fn items(input: &[u8], source: Source) -> Vec<Item> {
        let mut items = Vec::new();
        let collect = |item| {
            items.push(item);
            Ok(())
        };
        read(input, source, collect).unwrap();
        items
    }

    #[test]
    fn dump_is_found_behind_log_prefixes_and_frames_span_lines() {
        let log = b"boot\r\nqemu[7]: trace: image ab\r\nqemu[7]: trace: 010002\r\n\
                    qemu[7]: trace: 0300\r\nqemu[7]: trace: end\r\ntrace: odd\n";
        let expected = [
            Item::Text("boot".into()),
            Item::Image("ab".into()),
            Item::Frame(vec![1, 0]),
            Item::Frame(vec![2, 3, 0]),
            Item::End,
            Item::Text("trace: odd".into()),
        ];
        assert_eq!(items(log, Source::Console), expected);
    }

    #[test]
    fn stream_resynchronises_after_a_reboot_in_mid_frame() {
        let stream = b"trace: image ab\n\0\x01\0\x02trace: image cd\n\0\x03\0\x04";
        let expected = [
            Item::Image("ab".into()),
            Item::Frame(vec![1, 0]),
            Item::Image("cd".into()),
            Item::Frame(vec![3, 0]),
        ];
        assert_eq!(items(stream, Source::Stream), expected);
    }
}
