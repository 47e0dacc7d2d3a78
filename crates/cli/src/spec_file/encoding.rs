//! Normalises the text encodings and line endings that editors, Windows and spreadsheets produce.

use std::fmt;

use hafleet_haproxy::text::without_comment;

/// A decoding error. Its message starts with a colon, because it is appended to a file name.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DecodeError {
    /// A byte that is invalid in UTF-8, probably from a legacy code page.
    NotUtf8 {
        /// The line number, starting at 1.
        line: usize,
        byte: u8,
    },
    /// The file starts as UTF-16 but is not valid UTF-16.
    NotUtf16,
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotUtf8 { line, byte } => write!(
                f,
                ":{line}: byte 0x{byte:02x} is not valid UTF-8: save the file as UTF-8, or convert \
                 it (`iconv -f latin1 -t utf-8`)"
            ),
            Self::NotUtf16 => f.write_str(": invalid UTF-16: save the file as UTF-8"),
        }
    }
}

/// Decodes UTF-8 or UTF-16, strips the byte order mark, and converts line endings to `\n`.
pub(super) fn decode(bytes: Vec<u8>) -> Result<String, DecodeError> {
    let text = match *bytes.as_slice() {
        [0xff, 0xfe, ..] => decode_utf16(&bytes[2..], u16::from_le_bytes)?,
        [0xfe, 0xff, ..] => decode_utf16(&bytes[2..], u16::from_be_bytes)?,
        // UTF-16 without a byte order mark: the first character is assumed to be ASCII, so one of its bytes is zero.
        [1..=0x7f, 0, ..] => decode_utf16(&bytes, u16::from_le_bytes)?,
        [0, 1..=0x7f, ..] => decode_utf16(&bytes, u16::from_be_bytes)?,
        _ => decode_utf8(bytes)?,
    };
    let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
    Ok(match text.contains('\n') {
        true => text.replace("\r\n", "\n"),
        // Classic Mac OS line endings.
        false => text.replace('\r', "\n"),
    })
}

/// Decodes UTF-8. Invalid bytes are tolerated in `#` comments, which are then decoded as Latin-1.
fn decode_utf8(bytes: Vec<u8>) -> Result<String, DecodeError> {
    let error = match String::from_utf8(bytes) {
        Ok(text) => return Ok(text),
        Err(error) => error,
    };
    let mut text = String::new();
    for (index, line) in error
        .as_bytes()
        .split_inclusive(|byte| *byte == b'\n')
        .enumerate()
    {
        // Decode as Latin-1, because `without_comment` needs a string. Latin-1 has one byte per character, so a
        // character count is also an offset into `line`.
        let as_latin1: String = line.iter().map(|byte| char::from(*byte)).collect();
        let comment_start = without_comment(&as_latin1).chars().count();
        let (content, comment) = line.split_at(comment_start);
        let content = str::from_utf8(content).map_err(|error| DecodeError::NotUtf8 {
            line: index + 1,
            byte: content
                .get(error.valid_up_to())
                .copied()
                .unwrap_or_default(),
        })?;
        text.push_str(content);
        match str::from_utf8(comment) {
            Ok(comment) => text.push_str(comment),
            Err(_) => text.extend(comment.iter().map(|byte| char::from(*byte))),
        }
    }
    Ok(text)
}

fn decode_utf16(bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16) -> Result<String, DecodeError> {
    let (pairs, odd_byte) = bytes.as_chunks();
    let units: Vec<_> = pairs.iter().map(|pair| to_code_unit(*pair)).collect();
    match (odd_byte.is_empty(), String::from_utf16(&units)) {
        (true, Ok(text)) => Ok(text),
        _ => Err(DecodeError::NotUtf16),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "global\n  # Größe\n";

    #[test]
    fn encodings_and_line_endings_are_normalized() {
        let windows = TEXT.replace('\n', "\r\n");
        let units = |text: &str| text.encode_utf16().collect::<Vec<_>>();
        let utf16_le = |text: &str| units(text).into_iter().flat_map(u16::to_le_bytes).collect();
        let utf16_be = |text: &str| units(text).into_iter().flat_map(u16::to_be_bytes).collect();
        let with_bom = format!("\u{feff}{windows}");
        let encoded: [Vec<u8>; 8] = [
            TEXT.into(),
            TEXT.replace('\n', "\r").into(),
            windows.clone().into(),
            with_bom.clone().into(),
            utf16_le(&with_bom),
            utf16_be(&with_bom),
            utf16_le(&windows),
            utf16_be(&windows),
        ];
        for bytes in encoded {
            assert_eq!(decode(bytes.clone()).as_deref(), Ok(TEXT), "{bytes:?}");
        }
        assert_eq!(decode(Vec::new()).as_deref(), Ok(""));
    }

    #[test]
    fn latin1_is_accepted_only_in_comments() {
        let mixed = b"global # \xc3\xb6\n  # Gr\xf6\xdfe\n".to_vec();
        assert_eq!(
            decode(mixed).unwrap(),
            "global # \u{f6}\n  # Gr\u{f6}\u{df}e\n"
        );
        let latin = b"global\n  description \"# Gr\xf6\xdfe\" # \xe4\n".to_vec();
        let error = decode(latin).unwrap_err();
        assert_eq!(
            error,
            DecodeError::NotUtf8 {
                line: 2,
                byte: 0xf6
            }
        );
        assert!(error.to_string().contains("save the file as UTF-8"));
        assert_eq!(decode(vec![0xff, 0xfe, 0x41]), Err(DecodeError::NotUtf16));
    }
}
