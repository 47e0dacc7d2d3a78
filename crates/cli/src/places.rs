//! Where in the program a panic was, for whoever has its symbols: those are packed apart from what is shipped.

use std::{fs, panic};

use crate::print::note;

/// From now on each panic ends with its places in the program, as `addr2line` takes them.
pub(crate) fn tell_at_panics() {
    let before = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        before(panic);
        let maps = fs::read_to_string("/proc/self/maps").unwrap_or_default();
        let places = places(&frames(), &maps);
        if !places.is_empty() {
            let version = env!("CARGO_PKG_VERSION");
            note(&format!(
                "backtrace offsets in hafleet {version}, for addr2line: {}",
                places.join(" ")
            ));
        }
    }));
}

/// To where the functions that run now return, the innermost first. They have no names yet, which take long to look up.
fn frames() -> Vec<usize> {
    let mut frames = Vec::new();
    backtrace::trace(|frame| {
        frames.push(frame.ip().addr());
        true
    });
    frames
}

/// Those of `frames` that are in the program, counted from its beginning. `maps` is where the kernel has put it, as
/// `/proc/PID/maps` has that: the program comes first.
fn places(frames: &[usize], maps: &str) -> Vec<String> {
    let mapped = maps.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        let (begin, end) = fields.next()?.split_once('-')?;
        let begin = usize::from_str_radix(begin, 16).ok()?;
        let end = usize::from_str_radix(end, 16).ok()?;
        Some((begin, end, fields.nth(4)?))
    });
    let mapped: Vec<_> = mapped.collect();
    let Some((begin, _, program)) = mapped.first() else {
        return Vec::new();
    };
    let parts = mapped.iter().filter(|(.., path)| path == program);
    let end = parts.map(|(_, end, _)| *end).max().unwrap_or_default();
    let frames = frames.iter().filter(|place| (*begin..end).contains(place));
    // A call stands before the place to which it returns.
    frames
        .map(|place| format!("{:#x}", (place - begin).saturating_sub(1)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_counted_from_the_beginning_of_the_program() {
        let maps = "5500-5600 r--p 00000000 fe:00 12 /usr/bin/hafleet\n5600-5900 r-xp 00000100 fe:00 12 /usr/bin/hafleet\n\
                    7f00-8f00 r-xp 00000000 fe:00 13 /lib/libc.so.6\n";
        assert_eq!(places(&[0x5611, 0x7f12, 0x5822], maps), ["0x110", "0x321"]);
        assert!(places(&[0x5611], "").is_empty());
        let own = fs::read_to_string("/proc/self/maps").unwrap();
        assert!(places(&frames(), &own).len() > 3, "{own}");
    }
}
