//! Parses sizes and durations as people write them in flags and query parameters: `64MiB`, `75ms`.
//! A number without a unit is accepted as a size in bytes, but not as a duration.

use std::time::Duration;

const SECOND: u64 = 1_000_000_000;
const DAY: u64 = 86_400 * SECOND;

/// Parses `500ms`, `1.5s`, `2m`, `1h30m`, `7d` or `2 weeks`; also `ns`, `us` and `y` (365 days). The
/// error is a sentence that quotes the text and gives a valid example.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let why = || {
        format!("`{text}` is not a duration; write a number and a unit, like 75ms, 5s, 1h30m or 7d")
    };
    let (mut rest, mut nanos) = (text, 0_u64);
    loop {
        let (number, after) = split_number_and_unit(rest).ok_or_else(why)?;
        let unit;
        (unit, rest) =
            after.split_at(after.find(|it: char| !it.is_alphabetic()).unwrap_or(after.len()));
        let part = multiply_decimal(number, nanos_per(unit).ok_or_else(why)?);
        nanos = part.and_then(|part| nanos.checked_add(part)).ok_or_else(|| {
            format!("`{text}` is too long a duration; the most is 500y, and 75ms is a short one")
        })?;
        if rest.is_empty() {
            return Ok(Duration::from_nanos(nanos));
        }
    }
}

fn nanos_per(unit: &str) -> Option<u64> {
    Some(match &*unit.to_lowercase() {
        // It might mean months.
        _ if unit == "M" => return None,
        "ns" => 1,
        "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
        "ms" | "msec" | "millisecond" | "milliseconds" => 1_000_000,
        "s" | "sec" | "secs" | "second" | "seconds" => SECOND,
        "m" | "min" | "mins" | "minute" | "minutes" => 60 * SECOND,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3600 * SECOND,
        "d" | "day" | "days" => DAY,
        "w" | "week" | "weeks" => 7 * DAY,
        "y" | "year" | "years" => 365 * DAY,
        _ => return None,
    })
}

/// Parses a size such as `4096`, `512B`, `64KiB` or `1.5GiB`. The units `kB`, `MB` and `GB` are
/// powers of 1000, and `k`, `M` and `G` powers of 1024. The error is a sentence that quotes the text
/// and gives a valid example.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let why = || {
        format!(
            "`{text}` is not a size; write a number of bytes, or a number and a unit, like 64MiB"
        )
    };
    let (number, unit) = split_number_and_unit(text).ok_or_else(why)?;
    let unit = unit.to_ascii_lowercase();
    let power =
        (1..).zip("kmgt".chars()).find_map(|(power, it)| Some((power, unit.strip_prefix(it)?)));
    let bytes_per_unit = match power {
        Some((power, "b")) => 1000_u64.pow(power),
        Some((power, "" | "i" | "ib")) => 1024_u64.pow(power),
        None if matches!(&*unit, "" | "b" | "bytes") && is_whole(number) => 1,
        _ => return Err(why()),
    };
    multiply_decimal(number, bytes_per_unit).ok_or_else(why)
}

fn is_whole(number: &str) -> bool {
    number.split_once('.').is_none_or(|(_, fraction)| fraction.bytes().all(|it| it == b'0'))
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

/// Multiplies `number` by `factor`. Rounds down, and returns `None` if the result is too large.
fn multiply_decimal(number: &str, factor: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let whole = whole.parse::<u64>().ok()?.checked_mul(factor)?;
    if fraction.is_empty() {
        return Some(whole);
    }
    let denominator = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let numerator = fraction.parse::<u128>().ok()?.checked_mul(u128::from(factor))?;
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
        for (text, seconds) in [("7d", 604_800), ("1h30m", 5400), ("1 hour 2 min", 3720), ("5S", 5)]
        {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for invalid_text in
            ["", "5", "s", "-5s", "1..5s", ".5s", "5.s", "1M", "1h30", "1e3s", "999999999h"]
        {
            assert!(parse_duration(invalid_text).unwrap_err().contains("75ms"), "{invalid_text}");
        }
    }

    #[test]
    fn sizes_without_a_unit_are_bytes() {
        assert_eq!(parse_size("4096"), Ok(4096));
        for text in ["64MiB", "64 mib", "64Mi", "64M", "64m"] {
            assert_eq!(parse_size(text), Ok(64 << 20));
        }
        assert_eq!(parse_size("64MB"), Ok(64_000_000));
        assert_eq!(parse_size("1.5KiB"), Ok(1536));
        assert_eq!(parse_size("0.1KiB"), Ok(102));
        for invalid_text in ["", "MiB", "64X", "1,5GiB", "0.3B", "99999999999GiB", "-1"] {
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
