//! Prints a backtrace as raw offsets on panic, because the debug symbols ship in a separate package. `addr2line` can
//! resolve the offsets later.

use std::{fs, panic};

use crate::print::note;

/// Installs a hook that prints the backtrace offsets after the usual panic message.
pub(crate) fn install() {
    let previous_hook = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        previous_hook(panic);
        let maps = fs::read_to_string("/proc/self/maps").unwrap_or_default();
        let offsets = executable_offsets(&return_addresses(), &maps);
        if !offsets.is_empty() {
            let version = env!("CARGO_PKG_VERSION");
            note(&format!(
                "backtrace offsets in hafleet {version}, for addr2line: {}",
                offsets.join(" ")
            ));
        }
    }));
}

/// Collects the return addresses on the stack, innermost first. Does not resolve symbols, because that would be slow.
fn return_addresses() -> Vec<usize> {
    let mut frames = Vec::new();
    backtrace::trace(|frame| {
        frames.push(frame.ip().addr());
        true
    });
    frames
}

/// Converts `frames` to offsets from the executable's load address, and drops frames outside the executable. `maps` is
/// the content of `/proc/PID/maps`, which lists the executable first.
fn executable_offsets(frames: &[usize], maps: &str) -> Vec<String> {
    // Parse each line into its start address, end address and file path.
    let mappings = maps.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        let (start, end) = fields.next()?.split_once('-')?;
        let start = usize::from_str_radix(start, 16).ok()?;
        let end = usize::from_str_radix(end, 16).ok()?;
        // The path follows the permissions, offset, device and inode.
        Some((start, end, fields.nth(4)?))
    });
    let mappings: Vec<_> = mappings.collect();
    let Some((load_address, _, executable)) = mappings.first() else {
        return Vec::new();
    };
    let segments = mappings.iter().filter(|(.., path)| path == executable);
    let end = segments.map(|(_, end, _)| *end).max().unwrap_or_default();
    let frames_in_executable = frames
        .iter()
        .filter(|address| (*load_address..end).contains(address));
    // Subtract one to point at the call instruction instead of the return address.
    frames_in_executable
        .map(|address| format!("{:#x}", (address - load_address).saturating_sub(1)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_are_relative_to_the_load_address() {
        let maps = "5500-5600 r--p 00000000 fe:00 12 /usr/bin/hafleet\n5600-5900 r-xp 00000100 fe:00 12 /usr/bin/hafleet\n\
                    7f00-8f00 r-xp 00000000 fe:00 13 /lib/libc.so.6\n";
        assert_eq!(
            executable_offsets(&[0x5611, 0x7f12, 0x5822], maps),
            ["0x110", "0x321"]
        );
        assert!(executable_offsets(&[0x5611], "").is_empty());
        let own_maps = fs::read_to_string("/proc/self/maps").unwrap();
        assert!(
            executable_offsets(&return_addresses(), &own_maps).len() > 3,
            "{own_maps}"
        );
    }
}
