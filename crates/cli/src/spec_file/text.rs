//! Text out of the bytes that editors, Windows and spreadsheets save.

use std::fmt;

use hafleet_haproxy::text::without_comment;

/// Why bytes are no text; reads on behind the name of the file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// Bytes of a code page that nothing names.
    NotUtf8 {
        /// From 1.
        line: usize,
        byte: u8,
    },
    /// It says to be UTF-16, and is not.
    NotUtf16,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotUtf8 { line, byte } => write!(
                f,
                ":{line}: byte 0x{byte:02x} is not valid UTF-8: save the file as UTF-8, or convert \
                 it (`iconv -f latin1 -t utf-8`)"
            ),
            Self::NotUtf16 => {
                f.write_str(": invalid UTF-16: save the file as UTF-8")
            }
        }
    }
}

/// The text of `bytes` in UTF-8 or UTF-16, without a byte order mark, its lines ended by `\n`.
pub(super) fn decoded(bytes: Vec<u8>) -> Result<String, Fault> {
    let text = match *bytes.as_slice() {
        [0xff, 0xfe, ..] => utf16(&bytes[2..], u16::from_le_bytes)?,
        [0xfe, 0xff, ..] => utf16(&bytes[2..], u16::from_be_bytes)?,
        // Without a mark: what people write begins with a character of ASCII.
        [1..=0x7f, 0, ..] => utf16(&bytes, u16::from_le_bytes)?,
        [0, 1..=0x7f, ..] => utf16(&bytes, u16::from_be_bytes)?,
        _ => utf8(bytes)?,
    };
    let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
    Ok(match text.contains('\n') {
        true => text.replace("\r\n", "\n"),
        // Of editors as old as their machines.
        false => text.replace('\r', "\n"),
    })
}

/// In a comment, which means nothing, bytes that are no UTF-8 are taken for Latin-1.
fn utf8(bytes: Vec<u8>) -> Result<String, Fault> {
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
        // Each byte is a character here, at the same place.
        let latin: String = line.iter().map(|byte| char::from(*byte)).collect();
        let behind = without_comment(&latin).chars().count();
        let (words, comment) = line.split_at(behind);
        let words = str::from_utf8(words).map_err(|error| Fault::NotUtf8 {
            line: index + 1,
            byte: words.get(error.valid_up_to()).copied().unwrap_or_default(),
        })?;
        text.push_str(words);
        match str::from_utf8(comment) {
            Ok(comment) => text.push_str(comment),
            Err(_) => text.extend(comment.iter().map(|byte| char::from(*byte))),
        }
    }
    Ok(text)
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, Fault> {
    let (pairs, rest) = bytes.as_chunks();
    let units: Vec<_> = pairs.iter().map(|pair| unit(*pair)).collect();
    match (rest.is_empty(), String::from_utf16(&units)) {
        (true, Ok(text)) => Ok(text),
        _ => Err(Fault::NotUtf16),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "global\n  # Größe\n";

    #[test]
    fn whatever_an_editor_saves_reads_the_same() {
        let windows = TEXT.replace('\n', "\r\n");
        let units = |text: &str| text.encode_utf16().collect::<Vec<_>>();
        let little = |text: &str| units(text).into_iter().flat_map(u16::to_le_bytes).collect();
        let big = |text: &str| units(text).into_iter().flat_map(u16::to_be_bytes).collect();
        let marked = format!("\u{feff}{windows}");
        let saved: [Vec<u8>; 8] = [
            TEXT.into(),
            TEXT.replace('\n', "\r").into(),
            windows.clone().into(),
            marked.clone().into(),
            little(&marked),
            big(&marked),
            little(&windows),
            big(&windows),
        ];
        for bytes in saved {
            assert_eq!(decoded(bytes.clone()).as_deref(), Ok(TEXT), "{bytes:?}");
        }
        assert_eq!(decoded(Vec::new()).as_deref(), Ok(""));
    }

    #[test]
    fn a_code_page_is_guessed_in_comments_alone() {
        let mixed = b"global # \xc3\xb6\n  # Gr\xf6\xdfe\n".to_vec();
        assert_eq!(
            decoded(mixed).unwrap(),
            "global # \u{f6}\n  # Gr\u{f6}\u{df}e\n"
        );
        let latin = b"global\n  description \"# Gr\xf6\xdfe\" # \xe4\n".to_vec();
        let fault = decoded(latin).unwrap_err();
        assert_eq!(
            fault,
            Fault::NotUtf8 {
                line: 2,
                byte: 0xf6
            }
        );
        assert!(fault.to_string().contains("save the file as UTF-8"));
        assert_eq!(decoded(vec![0xff, 0xfe, 0x41]), Err(Fault::NotUtf16));
    }
}
