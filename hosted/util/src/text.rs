//! The text of a file that a person has saved.

/// Decodes UTF-8, or the encoding that a byte order mark names. Invalid bytes become U+FFFD, and
/// each line ending becomes `\n`.
#[must_use]
pub fn decode(file: &[u8]) -> String {
    let (text, _, _) = encoding_rs::UTF_8.decode(file);
    text.replace("\r\n", "\n").replace('\r', "\n")
}
