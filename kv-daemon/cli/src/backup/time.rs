//! The times of backups, as people write and read them. A time that could mean two moments is refused,
//! because the wrong one can choose a backup from after the mistake.

use jiff::fmt::rfc2822;
use jiff::fmt::temporal::{Pieces, PiecesOffset};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Span, Timestamp};

const FORMS: &str = "write a time like 2027-01-01T14:05:00+01:00, as `date -Iseconds` prints it, or \
    '2027-01-01 14:05', '2027-01-01 14:05 Europe/Berlin', 'yesterday 14:05', or an age like 3min, 26h or 3months";

/// How far the clock that a time was read from may be ahead of this machine's.
const CLOCK_SKEW_MAX: SignedDuration = SignedDuration::from_mins(5);

/// A time in the past. One without a zone is in that of this machine.
pub fn parse(text: &str) -> Result<Timestamp, String> {
    parse_at(text, Timestamp::now(), local_zone())
}

/// In the zone of this machine, and in a form that [`parse`] takes.
pub fn format(time: Timestamp) -> String {
    format_in(time, TimeZone::system())
}

/// A machine on which no zone is set is in UTC.
pub fn local_zone() -> Result<TimeZone, String> {
    match (TimeZone::try_system().ok().filter(|it| !it.is_unknown()), std::env::var_os("TZ")) {
        (Some(zone), _) => Ok(zone),
        (None, Some(name)) if !name.to_str().is_some_and(is_utc) => Err(format!(
            "TZ={} is not a time zone that this machine knows: write a place like TZ=Europe/Berlin, or TZ=UTC",
            name.display()
        )),
        (None, _) => Ok(TimeZone::UTC),
    }
}

fn format_in(time: Timestamp, zone: TimeZone) -> String {
    time.to_zoned_datetime(zone).strftime("%Y-%m-%d %H:%M:%S %:z").to_string()
}

fn parse_at(
    text: &str,
    now: Timestamp,
    local: Result<TimeZone, String>,
) -> Result<Timestamp, String> {
    let text = Vec::from_iter(text.split_whitespace()).join(" ");
    if text.eq_ignore_ascii_case("now") {
        return Ok(now);
    }
    let found = unix_seconds(&text).or_else(|| age(&text, now)).or_else(|| rfc_2822(&text));
    let time = found.map_or_else(|| iso_8601(&text, now, local.clone()), Ok)?;
    if CLOCK_SKEW_MAX < time.duration_since(now) {
        let zone = local.unwrap_or(TimeZone::UTC);
        let [time, now] = [time, now].map(|it| format_in(it, zone.clone()));
        return Err(format!(
            "{time} is in the future, since it is {now} on this machine: correct the day or the zone, \
             or write an age like 90min, or `now` for the newest backup"
        ));
    }
    Ok(time)
}

/// Ten digits, as in the names of regular backups. Fewer are a date, or an age without its unit.
fn unix_seconds(text: &str) -> Option<Timestamp> {
    let is_seconds = text.len() == 10 && text.bytes().all(|it| it.is_ascii_digit());
    Timestamp::from_second(text.parse().ok().filter(|_| is_seconds)?).ok()
}

/// A day has 24 hours.
fn age(text: &str, now: Timestamp) -> Option<Timestamp> {
    // jiff would read `14:05:00` as 14 hours, and `1,500s` as 1.5 seconds.
    let is_age = !text.replace(", ", " ").contains([':', ',', '+']);
    let span = text.parse::<Span>().ok().filter(|_| is_age)?;
    Some(now.to_zoned_datetime(TimeZone::UTC).checked_sub(span.abs()).ok()?.timestamp())
}

/// Only with a numeric offset, since jiff reads an unknown zone as UTC.
fn rfc_2822(text: &str) -> Option<Timestamp> {
    let zone = text.split('(').next()?.split_whitespace().next_back()?;
    Some(rfc2822::parse(text).ok().filter(|_| zone.starts_with(['+', '-']))?.timestamp())
}

/// The date may be `yesterday`.
fn iso_8601(
    text: &str,
    now: Timestamp,
    local: Result<TimeZone, String>,
) -> Result<Timestamp, String> {
    let (text, name) = split_off_zone(text);
    let named = name.map(zone_by_name).transpose()?;
    let zone = named.clone().map_or(local, Ok);
    let mut text = text.replace(" +", "+").replace(" -", "-").to_ascii_lowercase();
    if let Some(clock) = text.strip_prefix("yesterday") {
        let date = now.to_zoned_datetime(zone.clone()?).date().yesterday().map_err(|_| FORMS)?;
        text = match clock.find(':') {
            Some(2) => format!("{date} 0{}", clock.trim_start()),
            _ => format!("{date}{clock}"),
        };
    }
    // jiff skips what it does not know in brackets.
    let pieces = Pieces::parse(&text).ok().filter(|_| !text.contains('[')).ok_or(FORMS)?;
    let clock = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    if let Some(offset) = pieces.to_numeric_offset() {
        let time = offset.to_timestamp(clock).map_err(|_| FORMS)?;
        let is_zulu = matches!(pieces.offset(), Some(PiecesOffset::Zulu));
        if !is_zulu && named.is_some_and(|it| it.to_offset(time) != offset) {
            return Err("the place has another offset at that time: write only one of them".into());
        }
        return Ok(time);
    }
    let zone = zone?;
    let readings = zone.to_ambiguous_timestamp(clock);
    let (Ok(earlier), Ok(later)) = (readings.earlier(), readings.later()) else {
        return Err(FORMS.to_owned());
    };
    if earlier != later {
        let [earlier, later] = [earlier, later].map(|it| format_in(it, zone.clone()));
        return Err(format!("the clocks change at that time: write '{earlier}' or '{later}'"));
    }
    Ok(earlier)
}

/// The name of a zone is in brackets, or a word of its own at the end.
fn split_off_zone(text: &str) -> (&str, Option<&str>) {
    let in_brackets = text.strip_suffix(']').and_then(|it| it.split_once('['));
    let as_word = || text.rsplit_once(' ').filter(|it| it.1.starts_with(char::is_alphabetic));
    in_brackets.or_else(as_word).map_or((text, None), |(time, name)| (time.trim_end(), Some(name)))
}

/// The database also has `EST`, which knows no summer, and `Etc/GMT+2`, which is behind UTC.
fn zone_by_name(name: &str) -> Result<TimeZone, String> {
    if is_utc(name) {
        return Ok(TimeZone::UTC);
    }
    let is_place = name.split_once('/').is_some_and(|it| !it.0.eq_ignore_ascii_case("Etc"));
    let zone = TimeZone::get(name).ok().filter(|_| is_place);
    zone.ok_or_else(|| format!("`{name}` is neither an offset nor a known place: {FORMS}"))
}

fn is_utc(name: &str) -> bool {
    ["UTC", "Etc/UTC", "Z"].iter().any(|it| it.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Timestamp {
        "2026-07-02T10:00:00Z".parse().unwrap()
    }

    fn berlin() -> TimeZone {
        TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap()
    }

    fn in_berlin(text: &str) -> Result<String, String> {
        parse_at(text, now(), Ok(berlin())).map(|it| it.to_string())
    }

    #[test]
    fn each_form_gives_its_moment() {
        for text in [
            "2026-07-01 14:05",
            " 2026-07-01  14:05:00 ",
            "2026-07-01T14:05",
            "20260701T140500",
            "2026-07-01T12:05:00Z",
            "2026-07-01 12:05 UTC",
            "2026-07-01T14:05:00+02:00",
            "2026-07-01T14:05:00,000000000+0200",
            "2026-07-01 08:05 -04:00",
            "2026-07-01 08:05 America/New_York",
            "2026-07-01T08:05-04:00[America/New_York]",
            "2026-07-01T12:05Z[America/New_York]",
            "Wed, 01 Jul 2026 08:05:00 -0400",
            "1 Jul 2026 08:05 -0400 (EDT)",
            "1782907500",
            "Yesterday 14:05",
            "yesterday 8:05 America/New_York",
            "21h55m",
            "21 hours, 55 minutes ago",
            "PT21H55M",
            &format_in("2026-07-01T12:05Z".parse().unwrap(), berlin()),
        ] {
            assert_eq!(in_berlin(text).as_deref(), Ok("2026-07-01T12:05:00Z"), "{text}");
        }
        for (text, time) in [
            ("now", "2026-07-02T10:00:00Z"),
            ("yesterday", "2026-06-30T22:00:00Z"),
            ("2026-01-01", "2025-12-31T23:00:00Z"),
            ("2 days ago", "2026-06-30T10:00:00Z"),
            ("3min", "2026-07-02T09:57:00Z"),
            ("3months", "2026-04-02T10:00:00Z"),
        ] {
            assert_eq!(in_berlin(text).as_deref(), Ok(time), "{text}");
        }
    }

    #[test]
    fn anything_else_is_refused_with_an_example() {
        for text in [
            "",
            "3M",
            "3M ago",
            "1h 3M",
            "26",
            "+3h",
            "1,500s",
            "14:05",
            "14:05:00",
            "1782907500000",
            "01/02/2026",
            "2026-02-30",
            "2026-07-01 08:05 EST",
            "2026-07-01 14:05 CEST",
            "2026-07-01T08:05[EST]",
            "2026-07-01T08:05[place=Boston] UTC",
            "2026-07-01 14:05 Europe/Berln",
            "2026-07-01 14:05 Etc/GMT+2",
            "2026-07-01 14:05 UTC+2",
            "2026-07-01 02:05 pm",
            "Mon 2026-07-01 14:05",
            "yesterday 14:05 EST",
            "yesterday evening",
            "now UTC",
            "Wed Jul  1 12:05:00 UTC 2026",
            "Jul 01 14:05:00",
            "Wed, 01 Jul 2026 08:05:00 EST",
            "Wed, 01 Jul 2026 14:05:00 CEST",
            "Wed, 01 Jul 2026 14:05:00 CEST (is +0200)",
        ] {
            let result = in_berlin(text);
            assert!(
                result.as_ref().is_err_and(|it| it.contains("date -Iseconds")),
                "{text}: {result:?}"
            );
        }
    }

    #[test]
    fn a_time_with_two_readings_is_refused() {
        for (text, advice) in [
            ("2026-10-25 02:30", "'2026-10-25 02:30:00 +02:00' or '2026-10-25 02:30:00 +01:00'"),
            ("2026-03-29 02:30", "'2026-03-29 01:30:00 +01:00' or '2026-03-29 03:30:00 +02:00'"),
            ("2026-07-01 08:05 -05:00 America/New_York", "only one of them"),
        ] {
            assert!(in_berlin(text).unwrap_err().ends_with(advice), "{text}");
        }
    }

    #[test]
    fn a_time_in_the_future_is_refused_unless_the_clocks_may_differ_by_that_much() {
        assert_eq!(in_berlin("2026-07-02 12:05").as_deref(), Ok("2026-07-02T10:05:00Z"));
        for text in [
            "2026-07-02 12:06",
            "2026-07-02 11:30 UTC",
            "2027-07-01",
            "1882907500",
            "Fri, 03 Jul 2026 08:05:00 -0400",
        ] {
            let error = in_berlin(text).unwrap_err();
            assert!(error.contains("it is 2026-07-02 12:00:00 +02:00"), "{text}: {error}");
            assert!(error.contains("`now`"), "{text}: {error}");
        }
    }

    #[test]
    fn an_unknown_local_zone_stops_only_the_times_that_need_it() {
        let parse = |text| parse_at(text, now(), Err("unknown".to_owned()));
        for text in ["2026-07-01 14:05", "2026-07-01", "yesterday"] {
            assert_eq!(parse(text), Err("unknown".to_owned()), "{text}");
        }
        for text in ["now", "2d", "2026-07-01 14:05 +02:00", "yesterday 14:05 UTC"] {
            assert!(parse(text).is_ok(), "{text}");
        }
    }
}
