//! Parses sizes and durations as people write them in flags and query parameters: `64MiB`, `75ms`.
//! A number without a unit is accepted as a size in bytes, but not as a duration.

use std::time::Duration;

/// Parses `500ms`, `5s`, `2m`, `1h`, `40us` or `7ns`; a decimal point is allowed (`1.5s`). The
/// error is a sentence that quotes the text and gives a valid example.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    const UNITS: [(&str, u64); 6] = [
        ("ns", 1),
        ("us", 1_000),
        ("ms", 1_000_000),
        ("s", 1_000_000_000),
        ("m", 60_000_000_000),
        ("h", 3_600_000_000_000),
    ];
    let error_message =
        || format!("`{text}` is not a duration; write a number and a unit, like 75ms or 5s");
    let (number, unit) = split_number_and_unit(text).ok_or_else(error_message)?;
    let (_, nanos_per_unit) =
        UNITS.iter().find(|(name, _)| *name == unit).ok_or_else(error_message)?;
    multiply_decimal(number, *nanos_per_unit).map(Duration::from_nanos).ok_or_else(error_message)
}

/// Parses a size such as `4096`, `512B`, `64KiB` or `1.5GiB`. The units `kB`, `MB` and `GB` are
/// powers of 1000. The error is a sentence that quotes the text and gives a valid example.
pub fn parse_size(text: &str) -> Result<u64, String> {
    const UNITS: [(&str, u64); 13] = [
        ("", 1),
        ("B", 1),
        ("kB", 1_000),
        ("MB", 1_000_000),
        ("GB", 1_000_000_000),
        ("KiB", 1 << 10),
        ("MiB", 1 << 20),
        ("GiB", 1 << 30),
        ("TiB", 1 << 40),
        ("TB", 1_000_000_000_000),
        ("Ki", 1 << 10),
        ("Mi", 1 << 20),
        ("Gi", 1 << 30),
    ];
    let error_message = || {
        format!(
            "`{text}` is not a size; write a number of bytes, or a number and a unit, like 64MiB"
        )
    };
    let (number, unit) = split_number_and_unit(text).ok_or_else(error_message)?;
    let (_, bytes_per_unit) =
        UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit)).ok_or_else(error_message)?;
    multiply_decimal(number, *bytes_per_unit).ok_or_else(error_message)
}

/// Formats a size exactly, in the largest unit that needs no fraction: `64MiB`, `1000B`.
pub fn format_size(bytes: u64) -> String {
    const UNITS: [(&str, u64); 3] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    match UNITS.iter().find(|(_, unit)| bytes != 0 && bytes.is_multiple_of(*unit)) {
        Some((name, unit)) => format!("{}{name}", bytes / unit),
        None => format!("{bytes}B"),
    }
}

/// Splits a text into its number, with at most one decimal point, and its unit.
fn split_number_and_unit(text: &str) -> Option<(&str, &str)> {
    let text = text.trim();
    let number_end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(number_end);
    let digit_count = number.bytes().filter(u8::is_ascii_digit).count();
    let point_count = number.len() - digit_count;
    (digit_count > 0 && point_count <= 1 && !number.starts_with('.') && !number.ends_with('.'))
        .then_some((number, unit.trim_start()))
}

/// Multiplies `number` by `factor`. Returns `None` if the result is too large or not a whole
/// number.
fn multiply_decimal(number: &str, factor: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let whole = whole.parse::<u64>().ok()?.checked_mul(factor)?;
    if fraction.is_empty() {
        return Some(whole);
    }
    let denominator = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let numerator = fraction.parse::<u128>().ok()?.checked_mul(u128::from(factor))?;
    if !numerator.is_multiple_of(denominator) {
        return None;
    }
    whole.checked_add(u64::try_from(numerator / denominator).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(parse_duration("75ms"), Ok(Duration::from_millis(75)));
        assert_eq!(parse_duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(parse_duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(parse_duration("0s"), Ok(Duration::ZERO));
        for invalid_text in ["", "5", "s", "-5s", "1..5s", ".5s", "5.s", "5S", "1e3s", "999999999h"]
        {
            assert!(parse_duration(invalid_text).unwrap_err().contains("75ms"), "{invalid_text}");
        }
    }

    #[test]
    fn sizes_without_a_unit_are_bytes() {
        assert_eq!(parse_size("4096"), Ok(4096));
        for text in ["64MiB", "64 mib", "64Mi"] {
            assert_eq!(parse_size(text), Ok(64 << 20));
        }
        assert_eq!(parse_size("64MB"), Ok(64_000_000));
        assert_eq!(parse_size("1.5KiB"), Ok(1536));
        for invalid_text in ["", "MiB", "64M", "1,5GiB", "0.3B", "99999999999GiB", "-1"] {
            assert!(parse_size(invalid_text).unwrap_err().contains("64MiB"), "{invalid_text}");
        }
    }

    #[test]
    fn formatted_sizes_can_be_parsed() {
        for bytes in [0, 1, 1000, 1 << 10, 64 << 20, 3 << 30, (1 << 20) + 1] {
            assert_eq!(parse_size(&format_size(bytes)), Ok(bytes));
        }
        assert_eq!(format_size(64 << 20), "64MiB");
    }
}
