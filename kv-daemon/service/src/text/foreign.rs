//! Names a file that a user has given in place of another kind, by its first bytes.

/// How many bytes [`describe_packed`] needs.
pub const HEAD_BYTES: usize = 262;

/// What a compressed file or an archive is, and how to unpack it.
pub fn describe_packed(head: &[u8]) -> Option<String> {
    let (what, command) = match head {
        [0x1f, 0x8b, 8, ..] => ("compressed with gzip", "gunzip"),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => ("compressed with zstd", "unzstd"),
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => ("compressed with xz", "unxz"),
        [b'B', b'Z', b'h', _, b'1', b'A', b'Y', ..] => ("compressed with bzip2", "bunzip2"),
        [4, 0x22, 0x4d, 0x18, ..] => ("compressed with lz4", "unlz4"),
        [b'P', b'K', 3, 4, ..] => ("a zip archive", "unzip"),
        [b'7', b'z', 0xbc, 0xaf, ..] => ("a 7z archive", "7z x"),
        _ if matches!(head.get(257..HEAD_BYTES), Some(b"ustar")) && head.contains(&0) => {
            ("a tar archive", "tar -xf")
        }
        _ => return None,
    };
    Some(format!("this is {what}; unpack it with {command}"))
}
