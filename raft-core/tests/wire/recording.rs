//! Compares messages with `recorded.txt`, which has the bytes that released nodes send each other.
//! `raft-core` and `kv-daemon` each have such a file in `tests/wire`. The samples beside it are
//! modules of the code that they test, because many of its types are private.
//!
//! A line is `GROUP/NAME` and the bytes: as text if they are printable, and otherwise in hex. When
//! a type changes, its sample changes, and the line stays. Only a new message gets a new line.

use std::fmt::Debug;
use std::fs;
use std::path::Path;

use bytes::Bytes;

/// Named values of an enum. It does not compile unless each variant has one.
macro_rules! variants {
    ($enum:ident:
        $($name:literal => $variant:ident $({$($named:tt)*})? $(($($unnamed:tt)*))?,)*
    ) => {{
        #[allow(unreachable_patterns, reason = "a variant may have several samples")]
        let _ = |it: &$enum| match it {
            $($enum::$variant { .. } => (),)*
        };
        [$(($name, $enum::$variant $({$($named)*})? $(($($unnamed)*))?)),*]
    }};
}
pub(crate) use variants;

/// The samples encode to exactly the lines of the group, and those bytes decode to the samples.
#[track_caller]
pub(crate) fn check<T: Debug + PartialEq, B: AsRef<[u8]>>(
    group: &str,
    samples: impl IntoIterator<Item = (&'static str, T)>,
    encode: impl Fn(&T) -> B,
    decode: impl Fn(&Bytes) -> T,
) {
    let samples = Vec::from_iter(samples.into_iter().map(|(name, sample)| {
        (format!("{group}/{name}"), Bytes::copy_from_slice(encode(&sample).as_ref()), sample)
    }));
    let mut folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let file = folders.find_map(|it| fs::read_to_string(it.join("tests/wire/recorded.txt")).ok());
    let (file, prefix) = (file.expect("the recording exists"), format!("{group}/"));
    let recorded = Vec::from_iter(file.lines().filter(|line| line.starts_with(&prefix)));
    let sent = Vec::from_iter(samples.iter().map(|(name, it, _)| format!("{name} {}", show(it))));
    let sent = Vec::from_iter(sent.iter().map(String::as_str));
    let (lost, new) = (only_in(&recorded, &sent), only_in(&sent, &recorded));
    assert!(lost.is_empty() && new.is_empty(), "only recorded:\n{lost}only sent:\n{new}");
    for (name, bytes, sample) in samples {
        assert_eq!(decode(&bytes), sample, "{name}");
    }
}

fn only_in(lines: &[&str], others: &[&str]) -> String {
    lines.iter().filter(|it| !others.contains(it)).map(|it| format!("    {it}\n")).collect()
}

fn show(bytes: &[u8]) -> String {
    match bytes.iter().all(|byte| (b' '..=b'~').contains(byte)) {
        true => String::from_utf8_lossy(bytes).into_owned(),
        false => bytes.iter().map(|byte| format!("{byte:02x}")).collect(),
    }
}
